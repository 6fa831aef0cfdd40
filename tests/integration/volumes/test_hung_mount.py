"""A mount whose system calls never return affects only its own volumes, and uses a limited number of threads."""

import asyncio
import itertools
import math
import os
import threading
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.array.reload import Reloader
from target.testing.harness.waiting import wait_until
from target.volumes import store_access
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import StoreUnresponsive, access_store
from tests.support.array_reload import reload_array, started_array
from tests.support.hung_mount import hung
from tests.support.snapshot_array import FILE, NEW, OTHER, SIZE_BYTES, make_config, running

pytestmark = pytest.mark.sample("none")

MOUNTED = FILE.replace("v.img", "mount/v.img")


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(access_store, "__defaults__", (0.5,))
    (path := tmp_path / "mount").mkdir()
    return path


async def test_reload_skips_a_hung_disk_unless_its_volume_must_grow(tmp_path: Path, mount: Path) -> None:
    async with running(tmp_path, MOUNTED) as array:
        with hung(mount):
            await reload_array(array, make_config(tmp_path, MOUNTED + OTHER))
            await array.units[1].volume.write(0, NEW)
            with pytest.raises(StoreUnresponsive):
                await array.volumes["v"].stalls.check_responds()
            larger = MOUNTED.replace(str(SIZE_BYTES), str(2 * SIZE_BYTES))
            with pytest.raises(UserError, match=r"volume v cannot grow: .*v\.img: its disk does not respond"):
                await reload_array(array, make_config(tmp_path, larger + OTHER))


async def test_volume_is_offline_until_its_mount_responds(
    tmp_path: Path, mount: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, MOUNTED + OTHER):
        pass
    monkeypatch.setattr("target.array.stores.store_opening.OPEN_TIMEOUT_SECONDS", 0.5)
    config = make_config(tmp_path, MOUNTED + OTHER)
    async with AsyncExitStack() as stack:
        with hung(mount):
            array = await stack.enter_async_context(started_array(config))
            assert array.volumes.offline.volume_names == {"v"} and list(array.volumes) == ["other"]
        await wait_until(lambda: not store_access._calls, what="the end of the thread")
        assert "volume v: offline -> online" in await Reloader(array, lambda sources: config).reapply()


async def test_file_beside_the_configuration_keeps_only_the_missing_volume_offline(tmp_path: Path) -> None:
    relative = FILE.replace('file = "', 'file="')
    async with running(tmp_path, relative + OTHER):
        pass
    (tmp_path / "state" / "v.img").rename(tmp_path / "v.img")
    async with running(tmp_path, relative + OTHER) as array:
        await reload_array(array, make_config(tmp_path, relative + OTHER))
        assert array.volumes.offline.volume_names == {"v"} and list(array.volumes) == ["other"]


async def test_hung_directory_takes_one_thread(tmp_path: Path, mount: Path) -> None:
    with hung(mount) as stuck:
        for name in "aab":
            with pytest.raises(StoreUnresponsive):
                await access_store(mount / name, (mount / name).touch, 0.05)
        assert await access_store(tmp_path / "healthy", tmp_path.is_dir)
        await wait_until(lambda: stuck, what="the first call")
        assert stuck == ["statvfs"]
    await wait_until(lambda: not store_access._calls, what="the end of the thread")
    assert await access_store(mount / "a", partial(os.listdir, mount)) == [], "a late call changes nothing"


async def test_late_result_is_discarded_and_threads_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work() -> str:
        started.set()
        resumed.wait()
        return "late"

    started = threading.Event()
    resumed = threading.Event()
    discarded: list[str] = []
    call = asyncio.create_task(access_store(tmp_path / "a", work, None, discard=discarded.append))
    try:
        await wait_until(started.is_set, what="the start of the work")
        call.cancel()
        monkeypatch.setattr(store_access, "MAX_THREADS", 1)
        with pytest.raises(StoreUnresponsive, match="calls are waiting for disks"):
            await access_store(tmp_path / "b", str)
        await asyncio.wait([call])
    finally:
        resumed.set()
    await wait_until(lambda: discarded == ["late"], what="the discarded result")


@pytest.mark.parametrize("stalled_polls", [3, math.inf])
async def test_command_waits_for_a_slow_write_but_not_for_a_hung_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stalled_polls: float
) -> None:
    polls = itertools.count()
    async with running(tmp_path) as array:
        with monkeypatch.context() as patch:
            patch.setattr(
                "target.array.serving.stall_check.SLOW_WRITE_SECONDS", 0.1 if math.isinf(stalled_polls) else 60.0
            )
            patch.setattr(FileVolume, "is_stalled", property(lambda store: next(polls) < stalled_polls))
            with pytest.raises(StoreUnresponsive) if math.isinf(stalled_polls) else nullcontext():
                await array.volumes["v"].stalls.check_responds()
