"""The volume through which a host reads an exported snapshot. [C]"""

from collections.abc import Sequence

from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, Extent, MediumFailure, Volume
from target.snapshots.interfaces import ExportOverlay, SnapshotLost, VolumeSnapshots


class BasicVolume:
    """``volume`` without its optional interfaces. An export must not replace the key that it shares with its volume."""

    def __init__(self, volume: Volume) -> None:
        self.size_bytes, self.block_length = volume.size_bytes, volume.block_length
        self.read, self.write, self.flush = volume.read, volume.write, volume.flush
        self.unmap, self.block_status, self.close = volume.unmap, volume.block_status, volume.close


class ExportedVolume:
    """The ``Volume`` of the snapshot ``record``. It is writable if it has an ``overlay``, which it does not own.

    After :meth:`end`, every operation raises ``SnapshotLost``, including the reads in flight.
    """

    def __init__(
        self, record: SnapshotRecord, block_length: int, snapshots: VolumeSnapshots, overlay: ExportOverlay | None
    ) -> None:
        self.size_bytes, self.block_length = record.size_bytes, block_length
        self._number = record.number
        self._snapshots = snapshots
        self._overlay = overlay
        self._has_ended = False

    def end(self) -> None:
        self._has_ended = True

    def _check_exported(self) -> None:
        if self._has_ended:
            raise SnapshotLost("the export has ended")

    def _require_overlay(self) -> ExportOverlay:
        self._check_exported()
        if self._overlay is None:
            raise MediumFailure("the export is read-only")
        return self._overlay

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        self._check_exported()
        if self._overlay is None:
            data = await self._snapshots.read(self._number, offset_bytes, length_bytes)
        else:
            data = await self._overlay.read(offset_bytes, length_bytes)
        self._check_exported()
        return data

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        self._check_exported()
        if self._overlay is None:
            extents = await self._snapshots.block_status(self._number, offset_bytes, length_bytes)
        else:
            extents = await self._overlay.block_status(offset_bytes, length_bytes)
        self._check_exported()
        first, length = extents[0], extents[0].length_bytes // self.block_length * self.block_length
        # An overlay's file can have smaller blocks than the volume.
        return [Extent(offset_bytes, length or self.block_length, first.is_mapped or not length)]

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._require_overlay().write(offset_bytes, data)
        if fua:
            await self.flush()

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._require_overlay().unmap(offset_bytes, length_bytes)

    async def flush(self) -> None:
        self._check_exported()
        if self._overlay is not None:
            await self._overlay.flush()

    async def close(self) -> None:
        self.end()
