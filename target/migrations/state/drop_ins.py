"""A reader of the *drop-ins*: the TOML files in ``config.d`` that had the settings in formats 2 and 4. [IO]

The array merged them over its hand-written configuration. Keys that end in ``_file`` name secrets, relative to the
state directory. Users could add files of their own. Since format 7, each setting belongs either to the commands or to
the hand-written configuration, which no migration edits, so some drop-ins are refused.
"""

import os
import tomllib
from collections.abc import Collection
from dataclasses import dataclass

from storage_model.errors import UserError
from target.migrations.state.conversion import JsonObject, StateConversion

DIRECTORY = "config.d"
MOVE_TO_FILE = "move its settings to the file of pairvol serve --config, with absolute paths, and delete it"


@dataclass(frozen=True)
class DropIn:
    """The file ``config.d/NAME.toml`` of ``state``, and its parsed ``document``."""

    state: StateConversion
    name: str
    document: JsonObject

    @property
    def file(self) -> str:
        return f"{DIRECTORY}/{self.name}.toml"

    def refuse(self, problem: str, fix: str = MOVE_TO_FILE) -> UserError:
        return UserError(f"{self.state.path / self.file}: {problem}; nothing was changed", fix=fix)

    def check_keys(self, table: JsonObject, known: Collection[str]) -> None:
        """Raise UserError if ``table``, a part of the document, has a key that was added by hand."""
        for key in sorted(table.keys() - set(known)):
            raise self.refuse(
                f"no command has set {key}, and this release reads no drop-ins",
                "remove that key; to keep its effect, set it in the file of pairvol serve --config, or with a command"
                " after the upgrade",
            )

    def read_secret(self, table: JsonObject, key: str) -> str:
        """Return the text of the file that ``key`` of ``table`` names. Raises UserError if it is missing."""
        if (data := self.state.read(table[key])) is None:
            raise self.refuse(f"{key} = {table[key]!r} does not exist", "restore that file from a backup")
        return data.decode()

    def delete(self) -> None:
        self.state.delete(self.file)


def read_drop_ins(state: StateConversion) -> dict[str, DropIn]:
    """Return the drop-ins by name. Raises UserError."""
    drop_ins = {}
    for name in (each.removesuffix(".toml") for each in state.list(DIRECTORY) if each.endswith(".toml")):
        drop_ins[name] = drop_in = DropIn(state, name, {})
        try:
            drop_in.document.update(tomllib.loads((state.read(drop_in.file) or b"").decode()))
        except ValueError as error:
            raise drop_in.refuse(str(error), "correct the file, or restore it from a backup") from None
    return drop_ins


def delete_secrets(state: StateConversion, table: JsonObject) -> None:
    """Delete the files that ``table`` names in the directory of secrets. Any other file is the user's."""
    for key, file in table.items():
        if key.endswith("_file") and os.path.dirname(file) == "secrets":
            state.delete(file)
