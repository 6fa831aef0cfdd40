"""The parts of an array's snapshots that depend on its served volumes: exports, and the space of side files. [IO]"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from storage_model.errors import UserError
from storage_model.nexus import normalise_name
from storage_model.snapshot import UNLIMITED_BYTES, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.served_volume import (
    ServedVolume,
)
from target.array.snapshot_exports import SnapshotExports
from target.array.storage import Storage
from target.iscsi.access import AccessRule
from target.runtime.background_tasks import BackgroundTasks, RunningTasks
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.eviction import Eviction
from target.snapshots.file_store import SideFileDirectory
from target.volumes.store_access import access_store

REVOCATION_WAIT_SECONDS = 2.0  # how long it waits for the exports of a removed host to end
UNEXPORT_WAIT_SECONDS = 10.0  # how long a command waits for the deletion of an export's overlay
WRITE_ROOM_BYTES = 4 << 20  # the free space for which manual snapshots in the reserve are given up


class SnapshotServices:
    """Builds the snapshots of the open ``volumes`` with their exports, and frees space for them or from them.

    ``volumes``, ``units`` and ``visible_units`` are the live tables of ``ServedVolumes``. ``tasks`` receives the work
    that continues in the background.
    """

    def __init__(
        self,
        volumes: Mapping[str, ServedVolume],
        units: dict[int, LogicalUnit],
        visible_units: dict[int, LogicalUnit],
        storage: Storage,
        server: DeviceServer,
        tasks: BackgroundTasks,
    ) -> None:
        self._volumes = volumes
        self._tasks = tasks
        self._point_restores = storage.point_restores

        self.snapshots = ArraySnapshots(
            storage.metadata,
            time.time,
            asyncio.sleep,
            on_changed=lambda: self.exports.update(),
            is_sanitizing=self._is_sanitizing,
            free_space=self._free_snapshot_space,
            measure_room=self._measure_snapshot_room,
            is_overwritten=lambda volume: volume in storage.point_restores.by_volume,
            last_deleted=storage.metadata.last_deleted_snapshot,
        )
        self.exports: SnapshotExports = SnapshotExports(volumes, units, self.snapshots, server, visible_units)
        self.eviction = Eviction(self.snapshots, time.monotonic, self.exports.shares_space)
        self._unexports = RunningTasks()  # at most one for each snapshot

    def list_side_files(self) -> dict[str, SideFileDirectory]:
        """Return the directories with the side files of the snapshots that are not lost, by volume name."""
        names = {record.volume for record in self.snapshots.table.list_records() if not record.problem}
        return {name: each.side_files for name, each in self._volumes.items() if each.side_files and name in names}

    async def revoke_exports(self, rules: Sequence[AccessRule], old_rules: Sequence[AccessRule] = ()) -> None:
        """End the exports to the hosts that ``rules`` do not admit, or that only ``old_rules`` name.

        Waits only briefly, because the disk of an overlay may be stalled.
        """
        removed = {normalise_name(rule.initiator) for rule in old_rules}
        removed -= {normalise_name(rule.initiator) for rule in rules}
        hosts = {record.export.host for record in self.snapshots.table.list_exported() if record.export is not None}

        def is_admitted(host: str) -> bool:
            # An array without rules admits every host.
            return not rules or any(rule.matches_name(host) for rule in rules)

        revoked = {host for host in hosts if host in removed or not is_admitted(host)}
        if revoked:
            task = asyncio.create_task(self.exports.revoke(revoked))
            self._tasks.add(task)
            await asyncio.wait([task], timeout=REVOCATION_WAIT_SECONDS)

    async def unexport(self, record: SnapshotRecord) -> None:
        """End the export of a snapshot. Raises UserError or VolumeError.

        If the disk of an overlay is stalled, its deletion continues in the background.
        """
        task = asyncio.create_task(self.exports.unexport(record))
        self._unexports.add(task)
        ended, _ = await asyncio.wait([task], timeout=UNEXPORT_WAIT_SECONDS)
        if ended:
            task.result()
        elif any(each.export for each in self.snapshots.table.list_records(number=record.number)):
            raise UserError(
                "the state directory does not respond; the export ends when it does", fix="see pairvol health"
            )

    def _is_sanitizing(self, name: str) -> bool:
        running = self._volumes[name].unit.operation if name in self._volumes else None
        return running is not None and running.operation.is_sanitize

    async def _free_snapshot_space(self, volume: str, missing_bytes: int) -> bool:
        """Free space for a copy to a side file of ``volume``. Return False if only invalidation is left."""
        with suppress(VolumeError):
            if await self.exports.discard_overlays(volume):
                return True
        return await self.eviction.free_space(volume, missing_bytes)

    async def _measure_snapshot_room(self, name: str) -> int:
        """Return the bytes that copies to side files can take, or UNLIMITED_BYTES if all data of the volume fits."""
        volume = self._volumes.get(name)
        if volume is None or volume.side_files is None or volume.config.rbd is not None:
            return UNLIMITED_BYTES
        room_bytes = await volume.side_files.measure_room() + self.eviction.count_evictable_bytes(name)
        used_bytes = volume.size_bytes
        if (path := volume.backend.regular_file) is not None:
            with suppress(OSError, UserError):
                used_bytes = (await access_store(path, path.stat)).st_blocks * 512
        return UNLIMITED_BYTES if used_bytes <= room_bytes else max(0, room_bytes)

    def free_volume_space(self, loop: asyncio.AbstractEventLoop, device: int) -> None:
        """Free the space of snapshots for a write to a volume on a full file system. Blocks, in that write's thread.

        A snapshot without its side file is invalid, so the write need not wait for the event loop or the catalog.
        """
        self._drop_resync_images(loop, device)

        records = self.snapshots.table.list_records()
        if self._point_restores.by_volume or any(each.state is SnapshotState.RESTORING for each in records):
            return  # the write may be that of a restore, which fails instead
        for volume in list(self._volumes.values()):
            if volume.side_files is not None and volume.side_files.device == device:
                with suppress(OSError):  # the write fails again
                    self._reclaim_reserve(loop, volume, volume.side_files)

    def _reclaim_reserve(self, loop: asyncio.AbstractEventLoop, volume: ServedVolume, files: SideFileDirectory) -> None:
        """Drop the oldest snapshots of a volume that is using the reserve, unless they are too small. Blocks."""
        chain = volume.filter.chain
        records = self.snapshots.table.list_records(volume=volume.name)
        valid = [each.number for each in records if each.is_usable]
        if not chain.is_using_reserve or chain.is_pinned or sum(map(chain.get_used_bytes, valid)) < WRITE_ROOM_BYTES:
            return

        free_bytes = files.measure_free_now()  # only once, because some file systems report freed space late
        for number in valid:
            if free_bytes >= WRITE_ROOM_BYTES:
                break
            free_bytes += chain.get_used_bytes(number)
            loop.call_soon_threadsafe(self._start_invalidation, volume.name, number)
            files.discard_now(number)

    def _drop_resync_images(self, loop: asyncio.AbstractEventLoop, device: int) -> None:
        """Drop the temporary snapshots in a file system, unless an older manual one depends on them. Blocks."""
        records = self.snapshots.table.list_records()
        restoring = {each.volume for each in records if each.state is SnapshotState.RESTORING}
        manual = [each for each in records if each.kind is SnapshotKind.USER and each.is_usable]

        for image in records:
            if any(each.volume == image.volume and each.number < image.number for each in manual):
                continue
            volume = self._volumes.get(image.volume)
            if volume is None or volume.side_files is None or volume.side_files.device != device:
                continue

            is_image = image.kind.is_temporary and image.state is SnapshotState.VALID
            if is_image and volume.name not in restoring and not volume.filter.chain.is_pinned:
                loop.call_soon_threadsafe(self._start_invalidation, volume.name, image.number)
                with suppress(OSError):  # the write fails again
                    volume.side_files.delete_now(image.number)

    def _start_invalidation(self, name: str, number: int) -> None:
        async def invalidate() -> None:
            with suppress(UserError, VolumeError):  # the volume is closed, or the next write repeats this
                reason = "no space for its side file: a write to a volume on that file system needed the space"
                await self.snapshots.get_snapshots(name).invalidate(number, reason)

        self._tasks.add(asyncio.create_task(invalidate()))
