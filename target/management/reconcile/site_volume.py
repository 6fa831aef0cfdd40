"""One volume of this site, and the changes that the commands and the reconciler make to its record. [IO]

Each change is one write of the site record, and one reload. A hand-written volume has no record, and cannot be changed.
"""

import asyncio
import logging
import os
import tempfile
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.options.sizes import format_exact_size
from storage_model.reservations.persistent import PersistentReservation
from storage_model.shell import format_command
from storage_model.snapshot import SnapshotState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.reload import Preparation, Reloader, Undoing
from target.array.stores.backends import BackingStore
from target.catalog.settings import VolumeSettings
from target.catalog.versions import Change
from target.ceph.rbd_volume import RbdVolume
from target.configuration.config import ArrayConfig
from target.configuration.lun_history import first_free
from target.configuration.pair_parameters import check_sizes
from target.configuration.site_record import DefaultStore, SiteRecord, Store, VolumeRecord
from target.configuration.volume_files import base_directory, check_not_reserved
from target.configuration.volumes import Pending, PointUse, SourcePoint, VolumeConfig
from target.management.reconcile.stores import (
    choose_unused_store,
    delete_erased_file,
    delete_file,
    delete_store,
    make_absolute,
    make_relative,
    open_pool,
    store_exists,
)
from target.replication.control.control import PairControl
from target.replication.replica import divergence, quorum_state
from target.state.content_record import ContentRecord
from target.volumes.companions.companion_files import is_taken
from target.volumes.file_volume import FileVolume
from target.volumes.network.network_volume import NetworkVolume
from target.volumes.opening.file_opening import declare_raw, probe_file
from target.volumes.opening.private_files import adopt_file, check_can_be_private
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store

log = logging.getLogger("pairvol.management")

_DISCARD_SECONDS = 3.0  # how long the erasure of an image may keep the reconciler from its other work


