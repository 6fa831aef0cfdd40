"""The LUN and LDEV numbers that an array has given to its volumes, which keep them stable across edits.

Hosts cache what they found at a LUN. A volume therefore keeps its numbers when others are removed, and the numbers of a
removed volume are not given to another until ``MAX_REMOVED_VOLUMES`` more have been removed.
"""

from collections.abc import Collection, Iterable
from itertools import chain, count
from typing import Any, NamedTuple

from target.configuration.volumes import VolumeConfig

MAX_REMOVED_VOLUMES = 128
"""The number of removed volumes that are remembered. It leaves room below LUN 256, the limit of many initiators."""


class LunRecord(NamedTuple):
    """The numbers of one volume. ``file`` is its configured file, which identifies a renamed volume."""

    name: str
    lun: int
    ldev: int
    file: str | None
    is_removed: bool = False


# Not a `type` statement, because it is passed where a class is expected.
LunHistory = tuple[LunRecord, ...]
"""The removed volumes, oldest first, followed by the configured ones."""


def first_free(used: Collection[int], preferred: int, lowest: int) -> int:
    """Return ``preferred`` unless it is ``used``, or else the first unused number from ``lowest``."""
    return next(number for number in chain([preferred], count(lowest)) if number not in used)


def assign_numbers(entries: Any, history: LunHistory) -> Any:
    """Return the ``[[volumes]]`` tables ``entries`` with the ``lun`` and ``ldev`` keys that they omit.

    Without a history, and for malformed entries, the parser's defaults and errors apply.
    """
    if not (history and isinstance(entries, list) and all(isinstance(entry, dict) for entry in entries)):
        return entries

    # A volume is known by its name or, if it was renamed, by its file.
    names = {str(entry.get("name")) for entry in entries}
    by_name = {record.name: record for record in history}
    renamed = {record.file: record for record in history if record.file and record.name not in names}
    known = [by_name.get(str(entry.get("name"))) or renamed.get(str(entry.get("file"))) for entry in entries]

    numbered = [dict(entry) for entry in entries]
    _fill_in("lun", 0, numbered, known, history)
    _fill_in("ldev", 1, numbered, known, history)
    return numbered


def _fill_in(
    key: str, lowest: int, entries: list[dict[str, Any]], records: list[LunRecord | None], history: LunHistory
) -> None:
    """Set ``key``, which is "lun" or "ldev", in the ``[[volumes]]`` tables ``entries`` that lack it.

    ``lowest`` is the first valid number. ``records`` has the earlier numbers of each entry, or None for a new volume.
    """
    used = {entry[key] for entry in entries if isinstance(entry.get(key), int)}

    # Known volumes get their numbers back. Volumes that were removed and are now added again come in the second pass,
    # so that they cannot take the number of a volume that has stayed.
    for is_removed in (False, True):
        for entry, record in zip(entries, records, strict=True):
            if key in entry or record is None or record.is_removed is not is_removed:
                continue
            if (number := getattr(record, key)) not in used:
                entry[key] = number
                used.add(number)

    # New volumes also avoid the numbers of removed ones, which hosts may have cached.
    used |= {getattr(record, key) for record in history}
    for position, entry in enumerate(entries):
        if key not in entry:
            entry[key] = first_free(used, lowest + position, lowest)
            used.add(entry[key])


def update_history(history: LunHistory, volumes: Iterable[VolumeConfig]) -> LunHistory:
    """Return the history after a configuration with ``volumes`` has taken effect."""
    current = [LunRecord(volume.name, volume.lun, volume.ldev, volume.file) for volume in volumes]
    luns = {record.lun for record in current}
    removed = [record._replace(is_removed=True) for record in history if record.lun not in luns]
    return (*removed[-MAX_REMOVED_VOLUMES:], *current)
