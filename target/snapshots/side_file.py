"""The side file of one snapshot, which holds the old data of the regions that have changed since. [C]

The file is sparse, and has three areas:

1. The bitmap of stored regions, in sectors. Each sector has a checksum that also covers the snapshot's identity.
2. One entry per region, with the region's checksum and whether it is all zeros, or was unreadable in the volume.
3. The data of each region, at its offset in the volume. A region of zeros takes no space.

A region is stored in four steps: write its data and entry, flush, set its bit, flush. A bit that is set on disk
therefore always has its data, and a checksum error is always damage. The device must write a sector atomically.

A *volatile* region is one that no snapshot needs after a restart. Only its data and entry are written. Its bit stays in
memory, so the file that a restart finds does not have the region.

In memory the bitmap is sparse. On disk even its empty sectors are written, so that a zeroed sector shows as damage.
"""

from asyncio import Lock
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import groupby
from struct import Struct, iter_unpack

from storage_model import checksum
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted, VolumeError
from target.volume import Volume

SECTOR_BYTES = 512
_SECTOR_HEADER = Struct("<II")  # the CRC32C of the rest, and the number of the sector's regions that are not zeros
_NO_BITS = bytes(SECTOR_BYTES - _SECTOR_HEADER.size)
_REGIONS_PER_SECTOR = 8 * len(_NO_BITS)
_SECTOR_MASK = (1 << _REGIONS_PER_SECTOR) - 1
_ENTRY = Struct("<II")  # _DATA, _ZEROS or _LOST, and the CRC32C of the data
_ENTRIES_PER_SECTOR = SECTOR_BYTES // _ENTRY.size
_DATA = 1
_ZEROS = 2
_LOST = 0xFC  # no flipped bit turns another kind into this one
_IDENTITY = Struct("<8sQdQ")
_MAGIC = b"PVSNAP01"
_ZERO_REGION = bytes(REGION_BYTES)
_SECTORS_PER_STEP = 1024
"""The part of the bitmap that is formatted or loaded at a time. That much I/O runs in a thread, and frees the loop."""


class SideFileDamaged(MediumFailure):
    """A side file has a wrong checksum, or belongs to another snapshot."""


