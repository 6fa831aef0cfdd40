"""A real disk with write errors on demand: ext2 on a loop device backed by a sparse file in a small tmpfs.

While the tmpfs is full, writes to previously unwritten blocks fail with an I/O error.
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
    """A mounted disk whose writes can be made to fail. ``directory`` is its mount point. Requires root."""

    directory: Path
    ballast: Path

    def fail(self) -> None:
        """Fill the tmpfs, so that writes to new blocks fail until :meth:`mend` is called."""
        with suppress(OSError), self.ballast.open("wb", buffering=0) as file:
            while file.write(b"\1" * 4096):
                pass

    def mend(self) -> None:
        """Free the tmpfs, so that writes succeed again."""
        self.ballast.unlink()


@contextmanager
def failing_disk(parent: Path) -> Iterator[FailingDisk]:
    """Mount a failing disk under ``parent`` for the duration of the block."""
    tmpfs, disk = parent / "room", parent / "disk"
    image = tmpfs / "image"
    tmpfs.mkdir()
    disk.mkdir()
    with ExitStack() as undo:
        _run("mount", "-t", "tmpfs", "-o", f"size={_ROOM}", "none", tmpfs)
        undo.callback(_run, "umount", "-l", tmpfs)
        with image.open("wb") as file:
            file.truncate(_DISK_BYTES)
        _run("mkfs.ext2", "-q", "-b", "4096", image)
        _run("mount", "-o", "loop", image, disk)
        undo.callback(_run, "umount", "-l", disk)
        yield FailingDisk(disk, tmpfs / "ballast")


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
