"""The parts of an array's snapshots that depend on its served volumes: exports, and the space of side files. [IO]"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from storage_model.errors import UserError
from storage_model.nexus import normalise_name
from storage_model.snapshot import UNLIMITED_BYTES, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.serving.served_volume import (
    ServedVolume,
)
from target.array.snapshots.snapshot_exports import SnapshotExports
from target.array.stores.storage import Storage
from target.iscsi.access import AccessRule
from target.runtime.background_tasks import BackgroundTasks, RunningTasks
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.file_store import SideFileDirectory
from target.volumes.store_access import access_store

REVOCATION_WAIT_SECONDS = 2.0  # how long it waits for the exports of a removed host to end
UNEXPORT_WAIT_SECONDS = 10.0  # how long a command waits for the deletion of an export's overlay
TRANSFER_WAIT_SECONDS = 2.0  # how long a write waits for the space of an aborted transfer
_YIELDED = "no space for its side file: a write to a volume on that file system needed the space"


class SnapshotServices:
    """Builds the snapshots of the open ``volumes`` with their exports, and frees the space of temporary ones.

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
        self._aborted_transfer = 0  # the number of the last one for whose space a write has waited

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

    async def _free_snapshot_space(self, name: str) -> bool:
        """Give up one temporary snapshot for a copy to a side file of a volume. Return False if none has space."""
        volume = self._volumes.get(name)
        if volume is None or volume.side_files is None or (device := volume.side_files.device) is None:
            return False

        # A transfer goes first, because it is only repeated. Its deletion keeps the data that older snapshots need.
        for record in self.snapshots.table.list_records():
            is_new = record.kind is SnapshotKind.TRANSFER and record.number > self._aborted_transfer
            if is_new and self._find_side_files(record, device) and self.snapshots.get_used_bytes(record):
                self._aborted_transfer = record.number
                self._tasks.add(task := asyncio.create_task(self._delete_transfer(record)))
                await asyncio.wait([task], timeout=TRANSFER_WAIT_SECONDS)
                return True

        for image, _ in self._list_expendable(device):
            if self.snapshots.get_used_bytes(image):
                await self.snapshots.get_snapshots(image.volume).invalidate(image.number, _YIELDED)
                return True
        return False

    async def _delete_transfer(self, record: SnapshotRecord) -> None:
        with suppress(UserError, VolumeError):  # a failed deletion is logged and repeated
            await self.snapshots.delete(record.number)

    async def _measure_snapshot_room(self, name: str) -> int:
        """Return the bytes that copies to side files can take, or UNLIMITED_BYTES if all data of the volume fits."""
        volume = self._volumes.get(name)
        if volume is None or volume.side_files is None or volume.config.rbd is not None:
            return UNLIMITED_BYTES
        room_bytes = await volume.side_files.measure_room()
        used_bytes = volume.size_bytes
        if (path := volume.backend.regular_file) is not None:
            with suppress(OSError, UserError):
                used_bytes = (await access_store(path, path.stat)).st_blocks * 512
        return UNLIMITED_BYTES if used_bytes <= room_bytes else max(0, room_bytes)

    def free_volume_space(self, loop: asyncio.AbstractEventLoop, device: int) -> None:
        """Drop the temporary snapshots for a write to a volume on a full file system. Blocks, in that write's thread.

        A snapshot without its side file is invalid, so the write need not wait for the event loop or the catalog.
        """
        for image, files in self._list_expendable(device):
            loop.call_soon_threadsafe(self._start_invalidation, image.volume, image.number)
            with suppress(OSError):  # the write fails again
                files.delete_now(image.number)

    def _list_expendable(self, device: int) -> Iterator[tuple[SnapshotRecord, SideFileDirectory]]:
        """Yield the temporary snapshots in a file system that neither a restore nor a lasting snapshot depends on."""
        records = self.snapshots.table.list_records()
        restoring = {each.volume for each in records if each.state is SnapshotState.RESTORING}
        lasting = [each for each in records if not each.kind.is_temporary and each.is_usable]

        for image in records:
            if not image.kind.is_temporary or image.state is not SnapshotState.VALID or image.volume in restoring:
                continue
            if any(each.volume == image.volume and each.number < image.number for each in lasting):
                continue
            files = self._find_side_files(image, device)
            volume = self.snapshots.volumes.get(image.volume)
            if files is not None and volume is not None and not volume.chain.is_pinned:
                yield image, files

    def _find_side_files(self, record: SnapshotRecord, device: int) -> SideFileDirectory | None:
        """Return the directory with the side file of ``record``, if it is in the file system ``device``."""
        volume = self._volumes.get(record.volume)
        files = None if volume is None else volume.side_files
        return files if files is not None and files.device == device else None

    def _start_invalidation(self, name: str, number: int) -> None:
        async def invalidate() -> None:
            with suppress(UserError, VolumeError):  # the volume is closed, or the next write repeats this
                await self.snapshots.get_snapshots(name).invalidate(number, _YIELDED)

        self._tasks.add(asyncio.create_task(invalidate()))
