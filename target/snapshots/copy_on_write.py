"""Copy-on-write over an immutable base, by regions, as in a qcow2 image with a backing file. [C]

A *map* has one sector that identifies its owner, and then one byte per region of the base, which is ``_PRESENT`` if the
writable store has the region. The first write to a region copies the rest of the region from the base, flushes, and
then durably marks the region. A mark therefore never reaches the disk before its data, and a host's flush concerns only
the store. The store may have anything in a region without a mark, such as the remains of a failed write.
"""

from abc import abstractmethod
from asyncio import Event, Lock
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from typing import override

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, REGION_BYTES, DirtyBitmap
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.snapshots.side_file import SECTOR_BYTES, SideFileDamaged, count_regions
from target.volume import Volume, VolumeFilter

_PRESENT = 0xA5
_MARKS = bytes([0, _PRESENT])
_TO_DIGITS = bytes.maketrans(_MARKS, b"01")
_FROM_DIGITS = bytes.maketrans(b"01", _MARKS)
_NO_MARKS = bytes(PAGE_REGIONS)
_LOAD_BYTES = 1 << 20


def measure_map(base_bytes: int) -> int:
    """Return the size in bytes of the map for a base of ``base_bytes``. It is a whole number of regions."""
    return count_regions(SECTOR_BYTES + count_regions(base_bytes)) * REGION_BYTES


def _parse_marks(marks: bytes) -> int:
    """Return a part of a map as bits, with the first region as bit 0. Raises SideFileDamaged."""
    if marks.translate(None, _MARKS):
        raise SideFileDamaged("its map is damaged")
    return int(marks.translate(_TO_DIGITS)[::-1], 2)


def _encode_marks(bits: int, count: int) -> bytes:
    """Return the lowest ``count`` bits as a part of a map."""
    return f"{bits:0{count}b}"[::-1][:count].encode().translate(_FROM_DIGITS)


