"""The copy-on-write overlays that receive the writes to the writable exports of a volume's snapshots. [C]

An overlay is a sparse side file, stored under the negated number of its snapshot. It has three areas:

1. One sector that identifies the export.
2. One byte per region, which is ``_PRESENT`` if the overlay has the region.
3. The data of each region, at its offset in the volume.

The first write to a region copies the rest of the region from the snapshot, flushes, and then marks the region. A mark
therefore never reaches the disk before its data. The host's next flush makes the mark durable.

A change that would exceed the export's quota fails with ``SpaceExhausted``.
"""

import logging
from asyncio import Event, Lock
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby

from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, Extent, SpaceExhausted, Volume, VolumeError
from target.snapshots.interfaces import SideFileStore, SnapshotLost, VolumeSnapshots
from target.snapshots.side_file import SECTOR_BYTES, SideFileDamaged, count_regions

log = logging.getLogger("pairvol.snapshot")

_MAGIC = b"PVOVER01"
_PRESENT = 0xA5


class Overlay:
    """The data of the snapshot ``record``, with the changes in ``file``. Call :meth:`format` or :meth:`load` first.

    The methods are those of ``Volume``.
    """

    def __init__(self, file: Volume, record: SnapshotRecord, snapshots: VolumeSnapshots, store: SideFileStore) -> None:
        assert record.export is not None
        self._open_file: Volume | None = file
        self._read_snapshot = partial(snapshots.read, record.number)
        self._get_snapshot_status = partial(snapshots.block_status, record.number)
        self._check_space = partial(store.check_space, is_overlay=True)
        self._size_bytes = record.size_bytes
        self._quota_bytes = record.export.quota_bytes
        self._header = (_MAGIC + record.export.serial.encode()).ljust(SECTOR_BYTES, b"\0")
        self._data_at = _find_data(record.size_bytes)
        self._marks = bytearray(self._data_at - SECTOR_BYTES)
        self._copies: dict[int, Event] = {}  # the regions whose first write is in flight
        self._mark_lock = Lock()
        self.used_bytes = 0
        """The size of the regions that hosts have changed. Unmapped blocks in them take no space."""

    @property
    def _file(self) -> Volume:
        if self._open_file is None:
            raise SnapshotLost("the export has ended")
        return self._open_file

    async def format(self) -> None:
        await self._file.write(0, self._header, fua=True)

    async def load(self) -> None:
        """Read and check the marks. Raises ``VolumeError``."""
        if self._file.size_bytes != _file_bytes(self._size_bytes):
            raise SideFileDamaged(f"it has {self._file.size_bytes} bytes, not {_file_bytes(self._size_bytes)}")
        start = bytes(await self._file.read(0, self._data_at))
        self._marks[:] = start[SECTOR_BYTES:]
        if not start.startswith(self._header) or self._marks.translate(None, bytes([0, _PRESENT])):
            raise SideFileDamaged("its header or its map is damaged")
        self.used_bytes = self._marks.count(_PRESENT) * REGION_BYTES

    def _find_run(self, offset_bytes: int, end: int) -> tuple[bool, int]:
        """Return whether the overlay has the block at ``offset_bytes``, and how many bytes before ``end`` are alike."""
        first = offset_bytes // REGION_BYTES
        other = self._marks.find(self._marks[first] ^ _PRESENT, first, count_regions(end))
        return bool(self._marks[first]), (end if other < 0 else other * REGION_BYTES) - offset_bytes

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        parts = []
        end = offset_bytes + length_bytes
        while offset_bytes < end:
            is_present, length = self._find_run(offset_bytes, end)
            if is_present:
                parts.append(await self._file.read(self._data_at + offset_bytes, length))
            else:
                parts.append(await self._read_snapshot(offset_bytes, length))
            offset_bytes += length
        return b"".join(parts)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        is_present, length = self._find_run(offset_bytes, offset_bytes + length_bytes)
        if not is_present:
            return await self._get_snapshot_status(offset_bytes, length)
        first = (await self._file.block_status(self._data_at + offset_bytes, length))[0]
        return [Extent(offset_bytes, first.length_bytes, first.is_mapped)]

    async def write(self, offset_bytes: int, data: Buffer) -> None:
        await self._check_space(len(data))
        await self._change(offset_bytes, len(data), lambda: self._file.write(self._data_at + offset_bytes, data))

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        start = self._data_at + offset_bytes
        await self._change(offset_bytes, length_bytes, lambda: self._file.unmap(start, length_bytes))

    async def _change(self, offset_bytes: int, length_bytes: int, apply: Callable[[], Awaitable[None]]) -> None:
        """Call ``apply``, which overwrites a range in the file, and add the regions that the overlay lacks."""
        end = offset_bytes + length_bytes
        regions = range(offset_bytes // REGION_BYTES, count_regions(end))
        while copy := next(filter(None, map(self._copies.get, regions)), None):
            await copy.wait()
        if not (new := [region for region in regions if not self._marks[region]]):
            await apply()
            return
        if self.used_bytes + (len(self._copies) + len(new)) * REGION_BYTES > self._quota_bytes:
            raise SpaceExhausted(f"the export has used its quota of {format_bytes(self._quota_bytes)}")
        copy = Event()
        self._copies |= dict.fromkeys(new, copy)
        try:
            for region in dict.fromkeys((new[0], new[-1])):
                start = region * REGION_BYTES
                stop = min((region + 1) * REGION_BYTES, self._size_bytes)
                if start < offset_bytes or end < stop:
                    await self._check_space(REGION_BYTES)
                    data = await self._read_snapshot(start, stop - start)
                    await self._file.write(self._data_at + start, data)
            await apply()
            await self._file.flush()
            await self._mark(new)
        finally:
            for region in new:
                del self._copies[region]
            copy.set()

    async def _mark(self, regions: Sequence[int]) -> None:
        async with self._mark_lock:
            for index, group in groupby(regions, lambda region: region // SECTOR_BYTES):
                start = index * SECTOR_BYTES
                added = list(group)
                sector = self._marks[start : start + SECTOR_BYTES]
                for region in added:
                    sector[region - start] = _PRESENT
                await self._file.write(SECTOR_BYTES + start, sector)
                self._marks[start : start + SECTOR_BYTES] = sector
                self.used_bytes += len(added) * REGION_BYTES

    async def flush(self) -> None:
        await self._file.flush()

    async def close(self) -> None:
        file = self._open_file
        self._open_file = None
        if file is not None:
            with suppress(VolumeError):  # as after a power loss, only unflushed writes are lost
                await file.close()


class Overlays:
    """The overlays over ``snapshots``, by snapshot number. The coroutines raise ``VolumeError``."""

    def __init__(self, snapshots: VolumeSnapshots, store: SideFileStore) -> None:
        self._snapshots = snapshots
        self._store = store
        self._open: dict[int, Overlay] = {}
        self._stored: set[int] = set()

    def get(self, number: int) -> Overlay | None:
        return self._open.get(number)

    async def open(self, records: Sequence[SnapshotRecord], file_numbers: Collection[int]) -> None:
        """Load the overlays that ``records`` need, and delete the others among the store's ``file_numbers``."""
        self._stored = {-number for number in file_numbers if number < 0}
        needed = {each.number: each for each in records if each.export is not None and each.export.is_writable}
        for number in sorted(self._stored.difference(needed)):
            with suppress(VolumeError):  # it only wastes space
                await self.delete(number)
        for record in needed.values():
            try:
                await self._load(record)
            except VolumeError as error:
                log.error(
                    "snapshot %s of volume %s: its export is not served, because the overlay is unusable: %s; run"
                    " pairvol snapshot unexport, and export it again",
                    record.name,
                    record.volume,
                    error,
                )

    async def _load(self, record: SnapshotRecord) -> None:
        if record.number not in self._stored:
            raise SideFileDamaged("its file is missing")
        await self._add(record, await self._store.open(-record.number), Overlay.load)

    async def create(self, record: SnapshotRecord) -> None:
        """Durably create an empty overlay for the export of ``record``."""
        await self.delete(record.number)
        await self._store.check_space(REGION_BYTES, is_overlay=True)
        self._stored.add(record.number)
        await self._add(
            record, await self._store.create(-record.number, _file_bytes(record.size_bytes)), Overlay.format
        )

    async def _add(self, record: SnapshotRecord, file: Volume, prepare: Callable[[Overlay], Awaitable[None]]) -> None:
        overlay = Overlay(file, record, self._snapshots, self._store)
        try:
            await prepare(overlay)
        except BaseException:
            await overlay.close()
            raise
        self._open[record.number] = overlay

    async def delete(self, number: int) -> None:
        """Durably delete the overlay of a snapshot, if it has one."""
        if number in self._open:
            await self._open.pop(number).close()
        if number in self._stored:
            await self._store.delete(-number)
            self._stored.discard(number)

    async def close(self) -> None:
        for overlay in list(self._open.values()):
            await overlay.close()


def _find_data(size_bytes: int) -> int:
    """Return the offset of the data in the overlay of a volume of ``size_bytes``."""
    return count_regions(SECTOR_BYTES + count_regions(size_bytes)) * REGION_BYTES


def _file_bytes(size_bytes: int) -> int:
    return _find_data(size_bytes) + size_bytes
