"""A file system on a loop device that a test can freeze to stall disk I/O."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.loop_device import AttachLoop

PAGE = bytes(4096)


@pytest.fixture(name="disk")
def freezable_disk(attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]) -> Iterator[Path]:
    """Yield the mount point of a new ext4 file system on a loop device."""
    device, directory = attach_loop(), tmp_path / "disk"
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
