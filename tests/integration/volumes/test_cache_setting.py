"""The commands that turn a volume's write cache on and off, and the data that the disks have when they return."""

import os
from contextlib import closing, contextmanager

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support import slow_flush_array
from tests.support.cdbs import SYNCHRONIZE_CACHE, TEST_UNIT_READY, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.managed_sites import ManagedSites
from tests.support.management import manage

pytestmark = pytest.mark.slow


class Volume:
    """LUN 0 as a host writes it, and its backing files. Each write replaces the first page with new data."""

    def __init__(self, session, files):
        self._session = session
        self._files = files
        self._data = b""

    async def _send(self, cdb, data=b""):
        async def is_ready():  # a change of the pair may establish unit attentions
            return (await self._session.execute(0, TEST_UNIT_READY)).status == ScsiStatus.GOOD

        await wait_until(is_ready, what="a ready volume")
        assert (await self._session.execute(0, cdb, data)).status == ScsiStatus.GOOD

    async def write(self):
        self._data = os.urandom(4096)
        await self._send(write_cdb(0, 8), self._data)

    async def flush(self):
        await self._send(SYNCHRONIZE_CACHE)

    def list_durable(self):
        """Return the backing files in which the last write is durable."""
        return [file for file in self._files if slow_flush_array.read_durable(file) == self._data]

    async def check_cache_is_on(self):
        """Check that only a flush makes a write durable, and leave a write in the cache."""
        await self._write_cached()
        await self.flush()
        assert self.list_durable() == self._files
        await self._write_cached()

    async def _write_cached(self):
        with slow_flushes(*self._files):  # a pair also flushes in the background, to clear its write-intent log
            await self.write()
            assert self.list_durable() == []

    async def check_cache_is_off(self):
        await self.write()
        assert self.list_durable() == self._files


@contextmanager
def slow_flushes(*files):
    """Delay the flushes of backing files, so that a command that does not wait for them returns first."""
    for file in files:
        file.with_name("slow").touch()
    yield
    for file in files:
        file.with_name("slow").unlink()


@pytest.mark.parametrize("mode", ["local", "active/passive", "active/active"])
async def test_volume_set_returns_when_the_cache_setting_is_in_force(tmp_path, mode):
    sites = ManagedSites(tmp_path)
    sites.berlin.module = sites.paris.module = slow_flush_array.__name__
    async with sites:
        await sites.berlin.manage("volume add", name="data", size="1M", mode=mode)
        owners = [sites.berlin] if mode == "local" else [sites.berlin, sites.paris]
        files = [(await site.list_files())["data"] for site in owners]

        with closing(await sites.berlin.admin_session()) as session:
            volume = Volume(session, files)
            await volume.check_cache_is_off()

            for site, slow_file in ((site, file) for site in owners for file in files):
                await site.manage("volume set", name="data", tuning={"write_cache": "on"})
                await volume.check_cache_is_on()

                with slow_flushes(slow_file):
                    await site.manage("volume set", name="data", tuning={"write_cache": "off"})
                    assert volume.list_durable() == files
                await volume.check_cache_is_off()


@pytest.mark.parametrize(
    ("is_paired", "reloaded", "slow"), [(False, "a", "a"), *((True, one, other) for one in "ab" for other in "ab")]
)
async def test_reload_that_turns_the_cache_off_returns_when_the_disks_have_its_writes(
    tmp_path, is_paired, reloaded, slow
):
    """A pair caches only if both arrays are configured so, so one reload turns its cache off."""
    backend = {"size": "1MiB", "file": "data.vol", "write_cache": "on"}
    sites = HandWrittenSites(tmp_path, [PairSpec("data", backends={"a": backend, "b": backend}, is_paired=is_paired)])
    sites.a.module = sites.b.module = slow_flush_array.__name__
    arrays = {"a": sites.a, "b": sites.b} if is_paired else {"a": sites.a}
    files = {name: array.state / "data.vol" for name, array in arrays.items()}

    async with sites:
        if is_paired:
            await sites.create()
        volume = Volume(sites.a.session, list(files.values()))
        await volume.check_cache_is_on()

        array = arrays[reloaded]
        array.config.write_text(array.config.read_text().replace('write_cache = "on"\n', ""))
        with slow_flushes(files[slow]):
            await manage(array.state, "config reload")
            assert volume.list_durable() == list(files.values())
        await volume.check_cache_is_off()
