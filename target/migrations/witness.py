"""The formats of the built-in witness's state directory, whose number is the PRAGMA user_version of its keys. [IO]"""

import os
import sqlite3
import time

from target.migrations.chain import Chain


def _record_commit(database: sqlite3.Connection) -> None:
    """Convert the keys of the embedded witness, which had no format number.

    It did not record the time of its commits, so its file would look like a restored one, whose keys are discarded.
    """
    _, _, path = database.execute("PRAGMA database_list").fetchone()
    database.execute("CREATE TABLE IF NOT EXISTS last_commit (id INTEGER PRIMARY KEY, time REAL NOT NULL)")
    database.execute("REPLACE INTO last_commit VALUES (?, ?)", (os.stat(path).st_ino % (1 << 63), time.time()))


WITNESS_KEYS = Chain[sqlite3.Connection](1, {0: _record_commit})
"""The database of the keys, in a transaction that also stores the new number. A new database has the number 0."""
