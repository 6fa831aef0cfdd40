"""What the real kernel does when it cannot write back, and what a volume makes of it."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from storage_model.volume import VolumeError
from target.volumes.file_volume import FileVolume
from tests.system.linux.failing_disk import FailingDisk, failing_disk

SIZE = 4 << 20
PAGE = b"n" * 4096
LATE = 8 * 4096
"""Among the blocks that ext2 finds without a block of their addresses, whose loss is another error."""


@pytest.fixture
def disk(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[FailingDisk]:
    for tool in ("mount", "mkfs.ext2"):
        require_tool(tool)
    with failing_disk(tmp_path) as disk:
        yield disk


async def test_whoever_flushes_hears_of_lost_writes_until_they_are_written_anew(disk: FailingDisk) -> None:
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.write(0, PAGE)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    with pytest.raises(OSError, match=r"No space left|Input/output error"):
        os.fdatasync(volume._descriptor)  # somebody flushes at the same time, and is told
    os.fdatasync(volume._descriptor)  # the kernel has said it, and says it no more
    for _ in range(2):
        with pytest.raises(VolumeError):
            await volume.flush()
    disk.mend()
    with pytest.raises(VolumeError):
        await volume.flush()
    await volume.write(LATE, PAGE)
    await volume.flush()
    os.posix_fadvise(volume._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # what is read now is on the disk
    assert await volume.read(LATE, 4096) == await volume.read(0, 4096) == PAGE
    await volume.close()


@pytest.mark.parametrize("written_back", [True, False])
async def test_an_array_that_was_killed_leaves_its_losses_to_the_next(disk: FailingDisk, written_back: bool) -> None:
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    os.close(volume._descriptor)  # as the end of its process does it: nothing is flushed
    volume._errors.close()
    if written_back:
        os.sync()  # the kernel does it by itself after a while, and has nobody to tell
    later = FileVolume.open(disk.directory / "v.img", SIZE)
    assert later.has_lost_writes is written_back
    for _ in range(3):
        with pytest.raises(VolumeError):
            await later.flush()
    disk.mend()
    await later.unmap(0, SIZE)
    await later.flush()
    await later.close()
    healthy = FileVolume.open(disk.directory / "v.img", SIZE)
    assert not healthy.has_lost_writes
    await healthy.flush()
    await healthy.close()


async def test_what_is_forgotten_ends_with_all_that_the_disk_has_failed_to_write_until_then(disk: FailingDisk) -> None:
    """The S-VOL of a pair that is copied to anew after its disk was mended: nobody had flushed it meanwhile."""
    volume = FileVolume.open(disk.directory / "v.img", SIZE, create=True)
    await volume.flush()
    disk.fail()
    await volume.write(LATE, PAGE)
    with pytest.raises(VolumeError):
        await volume.flush()
    await volume.write(LATE + 4096, PAGE)
    os.sync()  # the kernel does it by itself after a while
    disk.mend()
    volume.clear_lost_writes()
    await volume.write(LATE, PAGE * 2)
    await volume.flush()
    await volume.close()
