"""The copy-on-write overlays that receive the writes to the writable exports of a volume's snapshots. [C]

An overlay is a sparse side file, stored under the negated number of its snapshot. It has the map of ``CopyOnWrite``,
and then the data of each region, at its offset in the volume.

A change that would exceed the export's quota fails with ``SpaceExhausted``.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import override

from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, Extent, SpaceExhausted, VolumeError
from target.snapshots.copy_on_write import CopyOnWrite, measure_map
from target.snapshots.interfaces import SideFileStore, SnapshotLost, VolumeSnapshots
from target.snapshots.side_file import SideFileDamaged
from target.volume import Volume

log = logging.getLogger("pairvol.snapshot")

_MAGIC = b"PVOVER01"


class Overlay(CopyOnWrite):
    """The data of the snapshot ``record``, with the changes in ``file``."""

    def __init__(self, file: Volume, record: SnapshotRecord, snapshots: VolumeSnapshots, store: SideFileStore) -> None:
        assert record.export is not None
        identity = _MAGIC + record.export.serial.encode()
        super().__init__(file, identity, record.size_bytes, measure_map(record.size_bytes))
        self._is_closed = False
        self._number = record.number
        self._snapshots = snapshots
        self._check_space = partial(store.check_space, is_low_priority=True)
        self._quota_bytes = record.export.quota_bytes

    @property
    @override
    def size_bytes(self) -> int:
        return self._base_bytes

    @property
    @override
    def _store(self) -> Volume:
        if self._is_closed:
            raise SnapshotLost("the export has ended")
        return self.backing

    @property
    @override
    def _map(self) -> Volume:
        return self._store

    @override
    async def _read_base(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self._snapshots.read(self._number, offset_bytes, length_bytes)

    @override
    async def _get_base_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self._snapshots.block_status(self._number, offset_bytes, length_bytes)

    @override
    async def _admit(self, copied_bytes: int) -> None:
        if self.used_bytes + len(self._copies) * REGION_BYTES > self._quota_bytes:
            raise SpaceExhausted(f"the export has used its quota of {format_bytes(self._quota_bytes)}")
        if copied_bytes:
            await self._check_space(copied_bytes)

    @override
    async def load(self) -> None:
        if self._store.size_bytes != _file_bytes(self._base_bytes):
            raise SideFileDamaged(f"it has {self._store.size_bytes} bytes, not {_file_bytes(self._base_bytes)}")
        await super().load()

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._check_space(len(data))
        start = self._data_at + offset_bytes
        await self._change(offset_bytes, len(data), lambda: self._store.write(start, data, fua=fua))

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        start = self._data_at + offset_bytes
        await self._change(offset_bytes, length_bytes, lambda: self._store.unmap(start, length_bytes))

    @override
    async def flush(self) -> None:
        await self._store.flush()

    @override
    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            with suppress(VolumeError):  # as after a power loss, only unflushed writes are lost
                await self.backing.close()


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
        # The store numbers an overlay file with the negated number of its snapshot.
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
        await self._store.check_space(REGION_BYTES, is_low_priority=True)
        self._stored.add(record.number)
        file = await self._store.create(-record.number, _file_bytes(record.size_bytes))
        await self._add(record, file, Overlay.format)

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


def _file_bytes(size_bytes: int) -> int:
    return measure_map(size_bytes) + size_bytes
