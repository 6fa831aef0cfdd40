"""The names of the files beside a volume file, and the placeholder that stands for a missing one. [IO]

The array's service may be unable to create or delete a file in the directory of a volume. ``sudo pairvol`` then creates
a *placeholder*: an empty file whose mtime is 0. The array treats it as a missing file, so that a placeholder below an
unused mount point is never served in the place of the data. ``touch`` makes it an ordinary empty file.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

ATOMIC_LOG_SUFFIX = ".atomic-write"
KEY_SUFFIX = ".key"
REGION_MAP_SUFFIX = ".regions"
SIDE_DIRECTORY_SUFFIX = ".snapshots"


def mark_as_placeholder(file: int | Path) -> None:
    """Empty a file, and make it a placeholder. Blocks; raises OSError."""
    os.truncate(file, 0)
    os.utime(file, ns=(0, 0))


def is_placeholder(path: Path) -> bool:
    """Return True if ``path`` leads to a placeholder. Blocks."""
    try:
        status = path.stat()
    except OSError:
        return False
    return stat.S_ISREG(status.st_mode) and not status.st_size and not status.st_mtime_ns


def is_taken(path: Path) -> bool:
    """Return True if anything but a placeholder has the name ``path``. Blocks."""
    return os.path.lexists(path) and not is_placeholder(path)


def delete_volume_file(path: Path) -> None:
    """Delete a file if it exists, or make it a placeholder if its directory is read-only. Blocks; raises OSError."""
    try:
        path.unlink(missing_ok=True)
    except PermissionError:
        with suppress(FileNotFoundError):
            mark_as_placeholder(path)
