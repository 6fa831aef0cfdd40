"""Fully provisioned volumes on real file systems that have less free space than the volume's size."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import punch_hole

MIB = 1 << 20
SIZE = 64 * MIB
PAGE = 4096


@pytest.fixture(params=["xfs", "ext4", "tmpfs"])
def path(
    request: pytest.FixtureRequest, tmp_path: Path, require_root: None, require_tool: Callable[[str], str]
) -> Iterator[Path]:
    """Yield the file of a closed full volume, on a file system of its own. tmpfs has no FIEMAP."""
    disk = tmp_path / "disk"
    disk.mkdir()
    if request.param == "tmpfs":
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100M", "none", disk], check=True)
    else:
        image = tmp_path / "disk.img"
        image.touch()
        os.truncate(image, 320 * MIB)
        subprocess.run([require_tool(f"mkfs.{request.param}"), "-q", image], check=True)
        subprocess.run(["mount", "-o", "loop", image, disk], check=True)

    try:
        FileVolume.open(disk / "v.img", SIZE, create=True, is_thin=False).close_now()
        yield disk / "v.img"
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def leave_free(path: Path, free_bytes: int) -> None:
    with path.with_name("ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(path).free - free_bytes)


def punch(path: Path, offsets: range, length_bytes: int) -> None:
    with path.open("r+b") as file:
        for offset in offsets:
            assert punch_hole(file.fileno(), offset, length_bytes)
        os.fsync(file.fileno())


def count_allocated(path: Path) -> int:
    return path.stat().st_blocks * 512


async def test_full_volume_opens_and_grows_with_space_for_only_the_added_part(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    leave_free(path, 8 * MIB)
    volume = FileVolume.open(path, SIZE, is_thin=False)
    await volume.grow(SIZE + 4 * MIB)
    assert count_allocated(path) >= SIZE + 4 * MIB

    with pytest.raises(UserError, match=f"cannot allocate {16 * MIB} more bytes: No space left"):
        await volume.grow(SIZE + 20 * MIB)
    assert volume.size_bytes == path.stat().st_size == SIZE + 4 * MIB
    await volume.close()
    assert not caplog.records


@pytest.mark.parametrize("hole_count", [1, 1024])
def test_small_holes_are_allocated_at_the_next_open(path: Path, hole_count: int) -> None:
    punch(path, range(PAGE, SIZE, SIZE // hole_count), PAGE)
    leave_free(path, 8 * MIB)
    before = count_allocated(path)

    FileVolume.open(path, SIZE, is_thin=False).close_now()
    assert count_allocated(path) > before and count_allocated(path) >= SIZE


async def test_volume_whose_holes_do_not_fit_is_served_with_a_warning(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    punch(path, range(MIB, MIB + 1), SIZE // 2)
    leave_free(path, 8 * MIB)

    volume = FileVolume.open(path, SIZE, is_thin=False)
    assert "cannot allocate its holes: No space left on device" in caplog.text and "Free some space" in caplog.text
    assert shutil.disk_usage(path).free > 7 * MIB, "the attempt must not fill the file system"

    await volume.write(MIB, b"x" * PAGE, fua=True)
    await volume.grow(SIZE + MIB)
    await volume.close()


async def test_atomic_write_needs_no_space_for_its_allocated_range(path: Path) -> None:
    volume = FileVolume.open(path, SIZE, is_thin=False)
    await volume.write_atomic(0, b"o" * 16 * PAGE)  # creates the log
    leave_free(path, MIB)
    with path.with_name("rest").open("wb") as rest, suppress(OSError):
        for offset in range(0, SIZE, PAGE):
            os.posix_fallocate(rest.fileno(), offset, PAGE)

    await volume.write_atomic(0, b"n" * 16 * PAGE)
    assert await volume.read(0, 16 * PAGE) == b"n" * 16 * PAGE
    await volume.close()