class SiteVolume:
    """The volume ``name`` at this site, which need not exist. Methods raise UserError, and then change nothing."""

    def __init__(self, array: Array, reloader: Reloader, name: str) -> None:
        self._array = array
        self._reloader = reloader
        self.name = name

    @property
    def config(self) -> VolumeConfig | None:
        """The volume's configuration, also if it is offline."""
        if (served := self._array.volumes.get(self.name)) is not None:
            return served.config
        return _find_volume(self._reloader.config, self.name)

    @property
    def control(self) -> PairControl | None:
        """The control of the volume's pair, or None if it has no pair or is offline."""
        served = self._array.volumes.get(self.name)
        return None if served is None else served.control

    @property
    def path(self) -> Path | None:
        """The absolute path of the volume's file or device, if it has one."""
        file = None if (volume := self.config) is None else volume.file
        return None if file is None else Path(os.path.abspath(self.base / file))

    @property
    def mount_point(self) -> Path | None:
        """The mount point below which the volume's file was opened, or None if it has no open file."""
        served = self._array.volumes.get(self.name)
        return None if served is None else served.backend.mount_point

    @property
    def record(self) -> VolumeRecord | None:
        """The volume's record, or None if it is hand-written or does not exist."""
        return self._reloader.record.volumes.get(self.name)

    @property
    def origin(self) -> Change | None:
        """The change that added the volume to the catalog, or None unless commands have given it a pair."""
        return None if self.record is None else self.record.origin

    @property
    def has_served_alone(self) -> bool:
        """True if the replica has taken over without the peer, or has acknowledged writes that the peer lacks."""
        if (control := self.control) is None:
            return False
        replica = control.replica
        record = control.replica.record
        has_written = record.committed.s_vol_writable and divergence.has_unmirrored_writes(replica)
        return has_written or control.serial in record.ahead or record.committed.superseded not in ("", control.serial)

    @property
    def has_snapshots(self) -> bool:
        records = self._array.snapshots.table.list_records(volume=self.name)
        return any(not each.kind.is_temporary and each.state is SnapshotState.VALID for each in records)

    @property
    def base(self) -> Path:
        """The absolute directory to which relative paths refer."""
        return Path(os.path.abspath(base_directory(self._array.config)))

    def require(self) -> VolumeConfig:
        """Return the volume's configuration. Raises UserError if there is no such volume."""
        if (volume := self.config) is None:
            raise UnknownName(
                f"there is no volume {self.name}{suggest_name(self.name, self._array.volumes)}", self.name
            )
        return volume

    def list_reserving_hosts(self) -> list[str]:
        """Return the hosts that have reserved the volume, are registered with it, or own it as a quorum disk."""
        reservation = self._array.units[self.require().lun].reservation
        control = self.control
        persistent = reservation.persistent
        owner = control and quorum_state.get_owner(control.replica)
        nexuses = (*persistent.registrations, persistent.holder, reservation.holder, owner.nexus if owner else None)
        return sorted({nexus.initiator_name for nexus in nexuses if nexus is not None})

    def list_users(self) -> list[str]:
        """Return the hosts that are logged in, may see the volume, and have used or identified it."""
        return sorted(set(self._array.list_initiators(self.require().lun)))

    # Creation

    async def choose_store(self, settings: VolumeSettings) -> Store:
        """Return an unused store in the site's default place."""
        if (place := self._reloader.record.default_store).pool:
            return await self._choose_unused_store(place, settings)
        return Store(file=str(await self.choose_file(settings, None)))

    async def choose_file(
        self, settings: VolumeSettings, requested: str | None, *, is_read_only: bool = False, is_raw: bool = False
    ) -> Path:
        """Return the usable absolute path for a new volume: ``requested``, or else an unused one."""
        place = DefaultStore(self._reloader.record.default_store.directory)
        path = Path(requested or (await self._choose_unused_store(place, settings)).location)
        if (owner := self.list_locations().get(str(path))) is not None:
            raise UserError(f"{path} is the file of volume {owner}", fix="choose another file")
        await access_store(path, partial(check_not_reserved, self._array.config, self.name, path))
        volume_id = await access_store(path, partial(_probe_new_file, path, settings, is_read_only, is_raw))
        await self._array.storage.served_files.check_not_copy(path, volume_id, self.name, self._reloader.config.volumes)
        return path

    async def _choose_unused_store(self, place: DefaultStore, settings: VolumeSettings) -> Store:
        return await choose_unused_store(place, self.base, self.name, settings, self.list_locations())

    def list_locations(self) -> dict[str, str]:
        """Return the name of each volume of the site that has a backing store, by the path or URL of that."""
        base = self.base
        stores = {each.name: find_store(each, base) for each in self._reloader.config.volumes}
        return {store.location: name for name, store in stores.items() if store is not None}

    async def create(
        self,
        settings: VolumeSettings,
        store: Store,
        origin: Change | None = None,
        *,
        is_hidden: bool,
        is_read_only: bool = False,
        is_raw: bool = False,
    ) -> None:
        """Add a volume, with its pair if it has an ``origin``.

        Set ``is_hidden`` if the volume's WWID will change, so that hosts never see the store's original WWID. Set
        ``is_raw`` to serve its file even if that starts like a container.
        """
        if is_raw and store.file is not None:
            await access_store(Path(store.file), partial(declare_raw, Path(store.file)), CHANGE_TIMEOUT_SECONDS)
        record = VolumeRecord(settings, store, origin=origin, is_write_protected=is_read_only)
        if is_hidden:
            is_new = not await store_exists(make_absolute(store, self.base))
            record = replace(record, pending=Pending.CREATE if is_new else Pending.IMPORT)
        await create_volumes({self: record})

    async def drop_registrations(self, dead_hosts: Collection[str]) -> None:
        """Durably clear the reservation state of the unpaired volume, unless other hosts have a part in it."""
        aptpl = self._array.units[self.require().lun].aptpl
        async with aptpl.lock:
            self.check_unreserved(dead_hosts)
            await aptpl.apply(PersistentReservation())

    async def attach_pair(self, settings: VolumeSettings, origin: Change, *, should_hide: bool) -> None:
        """Make the existing volume a replica. With ``should_hide``, it is pending until the pair has been created."""
        record = self._require_record()
        pending = Pending.IMPORT if should_hide and record.pending is None else record.pending
        own = replace(settings, size_bytes=record.settings.size_bytes, physical=record.settings.physical)
        await self._write(replace(record, settings=own, origin=origin, pending=pending))

    # Changes

    async def set_pending(self, pending: Pending | None) -> None:
        """Hide the volume from hosts with the mark ``pending``, or serve it if that is None."""
        if self.require().pending is not pending:
            await self._write(replace(self._require_record(), pending=pending))

    async def configure(self, settings: VolumeSettings) -> None:
        """Record the live settings of ``settings``. Those of a pair's epoch apply once both sites have them."""
        await configure_volumes({self: settings})

    @property
    def is_flushing_cache(self) -> bool:
        """True until the disks in sync have the writes from before the write cache was turned off."""
        served = self._array.volumes.get(self.name)
        return served is not None and served.is_flushing_cache

    async def clear_needs_backup(self) -> None:
        await self._write(replace(self._require_record(), needs_backup=False))

    async def set_source_point(self, point: SourcePoint | None) -> None:
        await self._write(replace(self._require_record(), source_point=point))

    async def set_store(
        self, store: Store, size_bytes: int, prepare: Preparation | None = None, *, is_move: bool
    ) -> None:
        """Record another backing store, of ``size_bytes``. ``prepare`` must switch a volume that is online to it."""
        record = self._require_record()
        settings = replace(record.settings, size_bytes=size_bytes)
        store = make_relative(store, self.base)
        old = self._array.volumes[self.name].backend if self.name in self._array.volumes else None
        await self._write(replace(record, settings=settings, store=store, source_point=None, is_moved=is_move), prepare)
        if old is not None and old.backed is not None:
            await self._array.storage.delete_region_map(old)

    async def set_place(self, store: Store, prepare: Preparation) -> None:
        """Record the new place of the offline volume's own store."""
        await self._write(replace(self._require_record(), store=make_relative(store, self.base)), prepare)
        if (path := self.path) is not None and not self.require().write_protected:
            await access_store(path, partial(adopt_file, path))

    async def measure_store(self) -> tuple[int, bool]:
        """Return the size in bytes of the online volume's store, and whether the array can extend it.

        It cannot extend a block device, an NBD export or a write-protected store.
        """
        size_bytes, is_extendable = await _measure(self._array.volumes[self.name].store)
        volume = self.require()
        return size_bytes - size_bytes % volume.block_length, is_extendable and not volume.write_protected

    async def check_file_size(self, size_bytes: int) -> None:
        """Raise UserError if the volume's file cannot have this size, however much space is free."""
        if (path := self.path) is not None:
            await access_store(path, lambda: _check_file_size(path.resolve().parent, size_bytes))

    async def grow(self, size_bytes: int) -> None:
        """Enlarge the online volume to at least ``size_bytes``."""
        if size_bytes <= self._array.volumes[self.name].size_bytes:
            return
        store_bytes, is_extendable = await self.measure_store()
        if is_extendable:
            size_bytes = max(size_bytes, store_bytes)  # unlike a device, a file is always served in full

            # The growth holds the reloader's lock without a deadline. This check has one, and also writes to the disk.
            await self.check_file_size(size_bytes)

        record = self._require_record()
        await self._write(replace(record, settings=replace(record.settings, size_bytes=size_bytes)))

    # Removal

    def check_snapshots(self, *, may_lose: bool) -> None:
        """Raise UserError if a snapshot is being restored, or if a valid snapshot exists and ``may_lose`` is False."""
        config = self._array.config
        if self.name in self._array.volumes and self.name in self._array.volumes.point_restores.by_volume:
            raise UserError(f"volume {self.name} is being restored at {config.site_name}", fix="see pairvol health")

        for snapshot in self._array.snapshots.table.list_records(volume=self.name):
            if snapshot.kind.is_temporary:
                continue
            if snapshot.state is SnapshotState.RESTORING:
                raise UserError(f"volume {self.name} is being restored at {config.site_name}", fix="see pairvol health")
            if snapshot.state is SnapshotState.VALID and not may_lose:
                verb = "delete" if snapshot.export is None else "unexport"
                command = format_command(
                    "pairvol snapshot {} {} {} --site {}",
                    verb,
                    snapshot.scope,
                    snapshot.name,
                    config.site or config.serial,
                )
                raise UserError(
                    f"volume {self.name} has snapshots at {config.site_name}",
                    fix=f"delete them first, starting with: {command}",
                )

    def check_unreserved(self, dead_hosts: Collection[str]) -> None:
        """Raise UserError if any host other than ``dead_hosts`` has a reservation or a registration."""
        if hosts := [host for host in self.list_reserving_hosts() if host not in dead_hosts]:
            raise UserError(
                f"volume {self.name} is reserved or registered by {', '.join(hosts)}",
                fix="release the reservation and unregister those hosts first, or see pairvol volume unreserve",
            )

    async def detach_pair(self, pending: Pending | None, group: str) -> None:
        """Make the volume a local one in ``group``, with the mark ``pending``. Its pair must be SMPL."""
        record = self._require_record()
        settings = record.settings.without_pair(group)
        await self._write(replace(record, settings=settings, origin=None, pending=pending, is_moved=False))
        await delete_file(self._bitmap_path)

    async def try_erase(self) -> bool:
        """Discard the snapshots and the data of the pending volume. Return False if an RBD image needs a further call.

        A volume that is offline keeps its data, because its store may be another's.
        """
        await self._erase_snapshots()
        served = self._array.volumes.get(self.name)
        store = None if served is None else served.store
        if served is not None and served.backend.backed is not None:
            await served.backend.backed.stop_filling()

        try:
            if isinstance(store, FileVolume) and not store.is_device:
                await access_store(store.path, store.file.erase_now, CHANGE_TIMEOUT_SECONDS)
            return not isinstance(store, RbdVolume) or await store.discard_for(_DISCARD_SECONDS)
        except (VolumeError, OSError) as error:
            problem = f"volume {self.name} cannot be erased: {str(error) or 'its store does not respond'}"
            raise UserError(problem, fix="see pairvol health") from None

    async def _erase_snapshots(self) -> None:
        if (served := self._array.volumes.get(self.name)) is not None:
            with suppress(StoreUnresponsive):  # the side files stay on a hung disk, like the volume's file
                erase = partial(self._array.snapshots.erase, self.name, "the volume was removed")
                await served.stalls.run_while_responding(erase)

    async def _forget_recovery_state(self) -> None:
        """Delete the volume's snapshots and restore. This precedes its removal, after which nothing would resume it."""
        await self._erase_snapshots()
        await self._array.snapshots.table.forget(self.name)
        await self._array.volumes.point_restores.delete([self.name])

    async def remove(self, *, should_erase: bool) -> None:
        """Remove the pending volume, its snapshots and its SMPL pair. With ``should_erase``, also delete its store."""
        array = self._array
        volume = self.require()
        record = self._require_record()
        served = array.volumes.get(self.name)
        served_file = array.storage.served_files.find(volume)
        erased_backend = served.backend if should_erase and served else None

        # Erase first, because an interrupted erasure could not be resumed once the volume's record is deleted.
        while should_erase and not await self.try_erase():
            log.info("volume %s: erasing its image", self.name)
        await self._write(None, lambda config: self._forget_recovery_state())

        # The volume no longer exists. The rest cleans up its files and their records.
        if record.origin is not None:
            await delete_file(self._bitmap_path)
        if served is not None and served.backend.backed is not None:
            await array.storage.delete_region_map(served.backend)
        if served is not None and record.store.rbd is not None:
            await _release_image(record.store, served.backend.volume_id, should_remove=should_erase)
        if erased_backend is not None and erased_backend.regular_file is not None:
            await delete_erased_file(erased_backend.regular_file)
        if erased_backend is not None and (erased_backend.regular_file or record.store.rbd):
            await array.storage.served_files.forget(volume)
        if served_file is not None:
            with suppress(VolumeError):  # volume unreserve clears leftover keys, and content samples only waste space
                await array.metadata.save_reservation(served_file.volume_id, None)
                await array.metadata.save_contents({served_file.volume_id: ContentRecord()})

    @property
    def _bitmap_path(self) -> Path:
        return base_directory(self._array.config) / f"{self.name}.bitmap"

    def _require_record(self) -> VolumeRecord:
        self.require().check_is_managed(
            "edit it there, and run pairvol config reload", "edit its --volume, and restart the array"
        )
        if (record := self.record) is None:
            raise UserError(f"another command has just removed volume {self.name}", fix="repeat the command")
        return record

    async def _write(self, record: VolumeRecord | None, prepare: Preparation | None = None) -> None:
        """Replace the volume's record, or remove the volume if ``record`` is None."""
        await _write_records({self: record}, prepare)


