"""The spare space of a state directory, with which an array can start and record a change on a full disk. [IO]

Thin volumes share the file system of the state directory by default, so a host can fill it. The command that would free
space must first write the site record or the metadata. The reserve is an allocated file, from which such a write takes
small portions, because a host's next write could take the rest.

SQLite recreates its log and the log's index at each start. The start therefore borrows most of the reserve. The log may
keep half of it, and returns that when the array stops or starts again.
"""

import errno
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

RESERVE_FILE = "reserve"
RESERVE_BYTES = 1 << 20
_PORTION_BYTES = 32 << 10
_OPEN_FLAGS = os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


def fill_reserve(state_dir: Path, size_bytes: int = RESERVE_BYTES, *, should_create: bool = False) -> None:
    """Allocate as much of the first ``size_bytes`` of the reserve as fits. Blocks."""
    flags = _OPEN_FLAGS | (os.O_CREAT if should_create else 0)
    with suppress(OSError), open(os.open(state_dir / RESERVE_FILE, flags, 0o600), "wb") as file:
        for offset in range(os.fstat(file.fileno()).st_size, size_bytes, _PORTION_BYTES):
            os.posix_fallocate(file.fileno(), offset, min(_PORTION_BYTES, size_bytes - offset))


@contextmanager
def lending_reserve(state_dir: Path) -> Iterator[None]:
    """Free most of the reserve for the block. Then create the reserve, or allocate as much of it as fits. Blocks."""
    _try_shrink(state_dir, lambda _: RESERVE_BYTES // 4)
    try:
        yield
    except BaseException:
        fill_reserve(state_dir)
        raise
    fill_reserve(state_dir, should_create=True)


def write_with_reserve(state_dir: Path, write: Callable[[], None]) -> None:
    """Run ``write``, and repeat it with more of the reserve each time that it finds the disk full. Blocks.

    Raises the error of ``write`` when the reserve is used up.
    """
    try:
        write()
    except (OSError, sqlite3.OperationalError) as error:
        if not (_is_disk_full(error) and _try_shrink(state_dir, lambda size_bytes: size_bytes - _PORTION_BYTES)):
            raise
        write_with_reserve(state_dir, write)


def _is_disk_full(error: OSError | sqlite3.OperationalError) -> bool:
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL


def _try_shrink(state_dir: Path, compute_size: Callable[[int], int]) -> bool:
    """Truncate the reserve to the size in bytes that follows from its present one. Return True if that frees space."""
    with suppress(OSError), open(os.open(state_dir / RESERVE_FILE, _OPEN_FLAGS), "wb") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        if (new_size_bytes := max(0, compute_size(size_bytes))) < size_bytes:
            file.truncate(new_size_bytes)
            os.fsync(file.fileno())  # some file systems free the blocks only with their next commit
            return True
    return False
