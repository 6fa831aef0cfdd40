"""FileVolume's handling of writeback errors from a real kernel."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from storage_model.volume import VolumeError
from target.volumes.file_volume import FileVolume
from tests.system.linux.failing_disk import FailingDisk, failing_disk

pytestmark = pytest.mark.suite("linux")

SIZE = 4 << 20
PAGE = b"n" * 4096
LATE = 8 * 4096
"""An offset within ext2's direct blocks. Losing an indirect block would cause a different error."""


@pytest.fixture
def disk(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[FailingDisk]:
    for tool in ("mount", "mkfs.ext2"):
        require_tool(tool)
    with failing_disk(tmp_path) as disk:
        yield disk


async def test_flush_fails_until_lost_writes_are_rewritten(disk: FailingDisk) -> None:
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.write(0, PAGE)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    with pytest.raises(OSError, match=r"No space left|Input/output error"):
        os.fdatasync(volume.file.descriptor)  # a concurrent flush consumes the error
    os.fdatasync(volume.file.descriptor)  # the kernel reports the error only once
    for _ in range(2):
        with pytest.raises(VolumeError):
            await volume.flush()
    disk.repair()
    with pytest.raises(VolumeError):
        await volume.flush()
    await volume.write(LATE, PAGE)
    await volume.flush()
    os.posix_fadvise(volume.file.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # force the reads to come from the disk
    assert await volume.read(LATE, 4096) == await volume.read(0, 4096) == PAGE
    await volume.close()


@pytest.mark.parametrize("written_back", [True, False])
async def test_writes_lost_by_a_killed_array_fail_flushes_after_restart(disk: FailingDisk, written_back: bool) -> None:
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    os.close(volume.file.descriptor)  # close without a flush, as process exit does
    volume._losses.errors.close()
    if written_back:
        os.sync()  # simulate background writeback while the file is closed
    later = FileVolume.open(disk.directory / "v.img", SIZE)
    assert later.has_lost_writes is written_back
    for _ in range(3):
        with pytest.raises(VolumeError):
            await later.flush()
    disk.repair()
    await later.unmap(0, SIZE)
    await later.flush()
    await later.close()
    healthy = FileVolume.open(disk.directory / "v.img", SIZE)
    assert not healthy.has_lost_writes
    await healthy.flush()
    await healthy.close()


async def test_clear_lost_writes_also_clears_unreported_writeback_errors(disk: FailingDisk) -> None:
    """an S-VOL is resynced after a disk repair, with a writeback error that no flush has reported yet"""
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    with pytest.raises(VolumeError):
        await volume.flush()
    await volume.write(LATE + 4096, PAGE)
    os.sync()  # simulate background writeback
    disk.repair()
    volume.clear_lost_writes()
    await volume.write(LATE, PAGE * 2)
    await volume.flush()
    await volume.close()
