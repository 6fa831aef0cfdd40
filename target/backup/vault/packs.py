"""The packs of one backup: files of regions and of tree nodes, which references address and verify. [C]

A slot of a pack is written once and is never reused. It changes only if it is repaired to its original content, or
freed. A reference therefore either returns its data, or is detectably lost.
"""

import re
import struct
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from itertools import groupby
from typing import NamedTuple

from storage_model.pair.digests import DIGEST_BYTES, UNREADABLE, ZEROS, compute_digests
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import Buffer
from target.backup.model.records import REFERENCE_BYTES
from target.backup.vault.files import COPIES, Place, VaultFiles
from target.runtime.background_tasks import gather_all
from target.snapshots.side_file import list_runs

NODE_BYTES = 4096
MAX_CACHED_NODES = 4096
"""The nodes (16 MiB) that all backups of a vault keep in memory."""

type Reference = bytes
"""A packed ``Slot``."""
HOLE: Reference = bytes(REFERENCE_BYTES)
"""The reference to zeros."""
LOST: Reference = b"\xff" * REFERENCE_BYTES
"""The reference to data below an unreadable node. Its digest is ``UNREADABLE``."""
MISSING: Reference = bytes(REFERENCE_BYTES - DIGEST_BYTES) + UNREADABLE
"""The reference to a region that the source could not read. No pack has its number, 0."""
type NodeCache = OrderedDict[tuple[str, Reference], bytes]
"""The most recently used nodes, by the name of their backup and their reference."""

_LAYOUT = struct.Struct(">QI4x16s")
_DATA = "data"
_MAPS = tuple(f"map-{each}" for each in COPIES)
_FILE_NAME = re.compile(r"([0-9]{10})\.(data|map-[ab])")


class Slot(NamedTuple):
    """The place and the digest of one region or node. The numbers of packs start with 1."""

    pack: int
    position: int
    digest: bytes

    @classmethod
    def of(cls, reference: Reference) -> Slot:
        return cls(*_LAYOUT.unpack(reference))

    def to_reference(self) -> Reference:
        return _LAYOUT.pack(*self)


@dataclass(slots=True)
class OpenPack:
    """The pack that a transfer is filling. Its ``nodes`` are in memory until it is closed."""

    number: int
    region_count: int = 0
    nodes: list[bytes] = field(default_factory=list)

    def add_node(self, node: bytes) -> Reference:
        self.nodes.append(node)
        return Slot(self.number, len(self.nodes) - 1, _hash_node(node)).to_reference()


def hash_regions(regions: Iterable[Buffer]) -> list[bytes]:
    return [compute_digests([(0, each)], REGION_BYTES).get(0, ZEROS) for each in regions]


def _hash_node(node: bytes) -> bytes:
    return sha256(node).digest()[:DIGEST_BYTES]


