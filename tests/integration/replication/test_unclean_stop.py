"""The file system of a primary is shut down and mounted again without a reboot, which drops its cache."""

import subprocess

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


def remount(directory):
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", directory], text=True).strip()
    subprocess.run(["umount", directory], check=True)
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
        await wait_for_health(berlin, is_healthy)
        session = await log_in(berlin)
        for data in (b"o" * len(DATA), DATA):  # the first write to a region may be flushed with the array's records
            assert (await session.execute(0, write_cdb(0, BLOCKS), data)).status == ScsiStatus.GOOD

        await berlin.kill()
        session.close()
        shut_down_file_system(disk)
        remount(disk)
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
