"""The steps that let a second pass of ``rsync -a`` or ``cp -a`` complete an earlier copy. [IO]

Neither program deletes the first pass's copy of a file that no longer exists, so a log is emptied instead of deleted.
rsync also skips a file that has the same size, and an mtime in the same second. It would miss a write that has followed
the first pass within that second, so the mtime is advanced: at a clean stop, and for a volume also soon after its
writes. The functions block, and ignore errors.
"""

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_NS_PER_SECOND = 10**9
RECENT_SECONDS = 600
"""A stop leaves an older mtime of a volume, which is settled, so that the second pass need not copy it again."""


def advance_mtimes(paths: Iterable[Path], changed_since: float = 0.0) -> None:
    """Add a second to the mtime of each file that has changed after the Unix time ``changed_since``."""
    with suppress(OSError):  # a directory cannot be listed
        for path in paths:
            with suppress(OSError):  # only the owner can set the time
                status = path.stat()
                # An mtime after the ctime is not that of a write. Another array may have advanced and recorded it.
                if changed_since <= status.st_mtime <= status.st_ctime:
                    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns + _NS_PER_SECOND))


def settle_mtimes(paths: Iterable[Path], changed_since: float) -> None:
    """Like :func:`advance_mtimes` for files in use, once for each last write.

    The new mtime is the start of the present second. It differs from all that rsync may have seen, and the lack of a
    fraction shows that no write has followed.
    """
    with suppress(OSError):  # a directory cannot be listed
        for path in paths:
            with suppress(OSError):  # only the owner can set the time
                status = path.stat()
                now = int(time.time())
                if changed_since <= status.st_mtime < now and status.st_mtime_ns % _NS_PER_SECOND:
                    os.utime(path, ns=(status.st_atime_ns, now * _NS_PER_SECOND))


def leave_empty_log(database: Path) -> None:
    """Recreate the write-ahead log that SQLite has deleted. An older one would roll the closed ``database`` back."""
    advance_mtimes([database])
    with suppress(OSError):
        Path(f"{database}-wal").touch(mode=0o600)