async def create_volumes(records: Mapping[SiteVolume, VolumeRecord]) -> None:
    """Add all volumes or none, and choose their LDEV numbers. If that fails, the stores that it created are deleted."""
    first = next(iter(records))  # any one will do, because all belong to the same array
    reloader = first._reloader
    stores = {volume: make_absolute(record.store, first.base) for volume, record in records.items()}
    new: list[SiteVolume] = []

    async def check_unused(config: ArrayConfig) -> None:
        """Check the names and the stores under the reloader's lock, note the new stores, and adopt the others."""
        locations = first.list_locations()
        for volume, store in stores.items():
            exists = await store_exists(store)
            is_in_use = store.file in locations or (exists and records[volume].source_point is not None)
            if volume.record is not None or is_in_use:
                raise UserError(f"another command has just added {volume.name} or its file", fix="repeat the command")
            if not exists:
                new.append(volume)
            elif store.file is not None and not records[volume].is_write_protected:
                await access_store(Path(store.file), partial(adopt_file, Path(store.file)))

    async def delete_new() -> None:
        for volume in new:
            if volume.name not in first._array.volumes:
                await delete_store(stores[volume])

    # The LDEV numbers of removed volumes count as used too.
    used = {each.ldev for each in reloader.lun_history}
    used |= {each.ldev for each in reloader.config.volumes}
    numbered = {}
    for volume, record in records.items():
        ldev = first_free(used, record.settings.lun + 1, 1)
        used.add(ldev)
        numbered[volume] = replace(record, ldev=ldev, store=make_relative(stores[volume], first.base))

    await _write_records(numbered, check_unused, delete_new)


