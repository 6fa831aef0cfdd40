"""``FileVolume.read_allocated``, with which the replicas are compared."""

import os
from pathlib import Path

import pytest

from target.volumes.file_volume import FileVolume

MIB = 1 << 20
SIZE = 8 * MIB + 512


async def test_only_allocated_pages_of_the_extents_are_returned(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "disk", SIZE, create=True)
    for offset in (0, 3 * MIB + 512, 5 * MIB, SIZE - 512):
        await volume.write(offset, b"d" * 512)
    pieces = await volume.read_allocated([(MIB, 4 * MIB), (6 * MIB, SIZE)], is_uncached=True)
    await volume.close()
    assert list(pieces) == [(3 * MIB, bytes(512) + b"d" * 512 + bytes(3072)), (8 * MIB, b"d" * 512)]


@pytest.mark.parametrize("is_uncached", [False, True])
async def test_uncached_read_drops_whole_folios(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_uncached: bool
) -> None:
    volume = FileVolume.open(tmp_path / "disk", SIZE, create=True)
    advice: list[tuple[int, ...]] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, *rest: advice.append(rest))
    await volume.read_allocated([(3 * MIB, 5 * MIB)], is_uncached=is_uncached)
    await volume.close()
    assert advice == [(2 * MIB, 4 * MIB, os.POSIX_FADV_DONTNEED)] * is_uncached