def count_regions(size_bytes: int) -> int:
    return -(-size_bytes // REGION_BYTES)


def side_file_bytes(size_bytes: int) -> int:
    """Return the apparent size of the side file for a volume of ``size_bytes``."""
    return _find_areas(size_bytes)[2] + count_regions(size_bytes) * REGION_BYTES


def bitmap_bytes(size_bytes: int) -> int:
    """Return the length of the bitmap, with which the side file for a volume of ``size_bytes`` starts."""
    return _find_areas(size_bytes)[0] * SECTOR_BYTES


def _find_areas(size_bytes: int) -> tuple[int, int, int]:
    """Return the number of bitmap sectors, and the offsets of the entries and of the data."""
    regions = count_regions(size_bytes)
    sectors = -(-regions // _REGIONS_PER_SECTOR)
    entries_at = count_regions(sectors * SECTOR_BYTES) * REGION_BYTES
    return sectors, entries_at, entries_at + count_regions(regions * _ENTRY.size) * REGION_BYTES


async def has_copies(file: Volume) -> bool:
    """Return True if any bit is set in the side file of an unknown snapshot. Raises ``VolumeError``."""
    # The volume is smaller than the file, so this covers its bitmap. The entries that it may also cover are all zeros
    # until the first copy.
    length = min(bitmap_bytes(file.size_bytes), file.size_bytes)
    sectors = await file.read(0, length - length % SECTOR_BYTES)
    return any(bits != _NO_BITS for _, _, bits in _parse_sectors(sectors))


def _parse_sectors(sectors: Buffer) -> Iterator[tuple[int, int, bytes]]:
    """Yield the two fields of the header, and the bits, of each sector of a bitmap."""
    return iter_unpack(f"{_SECTOR_HEADER.format}{len(_NO_BITS)}s", sectors)


def is_zeros(data: Buffer | None) -> bool:
    """Return True if a region's data is all zeros, which a side file records without storing them."""
    return data is not None and _ZERO_REGION.startswith(data)


def list_runs(regions: Iterable[int]) -> Iterator[range]:
    """Group ascending region numbers into runs of adjacent ones."""
    for _, group in groupby(enumerate(regions), lambda pair: pair[1] - pair[0]):
        run = [region for _, region in group]
        yield range(run[0], run[-1] + 1)


def locate_run(run: range, size_bytes: int) -> tuple[int, int]:
    """Return the offset and the length in bytes of the part of ``run`` that is inside a volume of that size."""
    offset = run.start * REGION_BYTES
    return offset, max(0, min(len(run) * REGION_BYTES, size_bytes - offset))


class SideFile:
    """The side file ``file`` of the snapshot ``record``. Call :meth:`format` or :meth:`load` first.

    All coroutines raise ``VolumeError``.
    """

    def __init__(self, file: Volume, record: SnapshotRecord) -> None:
        self.file = file
        self.number = record.number
        self.size_bytes = record.size_bytes
        self.kind = record.kind
        self.region_count = count_regions(record.size_bytes)
        self._sector_count, self._entries_at, self._data_at = _find_areas(record.size_bytes)
        self._seed = checksum.crc32c(_IDENTITY.pack(_MAGIC, record.number, record.created_at, record.size_bytes))

        self.regions = DirtyBitmap(record.size_bytes)
        """The regions that are stored, durably unless they are volatile."""
        self.used_bytes = 0
        """The size of the stored data."""

        self._volatile_bits: dict[int, int] = {}  # by sector
        self._unflushed_bits: dict[int, int] = {}  # by sector; those of a failed store remain
        self._data_counts: Counter[int] = Counter()  # by sector
        self._store_count = 0  # in flight
        self._failure: VolumeError | None = None  # that of a store, until no store is in flight
        self._lock = Lock()  # held while a sector of the bitmap or of the entries is updated

    def __contains__(self, region: int) -> bool:
        """Return True if the region is stored."""
        return region in self.regions

    def is_volatile(self, region: int) -> bool:
        index, bit = divmod(region, _REGIONS_PER_SECTOR)
        return bool(self._volatile_bits.get(index, 0) >> bit & 1)

    def region_bytes(self, region: int) -> int:
        """Return the length of a region. Only the last one can be short."""
        return min(REGION_BYTES, self.size_bytes - region * REGION_BYTES)

    async def format(self) -> None:
        """Durably write an empty bitmap to a new file."""
        for step in self._list_steps():
            sectors = [_SECTOR_HEADER.pack(self._compute_checksum(index, 0, _NO_BITS), 0) + _NO_BITS for index in step]
            await self.file.write(step.start * SECTOR_BYTES, b"".join(sectors))
        await self.file.flush()

    async def load(self) -> None:
        """Read and check the bitmap."""
        if self.file.size_bytes != side_file_bytes(self.size_bytes):
            raise SideFileDamaged(f"it has {self.file.size_bytes} bytes, not {side_file_bytes(self.size_bytes)}")

        await self._flush_inherited_bits()
        for step in self._list_steps():
            sectors = await self.file.read(step.start * SECTOR_BYTES, len(step) * SECTOR_BYTES)
            for index, (crc, data_count, bits) in zip(step, _parse_sectors(sectors), strict=True):
                if crc != self._compute_checksum(index, data_count, bits):
                    raise SideFileDamaged("its bitmap has a wrong checksum")
                if bits != _NO_BITS:
                    self.regions.add_bits(index * _REGIONS_PER_SECTOR, int.from_bytes(bits, "little"))
                    self._data_counts[index] = data_count
        self.used_bytes = self._data_counts.total() * REGION_BYTES

    async def _flush_inherited_bits(self) -> None:
        """Flush the bits that a killed process has left in the cache, which must be durable before they are used."""
        try:
            await self.file.flush()
        except VolumeError:
            # Linux now counts these pages as clean. Write them again, or the next attempt's flush would skip them.
            for step in self._list_steps():
                offset = step.start * SECTOR_BYTES
                await self.file.write(offset, await self.file.read(offset, len(step) * SECTOR_BYTES))
            raise

    def _list_steps(self) -> list[range]:
        sectors = range(self._sector_count)
        return [sectors[first : first + _SECTORS_PER_STEP] for first in sectors[::_SECTORS_PER_STEP]]

    async def store(self, regions: Mapping[int, Buffer | None]) -> None:
        """Durably add regions, given in ascending order. Concurrent calls share flushes.

        A region that is stored already is replaced, but not atomically, and must not be volatile. One whose data is
        None is lost.
        """
        with self._storing():
            entries = await self._write_regions(regions)
            await self.file.flush()
            await self._commit(entries)

    @contextmanager
    def _storing(self) -> Iterator[None]:
        """Count a store as in flight. If it fails, give up the writes that its flush has lost.

        NFS reports a quota only at the flush. All later flushes would fail until those regions are stored again, which
        may never happen after a copy ahead. The loss must remain known to the other stores in flight, which then fail
        for the same reason. The loss of a volatile region shows as a wrong checksum.
        """
        if self._failure is not None and self.file.has_lost_writes:
            raise type(self._failure)(str(self._failure))

        self._store_count += 1
        try:
            yield
        except SpaceExhausted as error:
            self._failure = error
            raise
        except MediumFailure as error:
            if isinstance(self._failure, SpaceExhausted):
                raise SpaceExhausted(str(self._failure)) from error
            self._failure = MediumFailure(str(error))
            raise
        finally:
            self._store_count -= 1
            if self._failure is not None and not self._store_count:
                self._failure = None
                self.file.clear_lost_writes()

    async def _commit(self, entries: Mapping[int, tuple[int, int]]) -> None:
        """Durably set the bits of the regions whose ``entries`` and data have been flushed."""
        regions = entries.keys()
        async with self._lock:
            # The bits wait in _unflushed_bits, so that a concurrent commit of the same sector writes them too.
            for region, (kind, _) in entries.items():
                index, bit = divmod(region, _REGIONS_PER_SECTOR)
                unflushed = self._unflushed_bits.get(index, 0)
                is_pending = unflushed >> bit & 1
                if kind == _DATA and not is_pending and region not in self:
                    self._data_counts[index] += 1
                    self.used_bytes += REGION_BYTES
                self._unflushed_bits[index] = unflushed | 1 << bit

            for index in dict.fromkeys(region // _REGIONS_PER_SECTOR for region in regions):
                await self.file.write(index * SECTOR_BYTES, self._encode_sector(index))

        # Publish the regions only after the flush, because hosts may then overwrite them in the volume.
        await self.file.flush()
        self.regions.set_each(regions)
        for region in regions:
            index, bit = divmod(region, _REGIONS_PER_SECTOR)
            if unflushed := self._unflushed_bits.pop(index, 0) & ~(1 << bit):
                self._unflushed_bits[index] = unflushed

    async def store_volatile(self, regions: Mapping[int, Buffer | None]) -> None:
        """Like :meth:`store`, without a flush, for new regions that no snapshot needs after a restart."""
        with self._storing():
            entries = await self._write_regions(regions)
        for region, (kind, _) in entries.items():
            index, bit = divmod(region, _REGIONS_PER_SECTOR)
            self._volatile_bits[index] = self._volatile_bits.get(index, 0) | 1 << bit
            if kind == _DATA:
                self.used_bytes += REGION_BYTES
        self.regions.set_each(regions)

    async def _write_regions(self, regions: Mapping[int, Buffer | None]) -> dict[int, tuple[int, int]]:
        """Write the data and the entries of ``regions``, and return the entries."""
        entries = dict.fromkeys(regions, (_LOST, 0))
        intact = {region: data for region, data in regions.items() if data is not None}
        for region, data in intact.items():
            entries[region] = (_ZEROS, 0) if is_zeros(data) else (_DATA, checksum.crc32c(data, region & 0xFFFFFFFF))

        for run in list_runs(region for region, (kind, _) in entries.items() if kind == _DATA):
            data = intact[run.start] if len(run) == 1 else b"".join(map(intact.__getitem__, run))
            await self.file.write(self._data_at + run.start * REGION_BYTES, data)  # if it is long, in a worker thread

        async with self._lock:
            await self._write_entries(entries)
        return entries

    async def read(self, region: int) -> Buffer | None:
        """Read and check a stored region. Return None if it is lost."""
        sector = await self.file.read(self._entries_at + region // _ENTRIES_PER_SECTOR * SECTOR_BYTES, SECTOR_BYTES)
        kind, crc = _ENTRY.unpack_from(sector, region % _ENTRIES_PER_SECTOR * _ENTRY.size)
        if (kind, crc) == (_ZEROS, 0):
            return _ZERO_REGION[: self.region_bytes(region)]
        if (kind, crc) == (_LOST, 0):
            return None

        data = await self.file.read(self._data_at + region * REGION_BYTES, self.region_bytes(region))
        if (kind, crc) != (_DATA, checksum.crc32c(data, region & 0xFFFFFFFF)):
            raise SideFileDamaged(f"the data for offset {region * REGION_BYTES} has a wrong checksum")
        return data

    async def try_free(self, regions: range) -> bool:
        """Discard the data of regions that are never read again. Return False if that has not freed their space."""
        start = self._data_at + regions.start * REGION_BYTES
        length = len(regions) * REGION_BYTES
        try:
            await self.file.unmap(start, length)
            return not (await self.file.block_status(start, length, limit=1))[0].is_mapped
        except VolumeError:
            return False

    async def _write_entries(self, entries: Mapping[int, tuple[int, int]]) -> None:
        for index, regions in groupby(entries, lambda region: region // _ENTRIES_PER_SECTOR):
            offset = self._entries_at + index * SECTOR_BYTES
            sector = bytearray(await self.file.read(offset, SECTOR_BYTES))
            for region in regions:
                _ENTRY.pack_into(sector, region % _ENTRIES_PER_SECTOR * _ENTRY.size, *entries[region])
            await self.file.write(offset, sector)

    def _encode_sector(self, index: int) -> bytes:
        stored = self.regions.get_bits(index * _REGIONS_PER_SECTOR, (index + 1) * _REGIONS_PER_SECTOR) & _SECTOR_MASK
        durable = stored & ~self._volatile_bits.get(index, 0) | self._unflushed_bits.get(index, 0)
        bits = durable.to_bytes(len(_NO_BITS), "little")
        data_count = self._data_counts[index]
        return _SECTOR_HEADER.pack(self._compute_checksum(index, data_count, bits), data_count) + bits

    def _compute_checksum(self, index: int, data_count: int, bits: bytes) -> int:
        """Return the CRC32C of a sector of the bitmap, with its index in place of the checksum."""
        return checksum.crc32c(_SECTOR_HEADER.pack(index, data_count) + bits, self._seed)
