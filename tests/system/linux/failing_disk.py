"""A real disk that cannot write some of its blocks: ext2 on a loop device, whose file lies in a small tmpfs.

While the tmpfs is full, the device has no room for a block that was never written before, and says I/O error.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

_DISK_BYTES = 16 << 20
_ROOM = "24m"


@dataclass(frozen=True)
class FailingDisk:
    """``directory`` is on the disk. Needs root."""

    directory: Path
    ballast: Path

    def fail(self) -> None:
        """From now on, until :meth:`mend`."""
        with suppress(OSError), self.ballast.open("wb", buffering=0) as file:
            while file.write(b"\1" * 4096):
                pass

    def mend(self) -> None:
        """There is room again."""
        self.ballast.unlink()


@contextmanager
def failing_disk(place: Path) -> Iterator[FailingDisk]:
    """Mounted below the directory ``place``, and gone at the end."""
    room, disk = place / "room", place / "disk"
    image = room / "image"
    room.mkdir()
    disk.mkdir()
    with ExitStack() as undo:
        _run("mount", "-t", "tmpfs", "-o", f"size={_ROOM}", "none", room)
        undo.callback(_run, "umount", "-l", room)
        with image.open("wb") as file:
            file.truncate(_DISK_BYTES)
        _run("mkfs.ext2", "-q", "-b", "4096", image)
        _run("mount", "-o", "loop", image, disk)
        undo.callback(_run, "umount", "-l", disk)
        yield FailingDisk(disk, room / "ballast")


def _run(*words: str | Path) -> None:
    subprocess.run(words, check=True)