async def configure_volumes(settings: Mapping[SiteVolume, VolumeSettings]) -> None:
    """Run :meth:`SiteVolume.configure` for several volumes, in one write."""
    records = {}
    for volume, wanted in settings.items():
        record = volume._require_record()
        if (own := record.settings.with_live_settings(wanted)) != record.settings:
            records[volume] = replace(record, settings=own)
    await _write_records(records)


async def show_restored(volumes: Collection[SiteVolume]) -> None:
    """Show all new ``volumes`` of a restore to hosts at once. Only those that read from their point keep it."""
    records = {}
    for volume in volumes:
        record = volume._require_record()
        point = record.source_point
        records[volume] = replace(record, pending=None, source_point=point if point and point.is_backing else None)
    await _write_records(records)


async def abandon_restored(volumes: Collection[SiteVolume]) -> None:
    """Mark all hidden ``volumes`` of a restore for removal at once. None of them reads from its point any more."""
    records = {}
    for volume in volumes:
        record = volume._require_record()
        point = record.source_point and replace(record.source_point, use=PointUse.COPY)
        records[volume] = replace(record, pending=Pending.REMOVE, source_point=point)
    await _write_records(records)


async def _write_records(
    records: Mapping[SiteVolume, VolumeRecord | None], prepare: Preparation | None = None, undo: Undoing | None = None
) -> None:
    """Replace the records of some volumes in one write. None removes a volume.

    The caller must not ``await`` between reading the current records and calling this function.
    """
    before = {volume: volume.record for volume in records}

    def change(site: SiteRecord) -> SiteRecord:
        for volume, record in records.items():
            site = site.with_volume(volume.name, record)
        return site

    async def check(config: ArrayConfig) -> None:
        for volume, record in before.items():
            if volume.record != record:
                raise UserError(f"another command has just changed volume {volume.name}", fix="repeat the command")
        # Check before writing: a record with invalid sizes would prevent the array from starting.
        check_sizes(config, {each.name: each.size_bytes or 0 for each in config.volumes})
        if prepare is not None:
            await prepare(config)

    if records:
        await next(iter(records))._reloader.change_record(change, check, undo)


