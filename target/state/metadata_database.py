"""The connections to the array's SQLite database: queries, durable transactions and reserved space. [IO]

Asynchronous methods commit in a dedicated thread, because a commit waits for the disk.
"""

import logging
import sqlite3
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any

from storage_model.errors import UserError
from storage_model.volume import MediumFailure
from target.runtime.state_watchdog import StateWatchdog
from target.runtime.worker_threads import WorkerThreads
from target.state.reserve import RESERVE_BYTES, fill_reserve, write_with_reserve
from target.volumes.copies.two_pass_copy import leave_empty_log

log = logging.getLogger("pairvol.array")

type SqlStatement = tuple[str, tuple[object, ...]]
"""SQL, and the values of its parameters."""

_MAX_WRITES = 64
"""The limit for one commit, so that it fits into the space that is reserved for the write-ahead log."""

RESERVED_BYTES = 1 << 20
"""The space that is reserved in the database, and again in its write-ahead log. The records of 256 pairs need half."""
_CHECKPOINT_PAGES = 64
"""The size of the write-ahead log (256 KiB) at which SQLite starts to reuse it. The rest is for large transactions."""

RECREATE_HINT = "rebuild this array from its peer (run the resync command that pairvol status shows there)"
_RECOVERY_HINT = (
    "nothing was changed. Restore the state directory from a backup, or start with an empty one and " + RECREATE_HINT
)


def describe_unusable(path: Path | None, error: Exception) -> UserError:
    """Build the error for an unusable database, with recovery advice only if the database is corrupt."""
    if sqlite3.sqlite_version_info < (3, 37):  # it reports a STRICT table as a syntax error, or as corruption
        return UserError(
            f"an array needs SQLite 3.37 or later, but this Python uses {sqlite3.sqlite_version}",
            fix="install pairvol with a Python that has a newer SQLite, such as conda-forge's",
        )

    damaged = isinstance(error, sqlite3.DatabaseError) and not isinstance(error, sqlite3.OperationalError)
    fix = _RECOVERY_HINT if damaged else ""
    return UserError(f"{path}: cannot be used as the array's metadata: {error}", fix=fix)


@dataclass(slots=True)
class _Write[Statement]:
    statements: Sequence[Statement]
    is_done: bool = False
    error: Exception | None = None


class GroupCommit[Statement]:
    """Merges queued writes, in order. ``commit`` executes statements in one durable transaction, and blocks."""

    def __init__(self, commit: Callable[[Sequence[Statement]], None]) -> None:
        self._commit = commit
        self._queue: deque[_Write[Statement]] = deque()  # one entry per job that the worker thread has yet to run

    def enqueue(self, statements: Sequence[Statement]) -> Callable[[], None]:
        """Queue a write, and return the job that completes it. One thread must run all the jobs, in order.

        The job blocks until the write is durable. If a commit fails, the jobs of all its writes raise the error.
        """
        write = _Write(statements)
        self._queue.append(write)
        return partial(self._complete, write)

    def _complete(self, write: _Write[Statement]) -> None:
        """Commit queued writes until ``write`` is done. The job of an earlier write may have committed it already."""
        while not write.is_done:
            writes = [self._queue.popleft() for _ in range(min(len(self._queue), _MAX_WRITES))]
            error = None
            try:
                self._commit([statement for each in writes for statement in each.statements])
            except Exception as raised:
                error = raised

            for each in writes:
                each.is_done = True
                each.error = error

        if write.error is not None:
            raise write.error


