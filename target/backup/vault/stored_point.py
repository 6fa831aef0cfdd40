"""A manifest in a vault's directory, with its known damage. [C]"""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from target.backup.model.damage import with_damage
from target.backup.model.protocol import RecoveryPoint
from target.backup.model.records import Manifest
from target.backup.vault.packs import HOLE
from target.snapshots.side_file import count_regions

_CHECKPOINT = "partial"
_FILE_NAME = re.compile(rf"([0-9]{{10}})-(?:{_CHECKPOINT}|([0-9-]{{10}}T[0-9_]{{8}}(?:\.[0-9]{{1,6}})?))")
_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"


class StoredPoint:
    """The recovery point ``label`` of the backup ``name`` or, without a label, a checkpoint of a transfer."""

    def __init__(self, name: str, number: int, label: str) -> None:
        self._name = name
        self.number = number
        self.label = label
        self.is_checkpoint = not label
        self.file_name = f"{number:010d}-{label.replace(':', '_') or _CHECKPOINT}"  # some file systems reject colons
        self.manifest: Manifest | None = None
        """None while both of its copies are unreadable."""
        self.roots: Mapping[str, bytes] = {}
        self.regions: Mapping[str, range] = {}
        """All regions of each volume."""
        self.is_being_deleted = False
        self._lost: dict[str, DirtyBitmap] = {}
        self._reason = ""
        self._description: RecoveryPoint | None = None

    def set_manifest(self, manifest: Manifest) -> None:
        self.manifest = manifest
        self.roots = manifest.roots
        self.regions = {each.name: range(count_regions(each.size_bytes)) for each in manifest.request.volumes}
        self._description = None

    def set_unreadable(self, reason: str) -> None:
        self._reason = reason
        self._description = None

    @property
    def id(self) -> str:
        return self.manifest.id if self.manifest else f"{self.number:x}"

    @property
    def is_damaged(self) -> bool:
        return any(self._lost.values())

    def get_lost(self, volume: str) -> DirtyBitmap:
        """Return the regions of ``volume`` that are known to be lost. The caller must not change them."""
        return self._lost.get(volume) or DirtyBitmap(len(self.regions[volume]) * REGION_BYTES)

    def mark(self, volume: str, regions: range, *, is_lost: bool) -> bool:
        """Note that ``regions`` are lost or intact. Return True if that is new."""
        self._lost[volume] = lost = self.get_lost(volume)
        before = len(lost)
        regions = range(regions.start, min(regions.stop, lost.region_count))
        if is_lost:
            lost.set_range(regions)
        else:
            lost.clear_range(regions)
        self._description = None
        return len(lost) != before

    def encode_damage(self) -> dict[str, bytes]:
        return {volume: lost.compress() for volume, lost in self._lost.items() if lost}

    def decode_damage(self, encoded: Mapping[str, bytes]) -> None:
        for volume in encoded.keys() & self.regions.keys():
            with suppress(ValueError):  # the next scrub finds the damage again
                self._lost[volume] = DirtyBitmap.decompress(encoded[volume], len(self.regions[volume]) * REGION_BYTES)
        self._description = None

    def describe(self) -> RecoveryPoint:
        self._description = self._description or self._make_description()
        return self._description

    def _make_description(self) -> RecoveryPoint:
        """Build the ``RecoveryPoint`` with its known damage. That of an unreadable manifest has no volumes."""
        if (manifest := self.manifest) is None:
            problem = f"its manifest {self.file_name} is unreadable: {self._reason}"
            return RecoveryPoint(self._name, self.label, self.id, "unknown", _parse_time(self.label), 0, (), problem)

        request = manifest.request
        point = RecoveryPoint(
            name=self._name,
            point=self.label,
            id=manifest.id,
            site=request.site,
            created_at=manifest.started_at,
            sent_bytes=manifest.sent_bytes,
            volumes=request.volumes,
            problem="",
            provenance=request.provenance,
            every_seconds=request.every_seconds,
            contents={name: "" if root == HOLE else root.hex() for name, root in manifest.roots.items()},
        )

        point = with_damage(point, self._lost)
        lost_regions = sum(map(len, self._lost.values()))
        if lost_regions and lost_regions == manifest.missing_regions:  # the vault itself has lost nothing
            return replace(point, problem=f"{point.problem}, which {request.site} could not read", is_as_sent=True)
        return point


def parse_file_name(name: str, file_name: str) -> StoredPoint | None:
    """Return the point of a manifest of the backup ``name``, without its content. None if the file is no manifest."""
    match = _FILE_NAME.fullmatch(file_name)
    return match and StoredPoint(name, int(match[1]), (match[2] or "").replace("_", ":"))


def choose_label(unix_time: float, taken: Collection[str]) -> str:
    label = datetime.fromtimestamp(unix_time, UTC).strftime(_TIME_FORMAT)
    if label not in taken:
        return label

    numbered = (f"{label}.{number}" for number in count(2))
    return next(each for each in numbered if each not in taken)


def _parse_time(label: str) -> float:
    try:
        return datetime.strptime(label.partition(".")[0], _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0
