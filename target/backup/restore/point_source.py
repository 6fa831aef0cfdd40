"""A recovery point as the source of a restore, which writes the differences straight to the volumes. [IO]

1. :meth:`PointSource.begin` stores the restore, and takes a snapshot of the present data if that is wanted.
2. The last block of each volume gets a *marker*, as for a snapshot (``target.snapshots.write_back``).
3. The copy writes the regions whose digests differ, or that cannot be read. It keeps back that of the marker.
4. When all volumes match their checksums and are flushed, the regions of the markers are written.

A restore that continues repeats steps 2 to 4, and so transfers only what is missing. If it finds no marker, the volumes
are either restored, or are not those that it was writing. It then changes nothing, and succeeds only in the first case.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from hashlib import sha256

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import PointRestore, SnapshotKind
from storage_model.volume import MediumFailure, VolumeError
from target.array.restores.restore_sources import ListChanges, RemoteSource, RestoreProgress, UnfinishedPoint
from target.array.serving.served_volume import ServedVolume
from target.array.volumes import ServedVolumes
from target.backup.data_path.copier import Copier
from target.backup.data_path.overwrite import RestoredImage, RestoreWrites, UnexpectedData
from target.backup.data_path.transfer import download
from target.backup.model.protocol import RecoveryPoint, VaultAccess
from target.snapshots.write_back import Marker

_POLL_SECONDS = 0.1


class PointOrder(Message, frozen=True):
    """The confirmed restore of a recovery point. ``record`` is what each volume stores of it."""

    record: PointRestore
    volumes: dict[str, str]
    """The name of each volume in the point, by its name at this site."""
    snapshot: str = ""
    """The name for the snapshot of the present data of ``snapshot_volumes``."""
    snapshot_volumes: tuple[str, ...] = ()
    rewritten: tuple[str, ...] = ()
    """The volumes whose disks have lost writes. They are not compared, because a cache may hide the loss."""
    kept_wwids: dict[str, str] | None = None
    """The WWID of each volume before the command, or None if they get new ones."""
    accepts_damage: bool = False

    def select(self, names: Collection[str]) -> PointOrder:
        """Return the order for only the volumes ``names``."""
        return replace(
            self,
            volumes={name: each for name, each in self.volumes.items() if name in names},
            snapshot_volumes=tuple(each for each in self.snapshot_volumes if each in names),
            rewritten=tuple(each for each in self.rewritten if each in names),
            kept_wwids=self.kept_wwids and {name: each for name, each in self.kept_wwids.items() if name in names},
        )


class PointSource(UnfinishedPoint, RemoteSource):
    """The restore of ``point`` from ``vault``. The point has the present damage of the volumes of ``order``."""

    has_coarse_changes = True  # the differences are known only after the download

    def __init__(self, volumes: ServedVolumes, vault: VaultAccess, point: RecoveryPoint, order: PointOrder) -> None:
        super().__init__(volumes, order.record, list(order.volumes))
        self._vault = vault
        self._order = order
        self.point = point
        """After the restore, its ``damaged`` has the ranges that are zeros instead."""

    @property
    def has_begun(self) -> bool:
        stored = self.list_stored()
        return len(stored) == len(self.volumes) and all(
            each.marker_offset_bytes is not None for each in stored.values()
        )

    def check(self) -> None:
        """Do nothing, because the vault has verified the point."""

    async def hold(self, lapsing: Collection[str]) -> None:
        """Store the restore before any other step, so that no volume serves what its store has meanwhile."""
        records = {name: replace(self._make_record(name), can_lapse=name in lapsing) for name in self.volumes}
        await self._stored.save(records)

    def _make_record(self, name: str) -> PointRestore:
        if name in self._volumes:
            return replace(self._order.record, volume_id=self._volumes[name].backend.volume_id)
        return replace(self._order.record, volume_id=self._stored.by_volume.get(name, self._order.record).volume_id)

    async def begin(self, mark_changes: Callable[[ListChanges], Awaitable[None]], wwids: Mapping[str, str]) -> None:
        """Durably record the restore, save the present data as a snapshot if ordered, and write the markers.

        ``mark_changes`` sets the dirty bits of the pairs. ``wwids`` has the new WWIDs by volume name, and is empty with
        ``--keep-wwid``.
        """

        async def list_all(name: str) -> list[tuple[int, int]]:
            return [(0, _get_size(self._volumes[name]))]  # the resync compares them, and sends only the differences

        order = self._order
        was_stored = bool(self.list_stored())
        if not was_stored:
            for name in self.volumes:
                await _check_writable(self._volumes[name])
        await mark_changes(list_all)

        # With --keep-wwid, return to any WWID that a takeover or a new store has changed since the plan.
        kept = (order.kept_wwids or {}).items()
        wwids = wwids or {name: wwid for name, wwid in kept if wwid != self._volumes[name].unit.identity.serial}
        records = {name: replace(self._make_record(name), wwid=wwids.get(name, "")) for name in self.volumes}
        await self._stored.save(records)

        try:
            await self._take_snapshot()
        except UserError, VolumeError:
            if not was_stored:  # nothing has changed, so the volumes can serve again
                await self.end()
            raise

        # A marker in the last block shows that a volume is half restored. The markers are written after the snapshot,
        # which must not contain them. Storing their offsets makes `has_begun` true.
        offsets = {name: _get_size(self._volumes[name]) - self._volumes[name].config.block_length for name in records}
        for name, offset_bytes in offsets.items():
            await self._make_marker(offset_bytes).write(self._volumes[name].filter)
        await self._stored.save({name: replace(records[name], marker_offset_bytes=offsets[name]) for name in records})

    async def _take_snapshot(self) -> None:
        """Take the ordered snapshot, unless an earlier attempt has completed it. Raises UserError or VolumeError."""
        order = self._order
        names = order.snapshot_volumes
        if not names:
            return

        # A failed attempt leaves a record of the same name, which keeps no data, until its deletion has ended.
        snapshots = self._volumes.snapshots
        usable = [each.name for each in snapshots.table.list_records(volume=names[0]) if each.is_usable]
        if order.snapshot not in usable:
            scope = order.record.scope.partition("@")[0]  # without the vault's name for the source
            await snapshots.create(names, scope, order.snapshot, SnapshotKind.USER)
            await self._volumes.stamps.stamp(names)

    async def is_half_restored(self) -> bool:
        """Return True if the restore has begun, and a volume has its marker. Raises UserError or VolumeError."""
        markers = self._list_markers().items()
        return any([await marker.is_in(self._volumes.require(name).filter) for name, marker in markers])

    def _list_markers(self) -> dict[str, Marker]:
        offsets = {name: each.marker_offset_bytes for name, each in self.list_stored().items()}
        return {name: self._make_marker(offset) for name, offset in offsets.items() if offset is not None}

    def _make_marker(self, offset_bytes: int) -> Marker:
        return Marker(offset_bytes, sha256(f"pairvol restore {self._order.record.id}".encode()).digest())

    async def write_back(self, progress: RestoreProgress) -> None:
        """Copy the differing regions of the point to the volumes, and overwrite their markers last. Raises UserError.

        A marker is a block that shows that its volume is half restored. If no volume has its marker, they are either
        restored already or have other data. They are then only compared, and any difference is an error.
        """
        may_write = await self.is_half_restored()
        targets: dict[str, RestoredImage] = {}
        for name, marker in self._list_markers().items():
            volume = self._volumes.require(name)
            if may_write:
                # An interrupted attempt may already have overwritten some of the markers.
                await marker.write(volume.filter)
            # A disk that has lost writes is rewritten in full, because a cache may hide the loss from a comparison.
            is_compared = name not in self._order.rewritten or not may_write
            writes = RestoreWrites(marker.offset_bytes // REGION_BYTES, may_write)
            targets[self._order.volumes[name]] = RestoredImage(_get_size(volume), volume.filter, is_compared, writes)

        try:
            await self._download(targets, progress)
        except UnexpectedData:
            raise UserError(
                "a volume was replaced or written since the restore was interrupted",
                fix=f"to overwrite it, run {self.request.format()}",
            ) from None

        # The markers may disappear only when all other data of all volumes is durable.
        await self._flush()
        for target in targets.values():
            await target.write_marker_region()
        await self._flush()
        progress.written_bytes = sum(each.writes.written_bytes for each in targets.values())

    async def _download(self, targets: Mapping[str, RestoredImage], progress: RestoreProgress) -> None:
        """Run the copy until it ends or is aborted. No write is in flight afterwards."""
        copier = Copier()
        accepts_damage = self._order.accepts_damage
        task = asyncio.create_task(download(self._vault, self.point, targets, copier, accepts_damage=accepts_damage))
        try:
            while not task.done():
                await asyncio.wait([task], timeout=_POLL_SECONDS)
                progress.total_bytes = copier.total_bytes
                progress.done_bytes = copier.done_bytes
                progress.check_wanted()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            # The writes are shielded from that cancellation.
            writes = [write for target in targets.values() for write in target.writes.running]
            await asyncio.gather(*writes, return_exceptions=True)
        self.point = task.result()

    async def _flush(self) -> None:
        for name in self.volumes:
            await self._volumes.require(name).flush_and_stamp(should_flush=True)


async def _check_writable(volume: ServedVolume) -> None:
    """Rewrite the last block, so that a disk that takes no writes is refused while its volume still serves."""
    block_bytes = volume.config.block_length
    offset_bytes = _get_size(volume) - block_bytes
    try:
        data = await volume.filter.read(offset_bytes, block_bytes)
    except MediumFailure:  # a bad block, which the restore overwrites
        return
    try:
        await volume.filter.write(offset_bytes, bytes(data))
        await volume.filter.flush()
    except MediumFailure as error:
        problem = f"volume {volume.name} cannot be written: {error}"
        raise UserError(problem, fix="repair its disk, or restore that volume to another with --file PATH") from None


def _get_size(volume: ServedVolume) -> int:
    """Return the size in bytes that hosts see. The store of a replica may be larger."""
    return volume.unit.volume.size_bytes
