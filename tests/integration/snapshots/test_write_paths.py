"""Every way to write to a file volume, with a snapshot and on a full file system, on the array's own event loop."""

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from storage_model.snapshot import SnapshotKind
from storage_model.volume import SpaceExhausted
from target.snapshots import file_store
from target.snapshots.file_store import SideFileDirectory
from target.testing.harness.waiting import wait_until
from tests.support import handoff_loop
from tests.support.snapshot_array import FILE, NEW, OLD, OTHER, SIZE_BYTES, list_states, read_snapshot, running

pytestmark = pytest.mark.sample("none")

type Write = Callable[[Any], Awaitable[object]]


async def write_now(volume: Any) -> None:
    if not volume.write_now([(0, NEW)]):
        await volume.write(0, NEW)


async def write_batch_now(volume: Any) -> None:
    if not volume.write_now([(0, NEW[:512]), (512, NEW[512:])]):
        await volume.write(0, NEW)


async def submit_writes(volume: Any) -> None:
    result = asyncio.get_running_loop().create_future()
    if not volume.submit_writes([(0, NEW)], result.set_result, fua=True):
        await volume.write(0, NEW, fua=True)
    elif error := await result:
        raise error


WRITES: dict[str, Write] = {
    "write_now": write_now,
    "write_batch_now": write_batch_now,
    "submit_writes": submit_writes,
    "large": lambda volume: volume.write(0, NEW * 128),
    "large FUA": lambda volume: volume.write(0, NEW * 128, fua=True),
    "atomic": lambda volume: volume.write_atomic(0, NEW),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
each_cache_setting = pytest.mark.parametrize("cache", ["off", "on"])


@pytest.fixture(autouse=True)
def _on_a_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)


@contextmanager
def full_file_system(directory: Path) -> Iterator[None]:
    """Fail writes to volume v with ENOSPC while the side file of the other volume has data, even if it is deleted."""
    path = max((directory / "other.img.snapshots").iterdir())  # that of the newest snapshot
    volume = directory / "v.img"

    def wrap(write: Callable[..., int]) -> Callable[..., int]:
        def write_unless_full(descriptor: int, *arguments: Any) -> int:
            if os.fstat(side_file.fileno()).st_size and os.path.samestat(os.fstat(descriptor), volume.stat()):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return write(descriptor, *arguments)

        return write_unless_full

    with path.open("rb") as side_file, patch.multiple(os, pwrite=wrap(os.pwrite), pwritev=wrap(os.pwritev)):
        yield


@each_write
@each_cache_setting
def test_old_data_is_copied_first(tmp_path: Path, write: Write, cache: str) -> None:
    async def main(_: object) -> None:
        async with running(tmp_path, f'{FILE}write_cache = "{cache}"\n') as array:
            volume: Any = array.units[0].volume
            await volume.write(0, OLD)
            number = await array.snapshots.create(["v"], "v", "s")
            await write(volume)
            assert (await volume.read(0, len(NEW)), await read_snapshot(array, number)) == (NEW, OLD)
            assert volume.write_now([(4096, NEW)]) == (cache == "on")
            assert not volume.write_now([(4096, NEW), (SIZE_BYTES - 4096, NEW)])

    handoff_loop.run(main)


@each_write
@each_cache_setting
def test_resync_image_yields_its_space_to_a_write(tmp_path: Path, write: Write, cache: str) -> None:
    async def main(_: object) -> None:
        async with running(tmp_path, f'{FILE}write_cache = "{cache}"\n{OTHER}') as array:
            await array.snapshots.create(["other"], "other", "image", SnapshotKind.RESYNC)
            with full_file_system(tmp_path):
                await write(array.units[0].volume)
            assert await array.units[0].volume.read(0, len(NEW)) == NEW
            await wait_until(lambda: list_states(array)[0].startswith("invalid no space"), what="the invalidation")

    handoff_loop.run(main)


async def test_snapshot_of_an_operator_does_not_yield_its_space(tmp_path: Path) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        number = await array.snapshots.create(["other"], "other", "s")
        with full_file_system(tmp_path), pytest.raises(SpaceExhausted):
            await array.units[0].volume.write(0, NEW)
        assert await read_snapshot(array, number, "other") == bytes(len(OLD))


@pytest.mark.parametrize("kind", [SnapshotKind.RESYNC, SnapshotKind.TRANSFER])
async def test_temporary_snapshot_of_another_volume_yields_to_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: SnapshotKind
) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        for unit in array.units.values():
            await unit.volume.write(0, OLD)
        number = await array.snapshots.create(["v"], "v", "s")
        await array.snapshots.create(["other"], "other", "temporary", kind)
        await array.units[1].volume.write(0, NEW)

        (side_file,) = (tmp_path / "other.img.snapshots").iterdir()
        monkeypatch.setattr(file_store, "_MEASUREMENT_SECONDS", -1.0)
        monkeypatch.setattr(SideFileDirectory, "_measure", lambda self: (0 if side_file.exists() else 1 << 30, 0))
        await array.units[0].volume.write(0, NEW)
        assert await read_snapshot(array, number) == OLD


@pytest.mark.parametrize("kind", [SnapshotKind.USER, SnapshotKind.SCHEDULED])
async def test_resync_image_stays_for_an_older_snapshot(tmp_path: Path, kind: SnapshotKind) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        await array.snapshots.create(["other"], "other", "s", kind)
        await array.snapshots.create(["other"], "other", "image", SnapshotKind.RESYNC)
        with full_file_system(tmp_path), pytest.raises(SpaceExhausted):
            await array.units[0].volume.write(0, NEW)
    async with running(tmp_path, FILE + OTHER) as array:
        assert list_states(array) == ["valid", "valid"]


async def test_no_snapshot_grows_into_the_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("target.snapshots.file_store._MEASUREMENT_SECONDS", 0)
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, OLD)
        await array.snapshots.create(["v"], "v", "image", SnapshotKind.RESYNC)
        number = await array.snapshots.create(["v"], "v", "s")
        four_percent_free = os.statvfs_result((4096, 4096, 100_000, 4000, 4000, 0, 0, 0, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda path: four_percent_free)
        with pytest.raises(SpaceExhausted, match=r"has 15\.6 MiB free, and snapshots leave 19\.5 MiB .* free some"):
            await array.snapshots.create(["v"], "v", "another")
        with pytest.raises(SpaceExhausted):
            await array.units[0].volume.write(0, NEW)
        assert list_states(array)[0].startswith("invalid no space for its side file")
        assert await read_snapshot(array, number) == OLD


@pytest.mark.parametrize("fua", [False, True])
def test_first_writes_wait_for_their_copy_as_one_batch(tmp_path: Path, fua: bool) -> None:
    async def main(_: object) -> None:
        async with running(tmp_path) as array:
            volume: Any = array.units[0].volume
            await volume.write(0, OLD)
            number = await array.snapshots.create(["v"], "v", "s")
            result = asyncio.get_running_loop().create_future()
            offsets = (SIZE_BYTES - len(NEW), 0, 2 * len(NEW))
            assert volume.submit_writes([(offset, NEW) for offset in offsets], result.set_result, fua=fua)
            assert await result is None
            assert [await volume.read(offset, len(NEW)) for offset in offsets] == [NEW] * 3
            assert await read_snapshot(array, number) == OLD

    handoff_loop.run(main)
