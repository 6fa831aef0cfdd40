"""Loop devices, which give tests a real block device, and a file system on one that a test can freeze."""

import fcntl
import os
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

LOOP_BYTES = 8 << 20
_FS_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = struct.pack("I", 2)

type AttachLoop = Callable[..., Path]
"""Function that attaches another loop device to the same file; its arguments are passed to losetup."""
PAGE = bytes(4096)


@contextmanager
def loop_devices(losetup: str, file: Path) -> Iterator[AttachLoop]:
    """Create ``file`` and yield a function that attaches loop devices to it; detach them all on exit."""
    file.touch()
    os.truncate(file, LOOP_BYTES)
    devices: list[str] = []

    def attach(*arguments: str) -> Path:
        shown = subprocess.run(
            [losetup, "--find", "--show", *arguments, file], check=True, capture_output=True, text=True
        )
        devices.append(shown.stdout.strip())
        return Path(devices[-1])

    try:
        yield attach
    finally:
        for device in devices:
            subprocess.run([losetup, "--detach", device], check=True)


type MakeDevice = Callable[..., Path]
"""Function that returns a new loop device; see :func:`memory_devices`."""


@pytest.fixture(name="make_device")
def memory_devices(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[MakeDevice]:
    """``make_device(MEBIBYTES, sector=512, can_zero=True)`` returns a new loop device in memory.

    Without ``can_zero``, the device has no WRITE ZEROES, like a thin LV, because ramfs cannot punch holes.
    """

    def make(mebibytes: int, *, sector: int = 512, can_zero: bool = True) -> Path:
        directory = Path(tempfile.mkdtemp(dir=tmp_path))
        subprocess.run(["mount", "-t", "tmpfs" if can_zero else "ramfs", "none", directory], check=True)
        stack.callback(subprocess.check_call, ["umount", "--lazy", str(directory)])

        attach = stack.enter_context(loop_devices(require_tool("losetup"), directory / "disk"))
        os.truncate(directory / "disk", mebibytes << 20)
        return attach("--sector-size", str(sector))

    with ExitStack() as stack:
        yield make


@contextmanager
def failing_writes(backing: Path) -> Iterator[None]:
    """Make the writes of the loop devices on the file ``backing`` fail, by making it immutable."""
    subprocess.run(["chattr", "+i", backing], check=True)
    try:
        yield
    finally:
        subprocess.run(["chattr", "-i", backing], check=True)


@pytest.fixture(name="disk")
def freezable_disk(attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]) -> Iterator[Path]:
    """Yield the mount point of a new ext4 file system on a loop device."""
    device = attach_loop()
    directory = tmp_path / "disk"
    directory.mkdir()
    subprocess.run([require_tool("mkfs.ext4"), "-q", device], check=True)
    subprocess.run([require_tool("mount"), device, directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run([require_tool("umount"), directory], check=True)


@contextmanager
def frozen(fsfreeze: str, directory: Path) -> Iterator[None]:
    subprocess.run([fsfreeze, "--freeze", directory], check=True)
    try:
        yield
    finally:
        subprocess.run([fsfreeze, "--unfreeze", directory], check=True)


def shut_down_file_system(directory: Path) -> None:
    """Stop an ext4 as a fatal error does. All I/O then fails with EIO, and its cache never reaches the disk. Blocks."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, _NO_LOG_FLUSH)
    finally:
        os.close(descriptor)