class MetadataDatabase:
    """The database at ``path``, or in memory if that is None. Messages call it ``shown_path``.

    ``initialise`` receives the new connection, before anything else is written. The constructor blocks, and raises
    UserError.
    """

    def __init__(
        self,
        path: Path | None,
        shown_path: Path | None,
        watchdog: StateWatchdog,
        initialise: Callable[[sqlite3.Connection], None],
    ) -> None:
        self._watchdog = watchdog
        self._thread = WorkerThreads(1, "metadata")
        self._group_commit = GroupCommit(self._commit)
        self._transaction_lock = Lock()
        """Held for each transaction, because a reload uses the connection concurrently with the worker thread."""
        self._path = shown_path
        self._file = path
        self._directory = None if path is None else path.parent

        try:
            if path is not None:
                path.touch(mode=0o600)
            self.connection = sqlite3.connect(":memory:" if path is None else path, check_same_thread=False)
        except (sqlite3.Error, OSError) as error:
            raise describe_unusable(self._path, error) from None

        self._reader = self.connection
        """The connection for queries. With a write-ahead log, they need not wait for the sync of a transaction."""
        try:
            self._open(path, initialise)
        except BaseException:
            self.connection.close()
            raise

    def _open(self, path: Path | None, initialise: Callable[[sqlite3.Connection], None]) -> None:
        try:
            initialise(self.connection)
            if path is not None:
                fill_reserve(path.parent, RESERVE_BYTES // 2)  # first, because the log takes all space of a full disk
                self._reserve_space()
                self._reader = sqlite3.connect(path, check_same_thread=False)
        except sqlite3.Error as error:
            raise describe_unusable(self._path, error) from None

    def _reserve_space(self) -> None:
        """Allocate space for later transactions, so that they succeed after a thin volume has filled the file system.

        SQLite reuses the free pages of the database and the space of its log, and does not shrink the open files.
        """
        database = self.connection
        database.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")
        try:
            with database:
                database.execute("INSERT OR REPLACE INTO scratch VALUES (0, zeroblob(?))", (RESERVED_BYTES,))
            with database:
                database.execute("DELETE FROM scratch")
        except sqlite3.OperationalError as error:
            log.warning("%s: cannot reserve space: %s; free some space and restart the array", self._path, error)

    def unreadable_error(self, what: str, error: Exception) -> UserError:
        """Build the error for the record ``what``, which cannot be decoded."""
        where = "" if self._path is None else f"{self._path}: "
        return UserError(f"{where}{what} cannot be read: {error}", fix=_RECOVERY_HINT)

    def fetch_all(self, query: str, *values: object) -> list[Any]:
        """Run a query and return all rows. Blocks, so use only at startup or reload. Raises UserError."""
        try:
            with self._transaction_lock if self._reader is self.connection else nullcontext():
                return self._reader.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise describe_unusable(self._path, error) from None

    def fetch_one(self, query: str, *values: object) -> Any:
        """Like :meth:`fetch_all`, but return the first row, or None."""
        return next(iter(self.fetch_all(query, *values)), None)

    def write_blocking(self, statement: str, *values: object) -> None:
        """Execute and durably commit a statement. Blocks, so use only at startup or reload. Raises UserError."""
        try:
            self._commit([(statement, values)])
        except sqlite3.Error as error:
            raise describe_unusable(self._path, error) from None

    async def execute(self, what: str, statement: str, values: tuple[object, ...]) -> None:
        """Like :meth:`execute_all`, for one statement."""
        await self.execute_all(what, [(statement, values)])

    async def execute_all(self, what: str, statements: Sequence[SqlStatement]) -> None:
        """Commit SQL statements in one transaction. Raises MediumFailure; ``what`` names the data in its message."""
        try:
            await self._watchdog.run(lambda: self._thread.run(self._group_commit.enqueue(statements)))
        except (sqlite3.Error, OSError) as error:
            raise MediumFailure(f"{what} cannot be written to the metadata: {error}") from error

    def _commit(self, statements: Sequence[SqlStatement]) -> None:
        if self._directory is None:
            self._run_transaction(statements)
        else:
            write_with_reserve(self._directory, partial(self._run_transaction, statements))

    def _run_transaction(self, statements: Sequence[SqlStatement]) -> None:
        with self._transaction_lock, self.connection:
            for statement, values in statements:
                self.connection.execute(statement, values)

    def close(self) -> None:
        """Wait for transactions in flight, then close the database."""
        self._thread.shut_down()
        self._reader.close()
        self.connection.close()
        if self._file is not None:
            leave_empty_log(self._file)
