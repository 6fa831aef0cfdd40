"""The logical unit and the snapshot filter of each volume that an array serves. [IO]"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotState
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Volume, VolumeError
from target.array.backends import BackingStore, has_atomic_writes, is_stalled, persistent_volume_id
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.replication.control.first_contact import FirstContact, Hold
from target.scsi.unit.logical_unit import LogicalUnit, Offline, UnitIdentity
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.file_store import SideFileDirectory, TemporarySideFiles, check_has_no_side_files, directory_beside
from target.snapshots.interfaces import SideFileStore, VolumeSnapshots
from target.snapshots.memory_store import MemorySideFiles
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.closed_volumes import ClosedVolumes
from target.state.metadata_store import MetadataStore, VolumeReservationStore
from target.volumes.block_device import is_block_device
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.network_volume import NetworkVolume

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


log = logging.getLogger("pairvol.snapshot")


class StagedVolume(NamedTuple):
    """A volume that a reload has opened but that hosts cannot see yet."""

    config: VolumeConfig
    unit: LogicalUnit
    volume_id: str


def make_identity(config: VolumeConfig, wwid: str) -> UnitIdentity:
    """Return the identity of an unpaired volume. A paired volume cannot set its vendor, product or revision."""
    return UnitIdentity(wwid, designators=(), **config.inquiry_fields)


def make_unit(
    config: VolumeConfig, volume: Volume, volume_id: str, store: MetadataStore, *, is_persistent: bool
) -> LogicalUnit:
    """Create an unpaired logical unit, and restore its persistent reservations.

    ``is_persistent`` is True if both the volume and ``store`` survive a restart. Otherwise the LU rejects APTPL.
    """
    reservation_store = VolumeReservationStore(store, volume_id)
    unit = LogicalUnit(
        config.lun,
        volume,
        make_identity(config, store.wwid_for(volume_id)),
        reservation_store=reservation_store if is_persistent else None,
        write_protected=config.write_protected,
        removable=config.removable,
        thin=config.thin,
        physical_block_length=config.physical_block_length,
    )
    unit.reservation.apply(reservation_store.load())
    return unit


def find_hold(contact: FirstContact, replica: Replica, *, was_served: bool) -> Offline | None:
    """Return the state of a replica's LU before the first contact with the peer, or None if it may serve hosts.

    ``was_served`` is True if hosts could use the volume before the array had a peer.
    """
    if not replica.record.is_blank or replica.is_rolled_back or (was_served and contact.hold is Hold.STARTING):
        return None
    return {
        Hold.STARTING: Offline(AscAscq.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY, wait=contact.started.wait),
        Hold.PREDECESSOR: Offline(AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED),
        Hold.REQUIRED: Offline(AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED),
    }.get(contact.hold)


class VolumeFilters:
    """The owner of an array's ``snapshots`` and their side files. Without ``state_dir``, they end with the process."""

    def __init__(self, store: MetadataStore, state_dir: Path | None) -> None:
        self._store = store
        self._state_dir = state_dir
        self.snapshots = ArraySnapshots(store, time.time, asyncio.sleep)
        self._directories: dict[str, SideFileDirectory] = {}  # by volume name
        self._closed = ClosedVolumes(store)
        self._units: dict[str, LogicalUnit] = {}  # by volume name
        self._tasks: set[asyncio.Task[None]] = set()
        self.snapshots.is_sanitizing = self._is_sanitizing

    def opening(self, config: VolumeConfig, array: ArrayConfig) -> AbstractAsyncContextManager[None]:
        """Return the context in which a volume's backing store must be opened. Raises UserError."""
        path = None if config.file is None else base_directory(array) / config.file
        if path is not None and self._state_dir is None and not config.write_protected:
            check_has_no_side_files(config.name, path)
        return self._closed.opening(path)

    async def attach(self, config: VolumeConfig, store: BackingStore, problem: str = "") -> None:
        """Put the filter over an open store, before its first write. Raises UserError or VolumeError.

        ``problem``, unless empty, invalidates the snapshots. If the volume has a filter already, its store is being
        replaced, and the caller must switch to the new filter without awaiting.
        """
        name, volume_id = config.name, persistent_volume_id(store)
        old_filter, old_files = self.snapshots.volumes.get(name), self._directories.get(name)
        if isinstance(store, MemoryVolume):
            await self.snapshots.forget(name)  # they were of the previous process's data
        await self._follow_rename(name, volume_id)
        if self._closed.has_changed(volume_id, _get_file(store)):
            problem = problem or "the volume file was modified or restored while the array did not serve it"
        files = await self.open_side_files(config, store)
        await self.snapshots.attach(
            name,
            store,
            files,
            native=None if config.rbd is None else self._make_rbd_snapshots(store, files),
            problem=problem,
            has_atomic_writes=has_atomic_writes(store),
            is_writing_now=lambda: isinstance(store, FileVolume) and store.is_writing,
        )
        if isinstance(files, SideFileDirectory):
            self._directories[name] = files
        if old_filter is None:
            await self._closed.clear(name, volume_id)
        if isinstance(store, FileVolume):
            store.free_space = partial(self._drop_resync_images, asyncio.get_running_loop())
        if old_filter is not None:
            numbers = [record.number for record in self.snapshots.list_records(volume=name)]
            self._spawn(_retire(old_filter, old_files, numbers))  # its disk may never respond

    async def _follow_rename(self, name: str, volume_id: str) -> None:
        old_name = self._closed.get_name(volume_id)
        if (
            old_name
            and old_name not in (name, *self.snapshots.volumes)
            and not self.snapshots.list_records(volume=name)
        ):
            await self.snapshots.rename(old_name, name)

    def _make_rbd_snapshots(self, store: BackingStore, files: SideFileStore) -> VolumeSnapshots:
        """Return Ceph's snapshots. Copy-before-write would miss the writes of other gateways."""
        from target.ceph.rbd_snapshots import RbdSnapshots  # see import_deferred_modules
        from target.ceph.rbd_volume import RbdVolume

        assert isinstance(store, RbdVolume)
        return RbdSnapshots(store, files, has_durable_catalog=self._state_dir is not None)

    async def open_side_files(self, config: VolumeConfig, store: BackingStore) -> SideFileStore:
        """Return the storage for the side files of a volume. Raises UserError."""
        if not isinstance(store, FileVolume | NetworkVolume):
            return MemorySideFiles()
        beside = None if (file := _get_file(store)) is None else directory_beside(file)
        if self._state_dir is None:
            return TemporarySideFiles(Path(tempfile.gettempdir()) if beside is None else beside.parent)
        directory = beside or self._state_dir / "snapshots" / store.volume_id
        files = SideFileDirectory(directory, f"{self._store.identity[:8]}-{store.volume_id}")
        await asyncio.to_thread(files.scan, is_writable=not config.write_protected)
        return files

    def list_directories(self) -> list[Path]:
        """Return the directories with the side files of the snapshots that are not lost."""
        names = dict.fromkeys(record.volume for record in self.snapshots.list_records() if not record.problem)
        return [self._directories[name].directory for name in names if name in self._directories]

    def is_stalled(self, name: str) -> bool:
        """Return True while I/O to a volume's backing store is stalled, or to a side file, for which writes wait."""
        volume, files = self.snapshots.volumes.get(name), self._directories.get(name)
        return (volume is not None and is_stalled(volume.backing)) or (files is not None and files.is_stalled)

    def connect(self, name: str, unit: LogicalUnit) -> None:
        """Make a SANITIZE of ``unit`` erase the snapshots of its volume."""
        self._units[name] = unit
        unit.erase_snapshots = partial(self.snapshots.erase, name, "erased by SANITIZE")

    def _is_sanitizing(self, name: str) -> bool:
        running = self._units[name].operation if name in self._units else None
        return running is not None and running.operation.is_sanitize

    async def close(self, name: str, store: BackingStore, *, has_crashed: bool = False) -> None:
        """Close the snapshots of a volume, if it has a filter, and then its store. Raises VolumeError."""
        was_attached = name in self.snapshots.volumes
        self._units.pop(name, None)
        try:
            await self.snapshots.detach(name)
        finally:
            if (files := self._directories.pop(name, None)) is not None:
                files.close()
            await store.close()
        if was_attached and not has_crashed and self.snapshots.list_records(volume=name):
            if isinstance(store, MemoryVolume):
                await self.snapshots.forget(name)
            else:
                await self._closed.record(name, persistent_volume_id(store), _get_file(store))

    def _drop_resync_images(self, loop: asyncio.AbstractEventLoop, device: int) -> None:
        """Free the space of the resync images on a full file system. Blocks, in the thread of the failed write.

        A snapshot without its side file is invalid, so the write need not wait for the event loop or the catalog.
        """
        records = self.snapshots.list_records()
        restoring = {each.volume for each in records if each.state is SnapshotState.RESTORING}
        restoring |= {name for name, volume in self.snapshots.volumes.copy().items() if volume.chain.is_pinned}
        for image in records:
            files = self._directories.get(image.volume)
            is_image = image.kind is SnapshotKind.RESYNC and image.state is SnapshotState.VALID
            if is_image and files is not None and files.device == device and image.volume not in restoring:
                loop.call_soon_threadsafe(self._spawn, self._invalidate_image(image.volume, image.number))
                with suppress(OSError):  # the write fails again
                    files.delete_now(image.number)

    async def _invalidate_image(self, name: str, number: int) -> None:
        with suppress(UserError, VolumeError):  # the volume is closed, or the next write repeats this
            reason = "no space for its side file: a write to a volume on that file system needed the space"
            await self.snapshots.get_snapshots(name).invalidate(number, reason)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)


def _get_file(store: BackingStore) -> Path | None:
    return store.path if isinstance(store, FileVolume) and not is_block_device(store.path) else None


async def _retire(volume: SnapshotVolume, files: SideFileDirectory | None, numbers: list[int]) -> None:
    """Close the snapshots of a replaced store, and delete their side files if that is still possible."""
    await volume.chain.close()
    with suppress(VolumeError):
        for number in numbers:
            await volume.chain.remove(number)
    if files is not None:
        files.close()
