"""A state directory while its migrations run: a copy of its database, and the changes planned for its files. [IO]"""

import json
import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from storage_model.errors import UserError

type JsonObject = dict[str, Any]
USE_LAST_CONFIGURATION = "start the array once with the volumes and pairs that it last had"


@dataclass(frozen=True, slots=True)
class WrittenVolume:
    """A volume of the configuration file or of ``--volume``."""

    name: str
    file: str
    """The file as the user has spelled it, or ""."""
    path: Path | None
    """The file that this release would open."""
    pair: str
    """The name of its pair, or ""."""
    pair_parameters: JsonObject
    """Of its pair: volume_name, block_length, physical, provisioning, quorum, group, peer_serial and active_active."""


@dataclass(frozen=True, slots=True)
class WrittenConfiguration:
    """The facts that the oldest formats left to the configuration. ``iqn`` and ``serial`` are "" unless given."""

    iqn: str
    serial: str
    volumes: tuple[WrittenVolume, ...]
    is_given: bool
    """True if the array starts with ``--config`` or ``--volume``."""


class FileChange(NamedTuple):
    """A change of the file ``name``, which has at most one further field. Without any, the file is removed."""

    name: str
    data: bytes | None = None
    volume_id: str | None = None


class StateConversion:
    """The state directory ``path`` as the steps so far have left it. Nothing on the disk changes.

    ``database`` is in memory. A file's name is relative to ``path``, or absolute. Methods block, and raise OSError.
    """

    def __init__(
        self, path: Path, database: sqlite3.Connection, read_configuration: Callable[[], WrittenConfiguration]
    ) -> None:
        self.path = path
        self.database = database
        self.changes: list[FileChange] = []
        self._read_configuration = read_configuration
        self._contents: dict[str, bytes | None] = {}
        """The new data of each changed name, or None if it is gone."""

    @cached_property
    def configuration(self) -> WrittenConfiguration:
        """The hand-written configuration. Raises UserError."""
        return self._read_configuration()

    def read(self, name: str) -> bytes | None:
        """Return the data of a file, or None if it does not exist."""
        try:
            return self._contents[name] if name in self._contents else (self.path / name).read_bytes()
        except FileNotFoundError, NotADirectoryError:
            return None

    def list(self, directory: str) -> list[str]:
        """Return the sorted names of the entries of ``directory``, without the directory. A missing one is empty."""
        entries = set()
        with suppress(FileNotFoundError, NotADirectoryError):
            entries.update(os.listdir(self.path / directory))
        changed = {os.path.basename(name): name for name in self._contents if os.path.dirname(name) == directory}
        removed = {entry for entry, name in changed.items() if self._contents[name] is None}
        return sorted((entries | changed.keys()) - removed)

    def write(self, name: str, data: bytes) -> None:
        self.apply(FileChange(name, data))

    def delete(self, name: str) -> None:
        """Remove a file, or a directory whose entries have been removed."""
        self.apply(FileChange(name))

    def read_volume_id(self, name: str) -> str:
        """Return the ID that a volume's file has on the disk, or ""."""
        try:
            return os.getxattr(self.path / name, "user.pairvol.identity").decode()
        except OSError:  # the ID is beside a file that cannot have the attribute
            return (self.read(f"{os.path.realpath(self.path / name)}.identity") or b"").decode().strip()

    def set_volume_id(self, name: str, volume_id: str) -> None:
        self.apply(FileChange(name, volume_id=volume_id))

    def apply(self, change: FileChange) -> None:
        self.changes.append(change)
        if change.volume_id is None:
            self._contents[change.name] = change.data

    def refuse(self, problem: str, fix: str) -> UserError:
        """Return the error with which a step ends the conversion."""
        return UserError(f"state directory {self.path}: cannot be converted: {problem}; nothing was changed", fix=fix)

    def has_table(self, table: str) -> bool:
        """Return False for a table that is newer than the database. The array creates those after the conversion."""
        return self.database.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (table,)).fetchone() is not None

    def convert_column(self, table: str, column: str, convert: Callable[[Any], object]) -> None:
        """Replace each JSON value in a column, if the table exists, with the result of ``convert``."""
        if not self.has_table(table):
            return
        query = f"SELECT rowid, {column} FROM {table} WHERE {column} IS NOT NULL"  # noqa: S608 - constants of a step
        update = f"UPDATE {table} SET {column} = ? WHERE rowid = ?"  # noqa: S608 - constants of a step
        for row, text in self.database.execute(query).fetchall():
            self.database.execute(update, (encode(convert(json.loads(text))), row))


def encode(value: object) -> str:
    """Return ``value`` as the JSON of a record."""
    return json.dumps(value, separators=(",", ":"))


def rename_keys(record: JsonObject, **new_names: str | None) -> JsonObject:
    """Return ``record`` with the given keys renamed, and without those whose new name is None."""
    return {name: value for key, value in record.items() if (name := new_names.get(key, key)) is not None}
