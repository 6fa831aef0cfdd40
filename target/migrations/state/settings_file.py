"""The move of the drop-ins that no site record can hold to ``settings.toml``, the directory's own file. [IO]

These are the drop-ins that a user has written, and the volumes with an option that commands no longer have.
"""

from collections.abc import Sequence

import tomli_w

from target.migrations.state.conversion import JsonObject, StateConversion
from target.migrations.state.drop_in_volumes import FILE_ONLY_KEYS, PREFIX
from target.migrations.state.drop_ins import DropIn

_GENERATED = "site", "link", "portals", "witness", "admin", "hosts", "no-hosts"
_KEYS_OF_COMMANDS = "overlay", "pending"


def belongs_in_file(drop_in: DropIn) -> bool:
    """Return True if the drop-in only adds settings, and no site record can have them."""
    volumes = drop_in.document.get("volumes", [])
    is_self_contained = not any(volume.get(key) for volume in volumes for key in _KEYS_OF_COMMANDS)
    if not is_self_contained or drop_in.document.keys() & {"pairs", "remote_copy"}:
        return False
    if drop_in.name.startswith(PREFIX):
        return any(volume.get(key) for volume in volumes for key in FILE_ONLY_KEYS)
    return drop_in.name not in _GENERATED


def write_settings_file(state: StateConversion, drop_ins: Sequence[DropIn]) -> None:
    """Merge ``drop_ins``, which are sorted by name. Raises UserError if the array has another hand-written source."""
    if state.configuration.is_given or state.read("settings.toml") is not None:
        raise drop_ins[0].refuse("only the hand-written configuration can now have these settings")

    document: JsonObject = {}
    for drop_in in drop_ins:
        for section, value in drop_in.document.items():
            if isinstance(value, list):
                document.setdefault(section, []).extend(value)
            else:
                document.setdefault(section, {}).update(value)

    for volume in document.get("volumes", ()):
        volume.pop("needs_backup", None)  # only the reminder of a command
    state.write("settings.toml", tomli_w.dumps(document).encode())
