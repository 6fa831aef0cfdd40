"""The opening of an SQLite database that creates, changes and copies no file. [IO]

To read a log, SQLite would build its index in a mapped file, and get SIGBUS on a full disk. A copy has the site's
secrets, and a kill would leave it behind.
"""

import sqlite3
from pathlib import Path


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open the database ``path`` with the transactions in its write-ahead log. Raises sqlite3.Error or OSError."""
    uri = path.absolute().as_uri()
    log = Path(f"{path}-wal")
    if not (log.exists() and log.stat().st_size):
        return sqlite3.connect(f"{uri}?immutable=1", uri=True)
    if Path(f"{path}-shm").exists():
        return sqlite3.connect(f"{uri}?mode=ro&readonly_shm=1", uri=True)

    # No array is running. In exclusive mode, the index is in memory, and without locks that mode needs no write access.
    database = sqlite3.connect(f"{uri}?mode=ro&vfs=unix-none", uri=True)
    # Otherwise the close deletes a log that has no committed transaction.
    database.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
    database.execute("PRAGMA locking_mode = EXCLUSIVE")
    return database
