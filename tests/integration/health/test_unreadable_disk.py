"""The samples that tell a dead disk from a bad block, on a real file system."""

import os
import subprocess
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from target.health.read_watch import _is_mostly_unreadable
from target.volumes.file_volume import FileVolume
from tests.support.loop_device import MakeDevice, memory_devices  # noqa: F401 (a fixture)

MIB = 1 << 20
SIZE = 32 * MIB


async def test_dead_disk_under_a_mostly_unwritten_full_volume_is_no_bad_block(
    make_device: MakeDevice, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = make_device(64)
    (disk := tmp_path / "disk").mkdir()
    subprocess.run([require_tool("mkfs.ext4"), "-q", "-b", "4096", "-O", "^has_journal", device], check=True)
    subprocess.run(["mount", "-o", "errors=continue,noatime", device, disk], check=True)
    async with AsyncExitStack() as cleanup:
        cleanup.callback(subprocess.check_call, ["umount", "--lazy", disk])
        volume = FileVolume.open(disk / "v.img", SIZE, create=True, is_thin=False)
        cleanup.callback(volume.close_now)
        await volume.write(MIB, b"x" * MIB, fua=True)
        await volume.read(0, SIZE)  # the unwritten extents now count as data for SEEK_DATA
        assert not await _is_mostly_unreadable(volume, MIB)

        # The loop device shrinks to one page, so that every read beyond it fails.
        os.truncate(Path("/sys/block", device.name, "loop/backing_file").read_text().strip(), 4096)
        subprocess.run(["losetup", "--set-capacity", device], check=True)
        assert await _is_mostly_unreadable(volume, MIB)
