"""Loop devices, which give tests a real block device on any Linux system."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

LOOP_BYTES = 8 << 20

AttachLoop = Callable[..., Path]
"""Function that attaches another loop device to the same file; its arguments are passed to losetup."""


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
