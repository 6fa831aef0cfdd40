"""Cached lookups of a file's data and holes, and their invalidation by hole punching."""

import mmap
import os
import runpy
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from storage_model.volume import Extent
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from target.volumes.linux.file_system import FileExtents
from tests.support.volume_stacks import USED_BYTES, encryption, export, no_snapshot, p_vol, snapshot, write_cache

PIECE = 64 << 10
SIZE = 8 * PIECE


@pytest.fixture(name="seeks")
def counted_seeks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The ``whence`` argument of each lseek() call."""
    seeks: list[int] = []
    seek = os.lseek

    def counting(descriptor: int, position: int, whence: int) -> int:
        seeks.append(whence)
        return seek(descriptor, position, whence)

    monkeypatch.setattr(os, "lseek", counting)
    return seeks


async def test_file_without_holes_is_searched_once(tmp_path: Path, seeks: list[int]) -> None:
    """Otherwise the kernel would scan the rest of the file again for each query."""
    volume = FileVolume.open(tmp_path / "volume.img", SIZE, create=True)
    for offset in range(0, SIZE, PIECE):
        await volume.write(offset, bytes([1]) * PIECE)
    for offset in range(0, SIZE, PIECE):
        assert await volume.block_status(offset, PIECE) == [Extent(offset, PIECE, is_mapped=True)]
    assert seeks == [os.SEEK_DATA, os.SEEK_HOLE]
    await volume.close()


@pytest.mark.parametrize("layers", [(), (snapshot, encryption), (no_snapshot, write_cache), (export,), (p_vol,)])
async def test_query_for_one_extent_does_not_search_for_the_others(tmp_path: Path, seeks: list[int], layers) -> None:
    """QEMU sends one such query for each extent, so a copy of a fragmented volume would take quadratic time."""
    volume = store = FileVolume.open(tmp_path / "volume.img", USED_BYTES, create=True)
    for offset in range(0, USED_BYTES, 8192):
        await store.write(offset, bytes([1]) * 4096)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        for layer in layers:
            volume = await stack.enter_async_context(layer(volume))
        seeks.clear()
        await volume.block_status(0, USED_BYTES, limit=1)
        assert len(seeks) <= 2


async def test_unmap_invalidates_the_cached_extent(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "volume.img", SIZE, create=True)
    await volume.write(0, bytes([1]) * SIZE)
    await volume.block_status(0, PIECE)
    await volume.unmap(2 * PIECE, PIECE)
    expected = [(0, 2, True), (2, 1, False), (3, 5, True)]
    extents = [Extent(first * PIECE, count * PIECE, mapped) for first, count, mapped in expected]
    assert await volume.block_status(0, SIZE) == extents
    assert await volume.block_status(2 * PIECE, PIECE) == extents[1:2]
    await volume.write(2 * PIECE, bytes([1]) * PIECE)
    assert await volume.block_status(0, SIZE) == [Extent(0, SIZE, is_mapped=True)]
    await volume.close()


def test_extent_found_during_hole_punching_is_not_cached(tmp_path: Path, seeks: list[int]) -> None:
    file = tmp_path / "volume.img"
    file.write_bytes(bytes([1]) * SIZE)
    descriptor = os.open(file, os.O_RDONLY)
    extents = FileExtents(descriptor, 512)
    with extents.punching_hole():
        extents.query(0, SIZE)
    extents.query(0, SIZE)
    assert len(seeks) == 4
    os.close(descriptor)


def test_range_beyond_the_end_of_a_truncated_file_is_a_hole(tmp_path: Path) -> None:
    file = tmp_path / "volume.img"
    file.write_bytes(bytes([1]) * PIECE)
    descriptor = os.open(file, os.O_RDONLY)
    extents = FileExtents(descriptor, 512).query(2 * PIECE, PIECE)
    assert extents == [Extent(2 * PIECE, PIECE, is_mapped=False)]
    os.close(descriptor)


def test_block_whose_data_begins_after_a_hole_is_mapped(tmp_path: Path) -> None:
    """The file system's blocks can be smaller than those of the volume."""
    with (tmp_path / "volume.img").open("wb") as file:
        file.truncate(SIZE)
        for offset in (PIECE + PIECE // 2, 2 * PIECE + PIECE // 4):
            os.pwrite(file.fileno(), bytes([1]) * 512, offset)
        extents = FileExtents(file.fileno(), PIECE).query(0, SIZE)
    expected = [(0, 1, False), (1, 2, True), (3, 5, False)]
    assert extents == [Extent(first * PIECE, count * PIECE, mapped) for first, count, mapped in expected]


def test_large_pages_count_for_the_cache_but_do_not_widen_a_search_for_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mmap, "PAGESIZE", PIECE)
    module = runpy.run_path(file_system.__file__)
    (tmp_path / "file").write_bytes(b"x" * SIZE)
    with (tmp_path / "file").open("rb") as file:
        cache = module["PageCache"](file.fileno())
        cache._cachestat = lambda offset_bytes, length_bytes: True
        cache._result[0] = 2  # the kernel's count of cached pages
        assert cache.is_cached(0, 2 * PIECE) and not cache.is_cached(0, 3 * PIECE)
        assert module["FileExtents"](file.fileno(), 512).find_allocated([(4096, 8192)]) == [(4096, 8192)]
