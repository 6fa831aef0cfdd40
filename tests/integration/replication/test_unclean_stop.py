"""The file system of a primary is shut down and mounted again without a reboot, which drops its cache."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.health_waits import is_healthy, wait_for_health
from tests.support.loop_device import freezable_disk, shut_down_file_system  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSites

HOST = "iqn.2026-11.org.example:app"
BLOCKS = 128
DATA = b"acknowledged".ljust(512, b".") * BLOCKS


async def log_in(site):
    session = await site.connect(HOST)

    async def is_ready():
        return (await session.execute(0, TEST_UNIT_READY)).status == ScsiStatus.GOOD

    await wait_until(is_ready, what="a ready volume")
    return session


async def take_a_content_sample(sites):
    """Let the primary sample other data at a clean stop. Until it has a sample, it flushes soon after each write."""
    await wait_for_health(sites.berlin, is_healthy)
    session = await log_in(sites.berlin)
    assert (await session.execute(0, write_cdb(4096, 8), b"s" * 4096)).status == ScsiStatus.GOOD
    session.close()

    for site in sites.paris, sites.berlin:  # in this order, the primary cannot hand over
        await site.stop()
    for site in sites.berlin, sites.paris:
        await site.start()
    await wait_for_health(sites.berlin, is_healthy)


@contextmanager
def losing_the_cache(directory):
    """Lose all writes of the block, and mount the file system again.

    The disk is set back, because any program of this machine may call sync(2), which would save the cache.
    """
    device = Path(subprocess.check_output(["findmnt", "-no", "SOURCE", directory], text=True).strip())
    subprocess.run(["sync", "--file-system", directory], check=True)
    content = device.read_bytes()
    yield

    shut_down_file_system(directory)
    subprocess.run(["umount", directory], check=True)
    directory.rmdir()  # detaches the copies of the mount in the namespaces of other tests
    directory.mkdir()
    device.write_bytes(content)
    subprocess.run(["mount", device, directory], check=True)


@pytest.mark.parametrize("is_offline_at_first", [False, True])
async def test_remounted_primary_gets_its_cached_writes_back_from_the_secondary(tmp_path, disk, is_offline_at_first):
    file = disk / "db.img"
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        options = "--active-passive", "--write-cache", "on", "--file", str(file)
        for command in (("volume", "add", "db", "4M", *options), ("host", "add", HOST, "--no-chap", "--volume", "db")):
            result = await berlin.cli(*command)
            assert result.status == 0, result.error
        await take_a_content_sample(sites)
        session = await log_in(berlin)
        assert (await session.execute(0, write_cdb(0, BLOCKS), b"o" * len(DATA))).status == ScsiStatus.GOOD

        with losing_the_cache(disk):
            assert (await session.execute(0, write_cdb(0, BLOCKS), DATA)).status == ScsiStatus.GOOD
            await berlin.kill()
            session.close()
        assert not file.read_bytes().startswith(DATA)

        if is_offline_at_first:  # the clean stop erases the evidence of the kill, except in the pair record
            hidden = file.rename(disk / "hidden")
            await berlin.start()
            await berlin.stop()
            hidden.rename(file)

        await berlin.start()
        await wait_for_health(berlin, is_healthy)
        session = await log_in(berlin)
        assert bytes((await session.execute(0, read_cdb(0, BLOCKS), b"", len(DATA))).data_in) == DATA
        assert "lost power" not in berlin.log
        session.close()
