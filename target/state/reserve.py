"""The spare space of a state directory, with which a command can record its change on a full disk. [IO]

Thin volumes share the file system of the state directory by default, so a host can fill it. The command that would free
space must first write the site record or the metadata. The reserve is an allocated file, from which such a write takes
small portions, because a host's next write could take the rest.
"""

import errno
import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

RESERVE_FILE = "reserve"
RESERVE_BYTES = 1 << 20
_PORTION_BYTES = 32 << 10
_OPEN_FLAGS = os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


def fill_reserve(state_dir: Path, *, should_create: bool = False) -> None:
    """Allocate as much of the reserve as fits. Blocks."""
    flags = _OPEN_FLAGS | (os.O_CREAT if should_create else 0)
    with suppress(OSError), open(os.open(state_dir / RESERVE_FILE, flags, 0o600), "wb") as file:
        for offset in range(os.fstat(file.fileno()).st_size, RESERVE_BYTES, _PORTION_BYTES):
            os.posix_fallocate(file.fileno(), offset, min(_PORTION_BYTES, RESERVE_BYTES - offset))


def write_with_reserve(state_dir: Path, write: Callable[[], None]) -> None:
    """Run ``write``, and repeat it with more of the reserve each time that it finds the disk full. Blocks.

    Raises the error of ``write`` when the reserve is used up.
    """
    try:
        write()
    except (OSError, sqlite3.OperationalError) as error:
        if not (_is_disk_full(error) and _try_release(state_dir)):
            raise
        write_with_reserve(state_dir, write)


def _is_disk_full(error: OSError | sqlite3.OperationalError) -> bool:
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL


def _try_release(state_dir: Path) -> bool:
    with suppress(OSError), open(os.open(state_dir / RESERVE_FILE, _OPEN_FLAGS), "wb") as file:
        if size_bytes := os.fstat(file.fileno()).st_size:
            file.truncate(max(0, size_bytes - _PORTION_BYTES))
            os.fsync(file.fileno())  # some file systems free the blocks only with their next commit
            return True
    return False
