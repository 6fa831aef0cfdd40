"""Copy-on-write over an immutable base, by regions, as in a qcow2 image with a backing file. [C]

A *map* has one sector that identifies its owner, and then one byte per region of the base, which is ``_PRESENT`` if the
writable store has the region. The first write to a region copies the rest of the region from the base, flushes, and
then marks the region. A mark therefore never reaches the disk before its data. The store may have anything in a region
without a mark, such as the remains of a failed write.
"""

from abc import ABC, abstractmethod
from asyncio import Event, Lock
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import Buffer, Extent, Volume
from target.snapshots.side_file import SECTOR_BYTES, SideFileDamaged, count_regions

_PRESENT = 0xA5


def measure_map(base_bytes: int) -> int:
    """Return the size in bytes of the map for a base of ``base_bytes``. It is a whole number of regions."""
    return count_regions(SECTOR_BYTES + count_regions(base_bytes)) * REGION_BYTES


class CopyOnWrite(ABC):
    """The first ``base_bytes`` of a base, with the changes in a store. Any data beyond them is in the store.

    The data of the store begins at the byte offset ``data_at``. Call :meth:`format` or :meth:`load` first. The
    coroutines raise ``VolumeError``.
    """

    def __init__(self, identity: bytes, base_bytes: int, data_at: int = 0) -> None:
        self._header = identity.ljust(SECTOR_BYTES, b"\0")
        self._base_bytes = base_bytes
        self._data_at = data_at
        self._marks = bytearray(measure_map(base_bytes) - SECTOR_BYTES)
        self._copies: dict[int, Event] = {}  # the regions whose first write is in flight
        self._mark_lock = Lock()
        self.used_bytes = 0
        """The size of the regions that the store has. Unmapped blocks in them take no space."""

    @property
    @abstractmethod
    def _store(self) -> Volume: ...

    @property
    @abstractmethod
    def _map(self) -> Volume:
        """The file that begins with the map."""

    @abstractmethod
    async def _read_base(self, offset_bytes: int, length_bytes: int) -> Buffer: ...

    @abstractmethod
    async def _get_base_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]: ...

    @abstractmethod
    async def _admit(self, copied_bytes: int) -> None:
        """Raise ``SpaceExhausted`` unless the store may get the regions in ``_copies``, and this much of the base."""

    async def format(self) -> None:
        await self._map.write(0, self._header, fua=True)

    async def load(self) -> None:
        """Read and check the marks."""
        stored = bytes(await self._map.read(0, measure_map(self._base_bytes)))
        self._marks[:] = stored[SECTOR_BYTES:]
        if not stored.startswith(self._header) or self._marks.translate(None, bytes([0, _PRESENT])):
            raise SideFileDamaged("its header or its map is damaged")
        self.used_bytes = self._marks.count(_PRESENT) * REGION_BYTES

    def _find_regions(self, offset_bytes: int, length_bytes: int) -> range:
        """Return the regions of the base that a range touches."""
        end = min(offset_bytes + length_bytes, self._base_bytes)
        return range(offset_bytes // REGION_BYTES, count_regions(end)) if offset_bytes < end else range(0)

    def has(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if a range can be read and written in the store, without the base or the map."""
        regions = self._find_regions(offset_bytes, length_bytes)
        is_marked = self._marks.find(0, regions.start, regions.stop) < 0
        return is_marked and not (self._copies and any(region in self._copies for region in regions))

    def _list_runs(self, offset_bytes: int, length_bytes: int) -> Iterator[tuple[bool, int, int]]:
        """Split a range. Yield whether the store has a part, and the offset and the length of that part in bytes."""
        end = offset_bytes + length_bytes
        while regions := self._find_regions(offset_bytes, end - offset_bytes):
            mark = self._marks[regions.start]
            other = self._marks.find(mark ^ _PRESENT, regions.start, regions.stop)
            stop = min(end, self._base_bytes) if other < 0 else other * REGION_BYTES
            yield bool(mark), offset_bytes, stop - offset_bytes
            offset_bytes = stop
        if offset_bytes < end:
            yield True, offset_bytes, end - offset_bytes

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        parts = []
        for is_present, offset, length in self._list_runs(offset_bytes, length_bytes):
            if is_present:
                parts.append(await self._store.read(self._data_at + offset, length))
            else:
                parts.append(await self._read_base(offset, length))
        return parts[0] if len(parts) == 1 else b"".join(parts)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        is_present, _, length = next(self._list_runs(offset_bytes, length_bytes))
        if not is_present:
            return await self._get_base_status(offset_bytes, length)
        extents = await self._store.block_status(self._data_at + offset_bytes, length)
        return [Extent(each.offset_bytes - self._data_at, each.length_bytes, each.is_mapped) for each in extents]

    async def _change(self, offset_bytes: int, length_bytes: int, apply: Callable[[], Awaitable[None]]) -> None:
        """Call ``apply``, which overwrites a range in the store, and add the regions that the store lacks."""
        if not (new := await self._list_missing(self._find_regions(offset_bytes, length_bytes))):
            await apply()
            return
        edges = map(self._locate, dict.fromkeys((new[0], new[-1])))
        end = offset_bytes + length_bytes
        partial = [(start, length) for start, length in edges if start < offset_bytes or end < start + length]
        with self._copying(new):
            await self._admit(len(partial) * REGION_BYTES)
            for start, length in partial:
                await self._store.write(self._data_at + start, await self._read_base(start, length))
            await apply()
            await self._commit(new)

    def _locate(self, region: int, count: int = 1) -> tuple[int, int]:
        """Return the offset and the length in bytes of ``count`` regions, up to the end of the base."""
        start = region * REGION_BYTES
        return start, min(count * REGION_BYTES, self._base_bytes - start)

    async def _list_missing(self, regions: range) -> list[int]:
        """Wait for the first writes to ``regions``, and return those that the store still lacks."""
        while copy := next(filter(None, map(self._copies.get, regions)), None):
            await copy.wait()
        if self._marks.find(0, regions.start, regions.stop) < 0:
            return []
        return [region for region in regions if not self._marks[region]]

    @contextmanager
    def _copying(self, regions: Sequence[int]) -> Iterator[None]:
        """Hold other writes to ``regions``, which :meth:`_list_missing` has just returned, during the block."""
        copy = Event()
        self._copies |= dict.fromkeys(regions, copy)
        try:
            yield
        finally:
            for region in regions:
                del self._copies[region]
            copy.set()

    async def _commit(self, regions: Sequence[int]) -> None:
        """Flush the store, and mark the ascending ``regions``. The next flush of the map makes the marks durable."""
        await self._store.flush()
        async with self._mark_lock:
            for index, group in groupby(regions, lambda region: region // SECTOR_BYTES):
                start = index * SECTOR_BYTES
                added = list(group)
                sector = self._marks[start : start + SECTOR_BYTES]
                for region in added:
                    sector[region - start] = _PRESENT
                await self._write_marks(SECTOR_BYTES + start, sector)
                self._marks[start : start + SECTOR_BYTES] = sector
                self.used_bytes += len(added) * REGION_BYTES

    async def _write_marks(self, offset_bytes: int, sector: Buffer) -> None:
        await self._map.write(offset_bytes, sector)
