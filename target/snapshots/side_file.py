"""The side file of one snapshot, which holds the old data of the regions that have changed since. [C]

The file is sparse, and has three areas:

1. The bitmap of stored regions, in sectors. Each sector has a checksum that also covers the snapshot's identity.
2. One entry per region, with the region's checksum and whether it is all zeros, or was unreadable in the volume.
3. The data of each region, at its offset in the volume. A region of zeros takes no space.

A region is stored in four steps: write its data and entry, flush, set its bit, flush. A bit that is set on disk
therefore always has its data, and a checksum error is always damage. The device must write a sector atomically.

A *volatile* region is one that no snapshot needs after a restart. Only its data and entry are written. Its bit stays in
memory, so the file that a restart finds does not have the region.
"""

from asyncio import Lock
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from struct import Struct

from storage_model import checksum
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, MediumFailure, Volume, VolumeError

SECTOR_BYTES = 512
_SECTOR_HEADER = Struct("<II")  # the CRC32C of the rest, and the number of the sector's regions that are not zeros
_BITMAP_BYTES_PER_SECTOR = SECTOR_BYTES - _SECTOR_HEADER.size
_REGIONS_PER_SECTOR = 8 * _BITMAP_BYTES_PER_SECTOR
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
    sectors = bytes(await file.read(0, length))
    return any(any(sectors[at + _SECTOR_HEADER.size : at + SECTOR_BYTES]) for at in range(0, length, SECTOR_BYTES))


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
        self.bits = bytearray(self._sector_count * _BITMAP_BYTES_PER_SECTOR)
        """The bitmap of the regions that are stored, durably unless they are volatile, with the lowest bit first."""
        self._volatile_bits: dict[int, int] = {}  # by sector
        self._volatile_data_count = 0
        self._unflushed_bits: dict[int, int] = {}  # by sector; those of a failed store remain
        self._data_counts = [0] * self._sector_count
        self._lock = Lock()  # held while a sector of the bitmap or of the entries is updated

    def __contains__(self, region: int) -> bool:
        """Return True if the region is stored."""
        return region < self.region_count and bool(self.bits[region >> 3] >> (region & 7) & 1)

    @property
    def used_bytes(self) -> int:
        """The size of the stored data."""
        return (sum(self._data_counts) + self._volatile_data_count) * REGION_BYTES

    def get_bits(self, first: int, end: int) -> int:
        """Return the part of the bitmap from region ``first``, which is bit 0, to at least region ``end``."""
        return int.from_bytes(self.bits[first >> 3 : (end + 7) >> 3], "little") >> (first & 7)

    def region_bytes(self, region: int) -> int:
        """Return the length of a region. Only the last one can be short."""
        return min(REGION_BYTES, self.size_bytes - region * REGION_BYTES)

    async def format(self) -> None:
        """Durably write an empty bitmap to a new file."""
        for step in self._list_steps():
            await self.file.write(step.start * SECTOR_BYTES, b"".join(map(self._encode_sector, step)))
        await self.file.flush()

    async def load(self) -> None:
        """Read and check the bitmap."""
        if self.file.size_bytes != side_file_bytes(self.size_bytes):
            raise SideFileDamaged(f"it has {self.file.size_bytes} bytes, not {side_file_bytes(self.size_bytes)}")
        await self._flush_inherited_bits()
        for step in self._list_steps():
            sectors = bytes(await self.file.read(step.start * SECTOR_BYTES, len(step) * SECTOR_BYTES))
            for index in step:
                start = (index - step.start) * SECTOR_BYTES
                at = index * _BITMAP_BYTES_PER_SECTOR
                sector = sectors[start : start + SECTOR_BYTES]
                _, self._data_counts[index] = _SECTOR_HEADER.unpack_from(sector)
                self.bits[at : at + _BITMAP_BYTES_PER_SECTOR] = sector[_SECTOR_HEADER.size :]
                if self._encode_sector(index) != sector:
                    raise SideFileDamaged("its bitmap has a wrong checksum")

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
        entries = await self._write_regions(regions)
        await self.file.flush()
        async with self._lock:
            for region, (kind, _) in entries.items():
                index, bit = divmod(region, _REGIONS_PER_SECTOR)
                unflushed = self._unflushed_bits.get(index, 0)
                self._data_counts[index] += kind == _DATA and not unflushed >> bit & 1 and region not in self
                self._unflushed_bits[index] = unflushed | 1 << bit
            for index in dict.fromkeys(region // _REGIONS_PER_SECTOR for region in regions):
                await self.file.write(index * SECTOR_BYTES, self._encode_sector(index))
        await self.file.flush()
        for region in regions:
            index, bit = divmod(region, _REGIONS_PER_SECTOR)
            self.bits[region >> 3] |= 1 << (region & 7)
            if unflushed := self._unflushed_bits.pop(index, 0) & ~(1 << bit):
                self._unflushed_bits[index] = unflushed

    async def store_volatile(self, regions: Mapping[int, Buffer | None]) -> None:
        """Like :meth:`store`, without a flush, for new regions that no snapshot needs after a restart."""
        for region, (kind, _) in (await self._write_regions(regions)).items():
            index, bit = divmod(region, _REGIONS_PER_SECTOR)
            self._volatile_bits[index] = self._volatile_bits.get(index, 0) | 1 << bit
            self._volatile_data_count += kind == _DATA
            self.bits[region >> 3] |= 1 << (region & 7)

    async def _write_regions(self, regions: Mapping[int, Buffer | None]) -> dict[int, tuple[int, int]]:
        """Write the data and the entries of ``regions``, and return the entries."""
        entries = dict.fromkeys(regions, (_LOST, 0))
        intact = {region: data for region, data in regions.items() if data is not None}
        for region, data in intact.items():
            is_zeros = _ZERO_REGION.startswith(data)
            entries[region] = (_ZEROS, 0) if is_zeros else (_DATA, checksum.crc32c(data, region & 0xFFFFFFFF))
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
            return not (await self.file.block_status(start, length))[0].is_mapped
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
        bits = bytes(self.bits[index * _BITMAP_BYTES_PER_SECTOR : (index + 1) * _BITMAP_BYTES_PER_SECTOR])
        unflushed = self._unflushed_bits.get(index, 0)
        volatile = self._volatile_bits.get(index, 0)
        if unflushed or volatile:
            bits = (int.from_bytes(bits, "little") & ~volatile | unflushed).to_bytes(len(bits), "little")
        count = self._data_counts[index]
        crc = checksum.crc32c(bits, checksum.crc32c(_SECTOR_HEADER.pack(index, count), self._seed))
        return _SECTOR_HEADER.pack(crc, count) + bits
