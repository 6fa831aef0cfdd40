"""Loop devices: block devices that every Linux has."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

LOOP_BYTES = 8 << 20

AttachLoop = Callable[..., Path]
"""Makes a new device over the same file; words go to losetup."""


@contextmanager
def loop_devices(losetup: str, file: Path) -> Iterator[AttachLoop]:
    """Over ``file``, which is made for them; they are gone at the end."""
    file.touch()
    os.truncate(file, LOOP_BYTES)
    devices: list[str] = []

    def attach(*words: str) -> Path:
        shown = subprocess.run([losetup, "--find", "--show", *words, file], check=True, capture_output=True, text=True)
        devices.append(shown.stdout.strip())
        return Path(devices[-1])

    try:
        yield attach
    finally:
        for device in devices:
            subprocess.run([losetup, "--detach", device], check=True)