def find_store(volume: VolumeConfig, base: Path) -> Store | None:
    """Return the backing store of a volume, with an absolute path, or None if it is in memory."""
    store = Store(volume.file, volume.nbd, volume.rbd, volume.ceph_conf, volume.ceph_user)
    return None if store == Store() else make_absolute(store, base)


def _probe_new_file(path: Path, settings: VolumeSettings, is_read_only: bool, is_raw: bool) -> str:
    """Return the volume ID of ``path``, or "". Blocks; raises UserError unless a new volume could use it."""
    size_bytes = settings.size_bytes
    volume_id, _ = probe_file(
        path,
        size_bytes,
        settings.block,
        read_only=is_read_only,
        is_thin=settings.is_thin,
        is_served=False,
        is_raw=is_raw,
    )
    if not is_read_only:
        check_can_be_private(path)
    if not is_taken(path):
        _check_file_size(path.parent, size_bytes)
    return volume_id


def _check_file_size(directory: Path, size_bytes: int) -> None:
    """Raise UserError if the file system or a resource limit rules out a file of this size. Blocks."""
    try:
        probe = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - only the truncation is under test
    except OSError:  # the existing files of a full or read-only directory can still grow
        return

    try:
        with probe:
            probe.truncate(size_bytes)
    except OSError, OverflowError:
        raise UserError(
            f"a file in {directory} cannot have {format_exact_size(size_bytes)}", fix="give a smaller size"
        ) from None


def _find_volume(config: ArrayConfig, name: str) -> VolumeConfig | None:
    return next((volume for volume in config.volumes if volume.name == name), None)


async def _measure(store: BackingStore) -> tuple[int, bool]:
    if isinstance(store, FileVolume):
        return await access_store(store.path, store.file.file_bytes), not store.is_device
    if isinstance(store, NetworkVolume):
        return store.backing_bytes, isinstance(store, RbdVolume)
    return store.size_bytes, True


async def _release_image(store: Store, volume_id: str, *, should_remove: bool) -> None:
    try:
        await asyncio.to_thread(open_pool(store).release_image, volume_id, should_remove=should_remove)
    except UserError as error:
        outcome = "the empty image remains, for rbd rm" if should_remove else "no other array can serve it"
        log.warning("%s; %s", error, outcome)
