"""The atomic commit of a conversion, which changes both the database and other files: a redo log. [IO]

One transaction replaces the database with the converted one. That has a table with the changes of the other files, and
the negative of its format number, which no release serves. The changes are then applied in order, each of which can be
repeated, and the number becomes positive. A conversion that ends early has therefore either changed nothing, or is
completed by the next start.

The functions block, and raise OSError or ``sqlite3.Error``.
"""

import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from storage_model.process.atomic_files import sync_parent_directory, write_atomically
from target.migrations.state.conversion import FileChange, StateConversion

_TABLE = "CREATE TABLE conversion (name BLOB NOT NULL, data BLOB, volume_id TEXT) STRICT"


def load_unfinished(state: StateConversion) -> None:
    """Move the changes that an interrupted conversion has left in the database of ``state`` to its plan."""
    if state.has_table("conversion"):
        for _, change in _read_changes(state.database):
            state.apply(change)
        state.database.execute("DROP TABLE conversion")


def commit(
    state: StateConversion, destination: sqlite3.Connection, write_volume_id: Callable[[Path, str], None]
) -> None:
    """Durably replace the database ``destination`` with that of ``state``, and change the files."""
    (number,) = state.database.execute("PRAGMA user_version").fetchone()
    with state.database:
        state.database.execute(_TABLE)
        state.database.execute(f"PRAGMA user_version = {-number}")
        for name, data, volume_id in state.changes:
            row = os.fsencode(name), data, volume_id
            state.database.execute("INSERT INTO conversion VALUES (?, ?, ?)", row)
    state.database.execute("VACUUM")  # the copy then needs little space, because it lacks the reserved pages

    # The log's index then stays in memory. As a mapped file, it would cause SIGBUS on a full disk.
    destination.execute("PRAGMA locking_mode = EXCLUSIVE")
    destination.execute("PRAGMA synchronous = FULL")
    destination.execute("PRAGMA wal_autocheckpoint = 1")  # the log stays small too
    state.database.backup(destination)

    for row_id, change in _read_changes(destination):
        if change.volume_id is None:
            _change_file(state.path, change)
        else:
            write_volume_id(state.path / change.name, change.volume_id)
        with destination:
            destination.execute("DELETE FROM conversion WHERE rowid = ?", (row_id,))
    destination.executescript(f"BEGIN; DROP TABLE conversion; PRAGMA user_version = {number}; COMMIT")


def _read_changes(database: sqlite3.Connection) -> list[tuple[int, FileChange]]:
    rows = database.execute("SELECT rowid, * FROM conversion ORDER BY rowid").fetchall()
    return [(row_id, FileChange(os.fsdecode(name), data, volume_id)) for row_id, name, data, volume_id in rows]


def _change_file(state_dir: Path, change: FileChange) -> None:
    path = state_dir / change.name
    if change.data is not None:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        sync_parent_directory(path.parent)
        with write_atomically(path) as file:
            file.write(change.data)
    elif path.is_dir() and not path.is_symlink():
        with suppress(OSError):  # it stays if it has other files, or is a mount point
            path.rmdir()
    else:
        path.unlink(missing_ok=True)
        sync_parent_directory(path)