class Packs:
    """The packs of the backup ``name``. The methods raise VolumeError, but never because of damage."""

    def __init__(self, files: VaultFiles, name: str, cache: NodeCache) -> None:
        self._files = files
        self._name = name
        self._cache = cache
        self.directory = f"{name}/packs"

    def _path(self, number: int, suffix: str) -> str:
        return f"{self.directory}/{number:010d}.{suffix}"

    def _locate(self, reference: Reference, suffix: str) -> Place:
        slot = Slot.of(reference)
        length = REGION_BYTES if suffix == _DATA else NODE_BYTES
        return self._path(slot.pack, suffix), slot.position * length, length

    # Reading

    async def read_regions(self, references: Sequence[Reference], *, is_uncached: bool = False) -> list[bytes | None]:
        """Return the data of each region, or None if it does not match its digest."""
        stored = [each for each in references if each != HOLE]
        found = await self._files.read([self._locate(each, _DATA) for each in stored], is_uncached=is_uncached)
        digests = await self._files.compute(partial(hash_regions, found)) if found else []
        intact = {
            reference: data
            for reference, data, digest in zip(stored, found, digests, strict=True)
            if len(data) == REGION_BYTES and digest == Slot.of(reference).digest
        }
        intact[HOLE] = bytes(REGION_BYTES)
        return [intact.get(each) for each in references]

    async def read_node(self, reference: Reference) -> bytes | None:
        """Return a node, or None if both of its copies are damaged."""
        if (node := self._cache.pop((self._name, reference), None)) is None:
            node = await self._read_copy(reference, _MAPS[0]) or await self._read_copy(reference, _MAPS[1])
        if node is not None:
            self._cache[self._name, reference] = node
            if len(self._cache) > MAX_CACHED_NODES:
                self._cache.popitem(last=False)
        return node

    async def _read_copy(self, reference: Reference, suffix: str, *, is_uncached: bool = False) -> bytes | None:
        (node,) = await self._files.read([self._locate(reference, suffix)], is_uncached=is_uncached)
        return node if len(node) == NODE_BYTES and _hash_node(node) == Slot.of(reference).digest else None

    async def has_both_copies(self, node: Reference) -> bool:
        return all([await self._read_copy(node, each, is_uncached=True) for each in _MAPS])

    # Writing

    async def append(self, pack: OpenPack, regions: Sequence[tuple[Buffer, bytes]]) -> list[Reference]:
        """Write ``regions``, each with its digest, and return their references."""
        positions = range(pack.region_count, pack.region_count + len(regions))
        pack.region_count = positions.stop
        slots = list(zip(positions, regions, strict=True))
        if slots:
            pieces = [(position * REGION_BYTES, data) for position, (data, _) in slots]
            await self._files.write(self._path(pack.number, _DATA), pieces)
        return [Slot(pack.number, position, digest).to_reference() for position, (_, digest) in slots]

    async def close(self, pack: OpenPack) -> None:
        """Write the nodes of ``pack``, and make all of it durable."""
        paths = [self._path(pack.number, each) for each in _MAPS if pack.nodes]
        nodes = b"".join(pack.nodes)
        await gather_all(self._files.write(each, [(0, nodes)]) for each in paths)
        if pack.region_count:
            paths.append(self._path(pack.number, _DATA))
        await self._sync(paths)

    async def _sync(self, paths: Sequence[str]) -> None:
        if paths:
            await gather_all(map(self._files.sync, [*paths, self.directory]))

    async def repair(self, contents: Sequence[tuple[Reference, Buffer]]) -> None:
        """Durably write regions or nodes to their slots again. Missing files are created."""
        pieces: dict[str, list[tuple[int, Buffer]]] = {}
        for reference, data in contents:
            for suffix in (_DATA,) if len(data) == REGION_BYTES else _MAPS:
                path, offset, _ = self._locate(reference, suffix)
                pieces.setdefault(path, []).append((offset, data))
        for path, each in pieces.items():
            await self._files.write(path, each)
        await self._sync(list(pieces))

    # Deletion

    async def free_regions(self, references: Iterable[Reference]) -> None:
        await self._free(references, (_DATA,), REGION_BYTES)

    async def free_nodes(self, references: Iterable[Reference]) -> None:
        """Free nodes in the order in which they were written, so that a crash leaves none without its parent."""
        await self._free(references, _MAPS, NODE_BYTES)

    async def _free(self, references: Iterable[Reference], suffixes: Sequence[str], length: int) -> None:
        for number, slots in groupby(map(Slot.of, sorted(set(references))), lambda slot: slot.pack):
            runs = list_runs(sorted({each.position for each in slots}))
            ranges = [(run.start * length, len(run) * length) for run in runs]
            for suffix in suffixes:
                await self._files.free(self._path(number, suffix), ranges)

    async def list_numbers(self) -> set[int]:
        matches = map(_FILE_NAME.fullmatch, await self._files.list_names(self.directory))
        return {int(each[1]) for each in matches if each}

    async def remove(self, numbers: Sequence[int]) -> None:
        """Durably remove whole packs."""
        if numbers:
            await self._files.remove([self._path(number, each) for number in numbers for each in (_DATA, *_MAPS)])
            await self._files.sync(self.directory)
