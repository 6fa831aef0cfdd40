"""The files of format 1 that a vault without a format number becomes. [IO]

:func:`plan_files` reads and hashes each distinct region once, and compares each volume of each point with the checksum
that its source has sent. The result has the manifests and the trees, but only the places of the data. It can therefore
be written to a directory, or be read instead of one. As after transfers, a point shares its unchanged regions and tree
nodes with the previous one.

A wrong checksum does not show which regions are damaged. All data of that volume then counts as lost in that point,
and the point gets a further volume with that data, whose name ends with ``.unverified``.
"""

import base64
import json
import logging
import struct
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from itertools import groupby
from pathlib import Path

from target.migrations.vault_snapshots import (
    REGION_BYTES,
    Place,
    Record,
    RegionDamaged,
    Snapshots,
    count_regions,
    list_vault_volumes,
    read_catalog,
)

log = logging.getLogger("pairvol.backup")

_PROGRESS_SECONDS = 10.0
_BLOCK_BYTES = 4096
_FAN_OUT = 128
_HEIGHT = 5
_BITMAP_PAGE_BYTES = 512
_REFERENCE = struct.Struct(">QI4x16s")
_HOLE = bytes(_REFERENCE.size)
_DIGEST_BYTES = 16
_ZEROS = bytes(_DIGEST_BYTES)
_LOST = b"\xff" * _DIGEST_BYTES
_EMPTY_LEAF = _ZEROS * _FAN_OUT

type _Digests = dict[int, bytes]
"""The digests of all regions of a volume, joined in *leaves* of ``_FAN_OUT``. A leaf of zeros may be missing."""


class Progress:
    """A log line at intervals, with the amount of data for which ``activity`` is done."""

    def __init__(self, activity: str) -> None:
        self._activity = activity
        self._regions = 0
        self._logged_at = time.monotonic()

    def add_region(self) -> None:
        self._regions += 1
        if time.monotonic() > self._logged_at + _PROGRESS_SECONDS:
            self._logged_at = time.monotonic()
            log.info("%s: %d MiB so far", self._activity, self._regions * REGION_BYTES >> 20)


@dataclass
class PlannedFiles:
    """A vault's directory. The keys are paths in it."""

    metadata: dict[str, bytes] = field(default_factory=dict)
    data: dict[str, list[Place]] = field(default_factory=dict)
    """The regions of each file of data."""
    errors: list[OSError] = field(default_factory=list)
    """The first missing file or I/O error, if any. The data that it concerns is listed as lost."""

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.metadata.values())) + REGION_BYTES * sum(map(len, self.data.values()))

    def list_names(self, directory: str) -> list[str]:
        prefix = f"{directory}/" if directory else ""
        below = (each.removeprefix(prefix) for each in (*self.metadata, *self.data) if each.startswith(prefix))
        return sorted({each.partition("/")[0] for each in below})

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return a part of a metadata file, or one whole region. A missing file is empty. Raises OSError."""
        if path in self.data:
            return self.data[path][offset // REGION_BYTES].read()
        return self.metadata.get(path, b"")[offset : offset + length]

    def add_record(self, path: str, record: Mapping[str, object]) -> None:
        body = json.dumps(record, separators=(",", ":")).encode() + b"\n"
        content = b"pairvol-vault 1 %s\n%s" % (sha256(body).hexdigest().encode(), body)
        self.metadata |= {f"{path}.a": content, f"{path}.b": content}


def list_points(records: Sequence[Record]) -> dict[str, dict[str, list[Record]]]:
    """Return the records of each recovery point, by the name of its backup and then by the name of its manifest."""
    backups: dict[str, dict[str, list[Record]]] = {}
    existing = (each for each in records if each["state"] in ("valid", "invalid"))
    for _, group in groupby(existing, lambda record: record["number"]):
        parts = list(group)
        points = backups.setdefault(parts[0]["scope"], {})
        points[f"{len(points) + 1:010d}-{parts[0]['name'].replace(':', '_')}"] = parts
    return backups


def plan_files(state_dir: Path) -> PlannedFiles:
    """Read the vault in ``state_dir``. Blocks, and raises OSError, sqlite3.Error or ValueError."""
    files = PlannedFiles()
    prefix, records = read_catalog(state_dir)
    volumes = list_vault_volumes(state_dir)
    progress = Progress(f"vault {state_dir}: checking the recovery points of an earlier version")

    for backup, points in list_points(records).items():
        hashers = {}
        for name in volumes.keys() & {each["volume"] for parts in points.values() for each in parts}:
            own = [each for each in records if each["volume"] == name]
            hashers[name] = _Hasher(Snapshots(volumes[name], prefix, own, files.errors), progress)
        _plan_backup(files, backup, points, hashers)
    return files


class _Hasher:
    """The ``digests`` and the ``checksum`` of one snapshot of a vault volume after another."""

    def __init__(self, snapshots: Snapshots, progress: Progress) -> None:
        self.snapshots = snapshots
        self.digests: _Digests = {}
        self.checksum = 0
        self._number: int | None = None
        self._progress = progress

    def advance(self, number: int) -> None:
        self.digests = dict(self.digests)
        changes = self.snapshots.list_changes(self._number, number)
        for index, regions in groupby(changes, lambda region: region // _FAN_OUT):
            leaf = _split(self.digests.get(index, _EMPTY_LEAF))
            for region in regions:
                digest = self._hash(number, region)
                self.checksum ^= _weigh(region, leaf[region % _FAN_OUT]) ^ _weigh(region, digest)
                leaf[region % _FAN_OUT] = digest
            self.digests[index] = b"".join(leaf)
        self._number = number

    def _hash(self, number: int, region: int) -> bytes:
        self._progress.add_region()
        try:
            blocks = _split(self.snapshots.read(number, region), _BLOCK_BYTES)
        except RegionDamaged:
            return _LOST

        used = {index: block for index, block in enumerate(blocks) if block != bytes(_BLOCK_BYTES)}
        mask = sum(1 << index for index in used)
        return sha256(b"".join([mask.to_bytes(2), *used.values()])).digest()[:_DIGEST_BYTES] if used else _ZEROS


def _weigh(region: int, digest: bytes) -> int:
    """Return a region's part of the checksum of a volume, which is the XOR of all parts."""
    return 0 if digest == _ZEROS else int.from_bytes(sha256(region.to_bytes(8) + digest).digest()[:_DIGEST_BYTES])


