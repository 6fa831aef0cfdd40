"""A real disk with write errors on demand: ext2 on a loop device backed by a sparse file in a small tmpfs.

While the tmpfs is full, writes to previously unwritten blocks fail with an I/O error.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class FailingDisk:
    """A mounted disk whose writes can be made to fail. ``directory`` is its mount point. Requires root."""

    directory: Path
    ballast: Path

    def fail(self) -> None:
        """Fill the tmpfs, so that writes to new blocks fail until :meth:`repair` is called."""
        with suppress(OSError), self.ballast.open("wb", buffering=0) as file:
            while file.write(b"\1" * 4096):
                pass

    def repair(self) -> None:
        """Free the tmpfs, so that writes succeed again."""
        self.ballast.unlink()


@contextmanager
def failing_disk(parent: Path, size_bytes: int = 16 << 20) -> Iterator[FailingDisk]:
    """Mount a failing disk under ``parent`` for the duration of the block."""
    tmpfs = parent / "tmpfs"
    disk = parent / "disk"
    image = tmpfs / "image"
    tmpfs.mkdir()
    disk.mkdir()
    with ExitStack() as undo:
        _run("mount", "-t", "tmpfs", "-o", f"size={size_bytes * 3 // 2}", "none", tmpfs)
        undo.callback(_run, "umount", "-l", tmpfs)
        with image.open("wb") as file:
            file.truncate(size_bytes)
        _run("mkfs.ext2", "-q", "-b", "4096", image)
        _run("mount", "-o", "loop", image, disk)
        undo.callback(_run, "umount", "-l", disk)
        yield FailingDisk(disk, tmpfs / "ballast")


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