class CopyOnWrite(VolumeFilter):
    """The first ``base_bytes`` of a base, with the changes in ``store``. Any data beyond them is in the store.

    The data of the store begins at the byte offset ``data_at``. Call :meth:`format` or :meth:`load` first. The
    coroutines raise ``VolumeError``.
    """

    def __init__(self, store: Volume, identity: bytes, base_bytes: int, data_at: int = 0) -> None:
        super().__init__(store)
        self._header = identity.ljust(SECTOR_BYTES, b"\0")
        self._base_bytes = base_bytes
        self._data_at = data_at
        self._marks = DirtyBitmap(base_bytes)
        self._copies = DirtyBitmap(base_bytes)  # the regions whose first write is in flight
        self._copy_ended = Event()
        self._unflushed_marks = DirtyBitmap(base_bytes)
        self._mark_lock = Lock()

    @property
    def used_bytes(self) -> int:
        """The size of the regions that the store has. Unmapped blocks in them take no space."""
        return len(self._marks) * REGION_BYTES

    @property
    def _store(self) -> Volume:
        return self.backing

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
        if await self._map.read(0, SECTOR_BYTES) != self._header:
            raise SideFileDamaged("its header is damaged")

        end = measure_map(self._base_bytes) - SECTOR_BYTES
        for first in range(0, end, _LOAD_BYTES):
            marks = bytes(await self._map.read(SECTOR_BYTES + first, min(_LOAD_BYTES, end - first)))
            for start in range(0, len(marks), PAGE_REGIONS):
                if not marks.startswith(_NO_MARKS, start):
                    self._marks.add_bits(first + start, _parse_marks(marks[start : start + PAGE_REGIONS]))

    def _find_regions(self, offset_bytes: int, length_bytes: int) -> range:
        """Return the regions of the base that a range touches."""
        end = min(offset_bytes + length_bytes, self._base_bytes)
        return range(offset_bytes // REGION_BYTES, count_regions(end)) if offset_bytes < end else range(0)

    def has(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if a range can be read and written in the store, without the base or the map."""
        regions = self._find_regions(offset_bytes, length_bytes)
        missing = ~self._marks.get_bits(regions.start, regions.stop) & ((1 << len(regions)) - 1)
        return not missing and not self._is_copying(regions)

    def _is_copying(self, regions: range) -> bool:
        return self._copies.next_dirty(regions.start, regions.stop) is not None

    def _split(self, regions: range) -> Iterator[tuple[bool, range]]:
        """Split ``regions`` into runs. Yield whether the store has a run, and the run."""
        while regions:
            if is_present := regions.start in self._marks:
                run = self._marks.next_run(regions.start, len(regions))
            else:
                run = range(regions.start, self._marks.next_dirty(regions.start, regions.stop) or regions.stop)
            yield is_present, run
            regions = regions[len(run) :]

    def _list_runs(self, offset_bytes: int, length_bytes: int) -> Iterator[tuple[bool, int, int]]:
        """Split a range. Yield whether the store has a part, and the offset and the length of that part in bytes."""
        end = offset_bytes + length_bytes
        for is_present, run in self._split(self._find_regions(offset_bytes, length_bytes)):
            stop = min(end, self._base_bytes, run.stop * REGION_BYTES)
            yield is_present, offset_bytes, stop - offset_bytes
            offset_bytes = stop
        if offset_bytes < end:
            yield True, offset_bytes, end - offset_bytes

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        parts = []
        for is_present, offset, length in self._list_runs(offset_bytes, length_bytes):
            if is_present:
                parts.append(await self._store.read(self._data_at + offset, length))
            else:
                parts.append(await self._read_base(offset, length))
        return parts[0] if len(parts) == 1 else b"".join(parts)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        is_present, _, length = next(self._list_runs(offset_bytes, length_bytes))
        if not is_present:
            return await self._get_base_status(offset_bytes, length)
        extents = await self._store.block_status(self._data_at + offset_bytes, length, limit)
        return [Extent(each.offset_bytes - self._data_at, each.length_bytes, each.is_mapped) for each in extents]

    @override
    def unacknowledged(self, extents: Sequence[tuple[int, int]]) -> AbstractContextManager[None]:
        return self.backing.unacknowledged([(self._data_at + offset, length) for offset, length in extents])

    async def _change(self, offset_bytes: int, length_bytes: int, apply: Callable[[], Awaitable[None]]) -> None:
        """Call ``apply``, which overwrites a range in the store, and add the regions that the store lacks."""
        new = await self._list_missing(self._find_regions(offset_bytes, length_bytes))
        if not new:
            await apply()
            return

        # Read-modify-write: only the first and the last region can be partly overwritten.
        edges = map(self._locate, dict.fromkeys((new[0][0], new[-1][-1])))
        end = offset_bytes + length_bytes
        partial = [(start, length) for start, length in edges if start < offset_bytes or end < start + length]

        async with self._adding(new):
            await self._admit(len(partial) * REGION_BYTES)
            for start, length in partial:
                await self._store.write(self._data_at + start, await self._read_base(start, length))
            await apply()

    def _locate(self, region: int, count: int = 1) -> tuple[int, int]:
        """Return the offset and the length in bytes of ``count`` regions, up to the end of the base."""
        start = region * REGION_BYTES
        return start, min(count * REGION_BYTES, self._base_bytes - start)

    async def _list_missing(self, regions: range) -> list[range]:
        """Wait for the first writes to ``regions``, and return the runs of those that the store still lacks."""
        while self._is_copying(regions):
            await self._copy_ended.wait()
        return [run for is_present, run in self._split(regions) if not is_present]

    @asynccontextmanager
    async def _adding(self, runs: Sequence[range]) -> AsyncIterator[None]:
        """Let the block fill ``runs``, which :meth:`_list_missing` has just returned. Then flush and mark them.

        Other writes to these regions wait meanwhile.
        """
        for run in runs:
            self._copies.set_range(run)
        try:
            with self.unacknowledged([self._locate(run.start, len(run)) for run in runs]):
                yield
                await self._store.flush()
            await self._mark(range(runs[0].start, runs[-1].stop))  # the regions between the runs are marked already
        finally:
            for run in runs:
                self._copies.clear_range(run)
            self._copy_ended.set()
            self._copy_ended.clear()

    async def _mark(self, regions: range) -> None:
        """Durably mark ``regions``, whose data has been flushed. Concurrent calls share a flush."""
        first = regions.start - regions.start % SECTOR_BYTES
        end = regions.stop + -regions.stop % SECTOR_BYTES

        self._unflushed_marks.set_range(regions)  # a concurrent write of the same sector must keep them
        try:
            with self._map.unacknowledged([(SECTOR_BYTES + first, end - first)]):
                async with self._mark_lock:
                    bits = self._marks.get_bits(first, end) | self._unflushed_marks.get_bits(first, end)
                    await self._map.write(SECTOR_BYTES + first, _encode_marks(bits, end - first))
                await self._map.flush()
            self._marks.set_range(regions)
        finally:
            self._unflushed_marks.clear_range(regions)
