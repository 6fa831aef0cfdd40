"""The format of a state directory: its check, and its conversion with the steps of ``target.migrations``. [IO]

The functions block.
"""

import logging
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from storage_model.errors import UserError, fix_for_file
from target.migrations.database_reading import open_read_only
from target.migrations.state import journal
from target.migrations.state.conversion import StateConversion, WrittenConfiguration
from target.migrations.state.steps import STATE_CHAIN, identify_unnumbered
from target.state.metadata_database import RECREATE_HINT, describe_unusable
from target.state.reserve import lending_reserve
from target.volumes.companions.volume_identity import write_volume_id
from target.volumes.copies.two_pass_copy import leave_empty_log

log = logging.getLogger("pairvol.array")

METADATA_FILE = "metadata.sqlite"
APPLICATION_ID = 0x70766F6C
"""The PRAGMA application_id of the database, "pvol" in ASCII. The array never modifies a database with another ID."""
_REBUILD = f"start with an empty state directory, and {RECREATE_HINT}"


def find_format(state_dir: Path) -> int:
    """Return the result of :func:`read_format` for a directory. Changes nothing; raises UserError like that."""
    with suppress(sqlite3.Error, OSError), _open_read_only(state_dir) as database:  # the start reports these
        return read_format(database, state_dir / METADATA_FILE)
    return STATE_CHAIN.latest


def is_current(state_dir: Path) -> bool:
    """Return False if the directory needs a conversion. Changes nothing; raises UserError if none is possible."""
    return find_format(state_dir) == STATE_CHAIN.latest


def check_is_current(state_dir: Path) -> None:
    """Raise UserError unless the state directory has the present format. Changes nothing.

    Call it before any other file is read, because the errors in a file of another format would be misleading.
    """
    if not is_current(state_dir):
        raise describe_unconverted(state_dir)


def describe_unconverted(state_dir: Path) -> UserError:
    return UserError(
        f"state directory {state_dir}: written by an earlier release of pairvol; nothing was changed",
        fix="first start its array with this release, which converts it",
    )


def read_format(database: sqlite3.Connection, path: Path) -> int:
    """Return the format number of the directory of ``path``, which is negative during a conversion to that format.

    Raises UserError if it cannot be converted, and ``sqlite3.Error``.
    """
    (application,) = database.execute("PRAGMA application_id").fetchone()
    (number,) = database.execute("PRAGMA user_version").fetchone()
    if application != APPLICATION_ID:
        number = identify_unnumbered(database, path.parent) if application == 0 else None
        if number is None:
            raise UserError(f"{path}: written by another program; nothing was changed", fix=_REBUILD)

    writer = "that version"
    if abs(number) > STATE_CHAIN.latest:
        (writer,) = database.execute("SELECT max(version) FROM writer").fetchone()
    STATE_CHAIN.check(abs(number), str(path), f"install {writer} again or, to downgrade, {_REBUILD}")
    return int(number)


@contextmanager
def plan_conversion(state_dir: Path, configuration: Callable[[], WrittenConfiguration]) -> Iterator[StateConversion]:
    """Yield the state directory as a conversion would leave it. Changes nothing; raises UserError."""
    path = state_dir / METADATA_FILE
    with closing(sqlite3.connect(":memory:")) as database:
        state = StateConversion(state_dir, database, configuration)
        try:
            with _open_read_only(state_dir) as original:
                original.backup(database)
            _run_steps(state, read_format(database, path))
        except sqlite3.Error as error:
            raise describe_unusable(path, error) from None
        except OSError as error:
            raise UserError(f"{error.filename}: {error.strerror}", fix=fix_for_file(error)) from None
        except (ValueError, LookupError, TypeError, AttributeError) as error:  # the text could quote a secret
            raise UserError(
                f"state directory {state_dir}: a record is damaged ({type(error).__name__}); nothing was changed",
                fix=f"restore the directory from a backup, or {_REBUILD}",
            ) from None
        yield state


def _run_steps(state: StateConversion, number: int) -> None:
    if number != STATE_CHAIN.latest:
        journal.load_unfinished(state)
        STATE_CHAIN.convert(state, abs(number))
        header = f"PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {STATE_CHAIN.latest};"
        state.database.executescript(header)


def commit_conversion(state: StateConversion) -> None:
    """Durably apply a plan to its state directory, which the caller has locked. Raises UserError."""
    from target.migrations.vault import convert_vault  # slow to import

    path = state.path / METADATA_FILE
    log.info("state directory %s: converting it to format %d", state.path, STATE_CHAIN.latest)
    convert_vault(state.path)  # its data does not fit into the journal
    try:
        with lending_reserve(state.path):
            path.touch(mode=0o600)
            with closing(sqlite3.connect(path)) as database:
                journal.commit(state, database, write_volume_id)
    except (sqlite3.Error, OSError) as error:
        raise UserError(
            f"state directory {state.path}: its conversion has stopped, and nothing is lost: {error}",
            fix="remove that cause, and start the array again",
        ) from None
    leave_empty_log(path)


@contextmanager
def _open_read_only(state_dir: Path) -> Iterator[sqlite3.Connection]:
    """Open the database, or an empty one if there is none, without creating or changing a file in the directory."""
    path = state_dir / METADATA_FILE
    database = open_read_only(path) if path.is_file() else sqlite3.connect(":memory:")
    with closing(database):
        yield database