def _split(joined: bytes, length: int = _DIGEST_BYTES) -> list[bytes]:
    return [joined[at : at + length] for at in range(0, len(joined), length)]


@dataclass(frozen=True)
class _Volume:
    """One volume of a manifest. ``locate`` returns the place of a region that has data."""

    name: str
    record: Record
    digests: _Digests
    locate: Callable[[int], Place] | None = None


def _read_volumes(record: Record, hasher: _Hasher | None) -> Iterator[_Volume]:
    """Yield the volume of the snapshot ``record``, and its unverified data if that has a wrong checksum."""
    name = record["point"]["volume"]
    if hasher is None or not hasher.snapshots.is_readable(record["number"]):
        full_leaves, rest = divmod(count_regions(record["size_bytes"]), _FAN_OUT)
        last_leaf = (_LOST * rest).ljust(len(_EMPTY_LEAF), b"\0")
        yield _Volume(name, record, dict.fromkeys(range(full_leaves), _LOST * _FAN_OUT) | {full_leaves: last_leaf})
        return

    hasher.advance(record["number"])
    locate = partial(hasher.snapshots.locate, record["number"])
    if hasher.checksum == int(record["point"]["checksum"], 16) or any(True for _ in _list_lost(hasher.digests)):
        yield _Volume(name, record, hasher.digests, locate)
        return

    lost = {
        index: b"".join(_ZEROS if each == _ZEROS else _LOST for each in _split(leaf))
        for index, leaf in hasher.digests.items()
    }
    lost[0] = _LOST + lost.get(0, _EMPTY_LEAF)[_DIGEST_BYTES:]  # the damage may have left only zeros
    yield _Volume(name, record, lost)
    yield _Volume(f"{name[:52]}.unverified", record, hasher.digests, locate)


def _list_lost(digests: _Digests) -> Iterator[int]:
    for index, leaf in digests.items():
        if _LOST in leaf:
            yield from (index * _FAN_OUT + at for at, digest in enumerate(_split(leaf)) if digest == _LOST)


@dataclass
class _Pack:
    number: int
    regions: list[Place] = field(default_factory=list)
    nodes: list[bytes] = field(default_factory=list)

    def add_region(self, place: Place, digest: bytes) -> bytes:
        self.regions.append(place)
        return _REFERENCE.pack(self.number, len(self.regions) - 1, digest)

    def add_node(self, node: bytes) -> bytes:
        self.nodes.append(node)
        return _REFERENCE.pack(self.number, len(self.nodes) - 1, sha256(node).digest()[:_DIGEST_BYTES])


