"""Small file systems and block devices, which need root. Each lasts as long as its installation."""

import os
import subprocess
from pathlib import Path

from tests.campaigns.drills.installation import Installation
from tests.support.client_tools import run_tool
from tests.support.hosts import VOLUME_BYTES

_SMALL_DISK_BYTES = 32 << 20


async def mount_small_disk(installation: Installation, disk: Path) -> None:
    image = disk.with_suffix(".ext4")
    disk.mkdir()
    await run_tool("mkfs.ext4", "-q", "-m", "0", "-b", "4096", "-J", "size=4", image, f"{_SMALL_DISK_BYTES >> 10}k")
    await run_tool("mount", "-o", "loop", image, disk)
    installation.cleanup.push_async_callback(run_tool, "umount", "--lazy", disk)


async def fill_file_system(disk: Path, free_bytes: int) -> None:
    """Give all but ``free_bytes`` of a file system to the file ``ballast``."""
    await run_tool("sync", "--file-system", disk)  # ext4 frees blocks at its next commit
    with (disk / "ballast").open("wb") as ballast:
        size_bytes = 0
        step_bytes = 1 << 20
        while step_bytes >= 4096:
            try:
                os.posix_fallocate(ballast.fileno(), size_bytes, step_bytes)
                size_bytes += step_bytes
            except OSError:  # the file system has less than a step left
                step_bytes //= 16
        ballast.truncate(size_bytes - free_bytes)
        os.fsync(ballast.fileno())


def attach_device(installation: Installation, link: Path) -> None:
    """Make ``link`` a symbolic link to an empty loop device, which has no UUID."""
    backing = installation.directory / f"{link.name}.backing"
    backing.write_bytes(bytes(VOLUME_BYTES))
    device = _run_losetup("--find", "--show", str(backing))
    installation.cleanup.callback(_run_losetup, "--detach", device)
    link.symlink_to(device)


def _run_losetup(*arguments: str) -> str:
    """Return the output. Blocks, because the simulator's event loop cannot wait for a process."""
    return subprocess.check_output(["losetup", *arguments], text=True).strip()


def write_device(path: Path, data: bytes) -> None:
    with path.open("r+b", buffering=0) as device:
        device.write(data)
        os.fsync(device.fileno())
