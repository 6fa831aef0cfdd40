"""The durable keys of the built-in witness. [IO]

An empty witness is safe: the arrays miss their counters, and do not use it until both confirm that neither has taken
over. A restored witness is not, if the backup was taken between the loser's last counter and the tiebreak, because
the loser could then win too. The witness therefore discards keys that come from a backup.

Each commit records the time. In WAL mode, SQLite writes to the main file only directly after a commit, so a later ctime
of that file means that another program has written it. No program can set a ctime. The record is keyed by the file's
inode number, because a copy that is moved into place with its directory keeps the ctime of the backup. A snapshot of
the whole file system preserves both, and cannot be detected here.

Each commit is checkpointed. Otherwise it would change only the WAL, which could be restored without the main file.
"""

import logging
import sqlite3
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from storage_model.errors import UserError
from target.migrations.witness import WITNESS_KEYS
from target.replication.witness.transactions import Code, RequestError
from target.volumes.copies.two_pass_copy import leave_empty_log

log = logging.getLogger("pairvol.witness")

FILE_NAME = "keys.sqlite"
FORMAT_VERSION = WITNESS_KEYS.latest
"""The format number of the witness's whole state directory, which is stored as PRAGMA user_version."""
MAX_KEYS = 100_000
MAX_DATABASE_BYTES = 128 << 20
"""The limit for all keys and values together."""
MAX_CHECKPOINT_DELAY_SECONDS = 5.0
"""The time after a commit in which a change of the file counts as SQLite's own."""
_LATER_FORMAT_FIX = "install that version again, or set up a new witness with an empty --state-dir"
_USER_VERSION = slice(60, 64)
"""The place of the format number in the header of an SQLite file."""
_SETTINGS = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 1;"
_SCHEMA = """
    CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, value BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS last_commit (id INTEGER PRIMARY KEY, time REAL NOT NULL);
"""


def check_format(directory: Path) -> None:
    """Raise UserError if a later release has written the witness's ``directory``. Blocks.

    This works while another process has the database open. In that process, it would release the lock.
    """
    path = directory / FILE_NAME
    with suppress(OSError), path.open("rb") as file:  # the witness reports such an error at its start
        if (header := file.read(_USER_VERSION.stop)).startswith(b"SQLite format 3"):
            WITNESS_KEYS.check(int.from_bytes(header[_USER_VERSION]), str(path), _LATER_FORMAT_FIX)


class KeyDatabase:
    """The keys, in memory and in an SQLite database that stays locked until :meth:`close`. All methods block."""

    def __init__(self, directory: Path) -> None:
        """Open or create the database. Raises UserError."""
        self._path = directory / FILE_NAME
        self._own_change_ns: int | None = None
        """The file's ctime after the last commit."""
        self._is_overwritten = False

        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            # Read the ctime before SQLite changes it. It reveals a restore from a backup.
            changed_at = self._read_change_ns() / 1e9
            with ExitStack() as on_error:
                self._database = sqlite3.connect(self._path, timeout=0, check_same_thread=False)
                on_error.enter_context(closing(self._database))
                self._database.execute("PRAGMA locking_mode = EXCLUSIVE")
                self._upgrade()

                self._inode = self._path.stat().st_ino % (1 << 63)  # SQLite's integers are signed
                self._discard_if_restored(changed_at)
                # This also flushes a transaction that a killed process left in the page cache, before anyone reads it.
                self._commit({})
                self.keys: dict[bytes, bytes] = dict(self._database.execute("SELECT key, value FROM keys"))
                on_error.pop_all()
        except OSError as error:
            raise UserError(f"{directory}: {error.strerror}", fix="choose another with --state-dir") from None
        except sqlite3.Error as error:
            raise UserError(f"{self._path}: {error}", fix=self._advise(error)) from None

    def save(self, changes: dict[bytes, bytes]) -> None:
        """Persist the entries atomically, then update :attr:`keys`. Raises RequestError.

        As in etcd, the write that reaches a limit succeeds, and all later ones fail. The arrays thus notice a full
        witness at their next counter, and not only in a tiebreak.
        """
        size_bytes = sum(map(len, self.keys)) + sum(map(len, self.keys.values()))
        if len(self.keys) >= MAX_KEYS or size_bytes >= MAX_DATABASE_BYTES:
            limits = f"the limits are {MAX_KEYS} keys and {MAX_DATABASE_BYTES} bytes"
            raise RequestError(f"database space exceeded: {limits}; {self._reset_advice}", Code.RESOURCE_EXHAUSTED)

        try:
            self._commit(changes)
        except sqlite3.Error as error:
            raise RequestError(f"cannot write {self._path}: {error}; {self._advise(error)}", Code.UNAVAILABLE) from None
        self.keys.update(changes)

    def close(self) -> None:
        with closing(self._database), suppress(sqlite3.Error):
            self._commit({})  # because closing writes to the main file
        leave_empty_log(self._path)

    def _commit(self, changes: dict[bytes, bytes]) -> None:
        # After a restore over the open file, the keys in memory are still right, but the next start must discard these.
        self._is_overwritten |= self._own_change_ns not in (None, self._read_change_ns())
        try:
            with self._database:
                self._database.executemany("REPLACE INTO keys VALUES (?, ?)", changes.items())
                now = 0.0 if self._is_overwritten else time.time()
                self._database.execute("REPLACE INTO last_commit VALUES (?, ?)", (self._inode, now))
        finally:
            self._own_change_ns = self._read_change_ns()

    def _read_change_ns(self) -> int:
        """Return the ctime of the main file, or 0 if it is missing."""
        try:
            return self._path.stat().st_ctime_ns
        except OSError:
            return 0

    def _upgrade(self) -> None:
        """Give a new database, or that of an earlier release, the present format. The conversion is one transaction."""
        (number,) = self._database.execute("PRAGMA user_version").fetchone()
        WITNESS_KEYS.check(number, str(self._path), _LATER_FORMAT_FIX)

        self._database.executescript(_SETTINGS)
        with self._database:
            self._database.execute("BEGIN")
            WITNESS_KEYS.convert(self._database, number)
            self._database.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
        self._database.executescript(_SCHEMA)

    def _discard_if_restored(self, changed_at: float) -> None:
        self._database.execute("DELETE FROM last_commit WHERE id != ?", (self._inode,))
        (committed_at,) = self._database.execute("SELECT total(time) FROM last_commit").fetchone()
        is_restored = changed_at > committed_at + MAX_CHECKPOINT_DELAY_SECONDS
        if is_restored and self._database.execute("DELETE FROM keys").rowcount:
            log.warning(
                "%s: restored, copied or changed by another program, so it may lack the result of a tiebreak;"
                " starting empty. Two sites use this witness again once they are connected to each other",
                self._path,
            )

    @property
    def _reset_advice(self) -> str:
        return f"stop the witness, delete {self._path}*, and start it again"

    def _advise(self, error: sqlite3.Error) -> str:
        match getattr(error, "sqlite_errorcode", 0) & 0xFF:
            case sqlite3.SQLITE_BUSY:
                return "stop the other witness, or choose another --state-dir"
            case sqlite3.SQLITE_NOTADB | sqlite3.SQLITE_CORRUPT:
                return self._reset_advice
        return "check the free space, the permissions and the disk of the witness"