class _Tree:
    """The region tree of one volume, in the latest manifest that has the volume."""

    def __init__(self) -> None:
        self.root = _HOLE
        self._digests: _Digests = {}
        self._nodes: dict[tuple[int, int], bytes] = {}  # by height and index

    def update(self, volume: _Volume, pack: _Pack) -> None:
        """Make the tree that of ``volume``, and add the changed regions and nodes to ``pack``."""
        changed: dict[int, bytes] = {}  # the new references to the nodes of one height, by index
        for index in sorted(self._digests.keys() | volume.digests.keys()):
            old = self._digests.get(index, _EMPTY_LEAF)
            new = volume.digests.get(index, _EMPTY_LEAF)
            if old != new:
                pairs = enumerate(zip(_split(old), _split(new), strict=True), index * _FAN_OUT)
                regions = {at: _refer(volume, at, digest, pack) for at, (before, digest) in pairs if digest != before}
                changed[index] = self._change_node(1, index, regions, pack)
        self._digests = volume.digests

        for height in range(2, _HEIGHT + 1):
            changed = {
                index: self._change_node(height, index, dict(children), pack)
                for index, children in groupby(changed.items(), lambda child: child[0] // _FAN_OUT)
            }
        self.root = changed.get(0, self.root)

    def _change_node(self, height: int, index: int, children: Mapping[int, bytes], pack: _Pack) -> bytes:
        references = _split(self._nodes.get((height, index), _HOLE * _FAN_OUT), _REFERENCE.size)
        for child, reference in children.items():
            references[child % _FAN_OUT] = reference
        node = self._nodes[height, index] = b"".join(references)
        return _HOLE if node == _HOLE * _FAN_OUT else pack.add_node(node)


def _refer(volume: _Volume, region: int, digest: bytes, pack: _Pack) -> bytes:
    if digest in (_ZEROS, _LOST):
        return _REFERENCE.pack(0, 0, digest)
    assert volume.locate is not None
    return pack.add_region(volume.locate(region), digest)


def _plan_backup(
    files: PlannedFiles, backup: str, points: Mapping[str, Sequence[Record]], hashers: Mapping[str, _Hasher]
) -> None:
    trees: dict[str, _Tree] = {}
    damage = {}
    for number, (file_name, parts) in enumerate(points.items(), 1):
        volumes = [volume for each in parts for volume in _read_volumes(each, hashers.get(each["volume"]))]
        pack = _Pack(number)
        for volume in volumes:
            trees.setdefault(volume.name, _Tree()).update(volume, pack)

        pack_path = f"{backup}/packs/{number:010d}"
        if pack.regions:
            files.data[f"{pack_path}.data"] = pack.regions
        if pack.nodes:
            files.metadata |= dict.fromkeys((f"{pack_path}.map-a", f"{pack_path}.map-b"), b"".join(pack.nodes))
        roots = {each.name: _encode(trees[each.name].root) for each in volumes}
        files.add_record(f"{backup}/points/{file_name}", _describe_manifest(parts, volumes) | {"roots": roots})
        if lost := {each.name: bitmap for each in volumes if (bitmap := _encode_lost(each.digests))}:
            damage[file_name] = lost

    files.add_record(f"{backup}/policy", _describe_policy(list(points.values())))
    if damage:
        files.add_record(f"{backup}/damage", {"lost": damage})


def _describe_manifest(parts: Sequence[Record], volumes: Sequence[_Volume]) -> dict[str, object]:
    backup = parts[0]["scope"]
    origin = parts[0]["point"]
    group = None if [each["point"]["volume"] for each in parts] == [backup] else backup
    shapes = [
        {"name": each.name, "size_bytes": each.record["size_bytes"], "block": each.record["point"]["block"]}
        for each in volumes
    ]
    request = {
        "name": backup,
        "site": origin["site"],
        "every_seconds": origin["every_seconds"],
        "volumes": [each | {"group": group} for each in shapes],
        "tracked": {},
    }
    if len(parts) < origin["volume_count"]:  # no record has the name of that volume
        request["provenance"] = {"lacks": ["a volume that was removed at the vault"]}
    return {key: origin[key] for key in ("id", "started_at", "sent_bytes")} | {"request": request}


def _describe_policy(points: Sequence[Sequence[Record]]) -> dict[str, object]:
    """Return the policy of a backup. An exported point did not expire, so it gets a hold."""
    newest = points[-1][0]["point"]
    return {
        "began_at": points[0][0]["point"]["started_at"],
        "held": [parts[0]["name"] for parts in points if any(each["export"] for each in parts)],
        "retired_after": "" if newest["every_seconds"] else newest["id"],
    }


def _encode_lost(digests: _Digests) -> str:
    """Return the compressed bitmap of the lost regions, or "" if there are none."""
    pages: dict[int, int] = {}
    for region in _list_lost(digests):
        page, bit = divmod(region, 8 * _BITMAP_PAGE_BYTES)
        pages[page] = pages.get(page, 0) | 1 << bit
    if not pages:
        return ""

    indexes = range(max(pages) + 1)
    tagged = (
        b"\2" + pages[each].to_bytes(_BITMAP_PAGE_BYTES, "little") if each in pages else b"\0" for each in indexes
    )
    return _encode(zlib.compress(b"".join(tagged)))


def _encode(data: bytes) -> str:
    return base64.b64encode(data).decode()
