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
    names = {str(entry.get("name")) for entry in entries}
    by_name = {record.name: record for record in history}
    renamed = {record.file: record for record in history if record.file and record.name not in names}
    known = [by_name.get(str(entry.get("name"))) or renamed.get(str(entry.get("file"))) for entry in entries]
    numbered = [dict(entry) for entry in entries]
    for key, lowest in (("lun", 0), ("ldev", 1)):
        used = {entry[key] for entry in numbered if isinstance(entry.get(key), int)}
        for is_removed in (False, True):  # a volume that returns must not displace one that has stayed
            for entry, record in zip(numbered, known, strict=True):
                if record and record.is_removed is is_removed and key not in entry and getattr(record, key) not in used:
                    entry[key] = getattr(record, key)
                    used.add(entry[key])
        used |= {getattr(record, key) for record in history}
        for position, entry in enumerate(numbered):
            if key not in entry:
                entry[key] = first_free(used, lowest + position, lowest)
                used.add(entry[key])
    return numbered


def update_history(history: LunHistory, volumes: Iterable[VolumeConfig]) -> LunHistory:
    """Return the history after a configuration with ``volumes`` has taken effect."""
    current = [LunRecord(volume.name, volume.lun, volume.ldev, volume.file) for volume in volumes]
    luns = {record.lun for record in current}
    removed = [record._replace(is_removed=True) for record in history if record.lun not in luns]
    return (*removed[-MAX_REMOVED_VOLUMES:], *current)
