"""The logical units of an array's exported snapshots. [C]

The snapshot records are the only state. :meth:`SnapshotExports.update` derives the LUs from them after every change,
so an export ends as soon as its snapshot is invalid or its volume is closed.

The writes to an export have a quota, and stop early enough to leave space for the snapshots.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, override

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.snapshot import SnapshotExport, SnapshotRecord, describe_suspicion
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, MediumFailure
from target.configuration.volumes import VolumeConfig
from target.runtime.background_tasks import gather_all
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import ExportOverlay, SnapshotLost, VolumeSnapshots
from target.volume import Volume

if TYPE_CHECKING:
    from target.array.serving.served_volume import ServedVolume

log = logging.getLogger("pairvol.snapshot")

HIGHEST_EXPORT_LUN = 254
"""The highest LUN that Windows scans."""


class ExportedVolume(Volume):
    """The ``Volume`` of the snapshot ``record``. It is writable if it has an ``overlay``, which it does not own.

    After :meth:`end`, every operation raises ``SnapshotLost``, including the reads in flight. Reads also raise
    ``MediumFailure`` while ``find_suspicion`` returns a reason why the snapshot may have wrong data.
    """

    size_bytes: int

    def __init__(
        self,
        record: SnapshotRecord,
        block_length: int,
        snapshots: VolumeSnapshots,
        overlay: ExportOverlay | None,
        find_suspicion: Callable[[], str],
    ) -> None:
        self.size_bytes = record.size_bytes
        self.block_length = block_length
        self._number = record.number
        self._snapshots = snapshots
        self._overlay = overlay
        self._find_suspicion = find_suspicion
        self._has_ended = False

    def end(self) -> None:
        self._has_ended = True

    def _check_exported(self) -> None:
        if self._has_ended:
            raise SnapshotLost("the export has ended")

    def _check_readable(self) -> None:
        self._check_exported()
        if suspicion := self._find_suspicion():
            raise MediumFailure(f"the snapshot needs pairvol volume accept --same-data, because {suspicion}")

    def _require_overlay(self) -> ExportOverlay:
        self._check_exported()
        if self._overlay is None:
            raise MediumFailure("the export is read-only")
        return self._overlay

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        self._check_exported()
        if self._overlay is None:
            data = await self._snapshots.read(self._number, offset_bytes, length_bytes)
        else:
            data = await self._overlay.read(offset_bytes, length_bytes)
        self._check_readable()
        return data

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        self._check_exported()
        if self._overlay is None:
            extents = await self._snapshots.block_status(self._number, offset_bytes, length_bytes)
        else:
            extents = await self._overlay.block_status(offset_bytes, length_bytes, limit=1)
        self._check_readable()
        first = extents[0]
        length = extents[0].length_bytes // self.block_length * self.block_length
        # An overlay's file can have smaller blocks than the volume.
        return [Extent(offset_bytes, length or self.block_length, first.is_mapped or not length)]

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._require_overlay().write(offset_bytes, data, fua=fua)

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._require_overlay().unmap(offset_bytes, length_bytes)

    @override
    async def flush(self) -> None:
        self._check_exported()
        if self._overlay is not None:
            await self._overlay.flush()

    @override
    def unacknowledged(self, extents: Sequence[tuple[int, int]]) -> AbstractContextManager[None]:
        return nullcontext() if self._overlay is None else self._overlay.unacknowledged(extents)

    @override
    async def close(self) -> None:
        self.end()


class _Source(NamedTuple):
    """Everything that the LU of an export depends on."""

    export: SnapshotExport
    snapshots: VolumeSnapshots


class SnapshotExports:
    """The exports of the ``snapshots`` of ``volumes``. Call :meth:`update` after a snapshot record has changed.

    ``volume_units`` has the LUs of the array's volumes. This class adds its own to ``units``, the LUs of ``server``.
    """

    def __init__(
        self,
        volumes: Mapping[str, ServedVolume],
        volume_units: Mapping[int, LogicalUnit],
        snapshots: ArraySnapshots,
        server: DeviceServer,
        units: dict[int, LogicalUnit],
    ) -> None:
        self._volumes = volumes
        self._volume_units = volume_units
        self._snapshots = snapshots
        self._server = server
        self._units = units
        self._served: dict[_Source, ExportedVolume] = {}
        self._changing: dict[int, Collection[int]] = {}  # the LUNs that they will get, by snapshot number

    def list_luns(self) -> dict[int, SnapshotRecord]:
        """Return the exported snapshots by LUN, including those that are not served at the moment."""
        return {each.export.lun: each for each in self._snapshots.table.list_exported() if each.export is not None}

    def is_served(self, record: SnapshotRecord) -> bool:
        return any(source.export == record.export for source in self._served)

    def choose_luns(self, count: int, host: str, preferred: Sequence[int]) -> list[int]:
        """Return ``count`` ascending LUNs that are free. Raises UserError.

        The ``preferred`` LUNs come first, in their order. The last are those at which ``host`` remembers a disk,
        because an operator must then reattach it.
        """
        used = {*self.list_luns(), *self._volume_units, *chain.from_iterable(self._changing.values())}
        free = [lun for lun in range(1, HIGHEST_EXPORT_LUN + 1) if lun not in used]
        if len(free) < count:
            raise UserError(
                f"the export needs {count} free LUNs up to {HIGHEST_EXPORT_LUN}, but there are {len(free)}",
                fix="unexport another snapshot, or remove a volume",
            )

        known = self._server.attachments.list_known_luns(host)
        ranks = {lun: rank for rank, lun in enumerate(preferred)}
        free.sort(key=lambda lun: (lun in known, ranks.get(lun, len(ranks))))
        return sorted(free[:count])

    async def export(self, record: SnapshotRecord, exports: Mapping[str, SnapshotExport]) -> None:
        """Export the snapshot of ``record``, with ``exports`` by volume name. Raises UserError or VolumeError."""
        with self._excluding_changes(record, [each.lun for each in exports.values()]):
            await self._snapshots.export(record.number, exports)

    async def unexport(self, record: SnapshotRecord) -> None:
        """End the export of the snapshot of ``record``, if it has one. Raises UserError or VolumeError."""
        with self._excluding_changes(record):
            await self._snapshots.unexport(record.number)

    @contextmanager
    def _excluding_changes(self, record: SnapshotRecord, luns: Collection[int] = ()) -> Iterator[None]:
        """Reserve a snapshot and ``luns``. This is no lock, so that a stalled disk delays no other export."""
        if record.number in self._changing:
            raise UserError(
                f"the export of snapshot {record.name} is being changed", fix="wait until that has finished"
            )
        self._changing[record.number] = luns
        try:
            yield
        finally:
            del self._changing[record.number]

    async def revoke(self, hosts: Collection[str]) -> None:
        """End all exports to ``hosts``, which have been removed. Raises UserError or VolumeError."""
        records = self._snapshots.table.list_exported()
        revoked = {each.number: each for each in records if each.export is not None and each.export.host in hosts}
        for record in revoked.values():
            log.warning("snapshot %s of %s: ending its export, because its host was removed", record.name, record.scope)
        await gather_all(map(self.unexport, revoked.values()))

    def check_luns_free(self, volumes: Collection[VolumeConfig]) -> None:
        """Raise UserError if one of ``volumes`` has the LUN of an export that is being served."""
        exported = self.list_luns()
        for volume in volumes:
            if (record := exported.get(volume.lun)) and self.is_served(record):
                command = format_command("pairvol snapshot unexport {} {}", record.scope, record.name)
                raise UserError(
                    f"volume {volume.name}: LUN {volume.lun} belongs to an exported snapshot",
                    fix=f"choose another LUN, or run {command}",
                )

    def update(self) -> None:
        """Add and remove LUs, so that every export that can be served is."""
        wanted = dict(self._list_servable())
        for source in [each for each in self._served if each not in wanted]:
            self._served.pop(source).end()
            del self._units[source.export.lun]
            self._server.on_inventory_changed(source.export.lun)
            del self._server.nexuses.private_luns[source.export.lun]
            log.info("LUN %d: no longer exported to %s", source.export.lun, source.export.host)
        for source, record in wanted.items():
            if source not in self._served:
                self._serve(source, record)

    def _list_servable(self) -> Iterator[tuple[_Source, SnapshotRecord]]:
        for lun, record in self.list_luns().items():
            volume = self._volumes.get(record.volume)
            export = record.export
            if volume is None or export is None or self._volume_units.get(volume.config.lun) is not volume.unit:
                continue
            if lun in self._volume_units:  # the configuration was edited while the array was stopped
                continue
            if not export.is_writable or volume.filter.chain.overlays.get(record.number) is not None:
                yield _Source(export, volume.filter.chain), record

    def _find_suspicion(self, number: int) -> str:
        """Return the reason why a snapshot needs acceptance, or "". Any of its volumes counts, as for a new export."""
        return describe_suspicion(self._snapshots.table.list_records(number=number))

    def _serve(self, source: _Source, record: SnapshotRecord) -> None:
        """Create the LU of an export, which only the export's host can see."""
        export, snapshots = source
        origin = self._volumes[record.volume]
        overlay = snapshots.overlays.get(record.number)
        find_suspicion = partial(self._find_suspicion, record.number)
        volume = ExportedVolume(record, origin.filter.block_length, snapshots, overlay, find_suspicion)

        self._served[source] = volume
        self._server.nexuses.private_luns[export.lun] = export.host
        unit = self._units[export.lun] = LogicalUnit(
            export.lun,
            origin.backend.decrypt(volume, can_replace_key=False),  # the key is that of its volume
            make_export_identity(export),
            write_protected=not export.is_writable,
            physical_block_length=origin.config.physical_block_length,
            tuning=origin.unit.tuning,
        )

        unit.is_snapshot = True
        self._server.on_inventory_changed(export.lun)
        log.info("snapshot %s of volume %s: exported to %s as LUN %d", record.name, origin.name, export.host, unit.lun)


def make_export_identity(export: SnapshotExport) -> UnitIdentity:
    """Return the identity of an export. Its product ID lets hosts give it multipath settings of its own."""
    return UnitIdentity(export.serial, product="SNAPSHOT")
