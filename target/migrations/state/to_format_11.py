"""The migration of a state directory from format 10, of release 0.7.0, to format 11. [IO]

A pair's epoch gets its write cache setting once both arrays have agreed on it, because they compare their epochs.
"""

import json

from target.migrations.state.conversion import StateConversion, encode

_MARKS_FILE = "secrets/backups.json"


def convert(state: StateConversion) -> None:
    """Delete the unused ``former_wwid``, which remains in each backup mark that has not changed since 0.3.0."""
    data = state.read(_MARKS_FILE)
    if data is None or b'"former_wwid"' not in data:
        return

    try:
        document = json.loads(data)
        for mark in document["marks"].values():
            for store in mark.get("intact", {}).values():
                store.pop("former_wwid", None)
    except ValueError, KeyError, TypeError, AttributeError:
        return  # the array reports a damaged file, and starts without its marks
    state.write(_MARKS_FILE, encode(document).encode())
