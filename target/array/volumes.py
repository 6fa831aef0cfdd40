"""The volumes of an array, and the logical units that hosts see for them. [IO]

``ServedVolume`` manages one volume. This module has the rules that span volumes: a consistency group is served or
offline as a whole, WWIDs are unique, and a start or a reload adds all of its volumes or none. It also keeps the table
of LUNs, which has the exported snapshots and a placeholder for each offline volume too.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence, ValuesView
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.event_marks import STEP
from storage_model.pair.record import Restart
from storage_model.pair.states import PairRole
from storage_model.volume import VolumeError
from target.array.serving.offline_volumes import (
    ACCEPTABLE,
    OfflineSet,
    check_none_added,
    fence_offline_pairs,
    find_offline,
    make_placeholders,
)
from target.array.serving.served_volume import ServedVolume, make_throttle
from target.array.serving.volume_start import create_volume, replay_mirrored_write
from target.array.snapshots.snapshot_services import SnapshotServices
from target.array.stores.backends import Backend, backing_size_bytes
from target.array.stores.storage import Storage
from target.array.stores.store_opening import close_unused_store, make_store_identity, open_store
from target.array.stores.volume_context import VolumeContext
from target.array.upkeep.dead_stores import DeadStores
from target.array.upkeep.disk_usage import DiskUsage
from target.array.upkeep.store_stamps import StoreStamps
from target.catalog.groups import Groups
from target.configuration.config import ArrayConfig
from target.configuration.login import LoginConfig
from target.configuration.pair_parameters import check_sizes, check_state_directory, find_conflicts
from target.configuration.pairs import PairConfig
from target.configuration.reload import check_new_size
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.runtime.background_tasks import BackgroundTasks, gather_all
from target.runtime.pacer import Pacer
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.state.content_record import ContentRecord
from target.state.metadata_store import ServedFile
from target.store_identity.examination import StoreIdentity
from target.store_identity.file_events import FileEvents
from target.volumes.companions.volume_identity import check_unique_volume_ids
from target.volumes.file_volume import FileVolume
from target.volumes.opening.path_errors import CephUnreachable
from target.volumes.shutdown import close_volumes
from target.volumes.store_access import StoreUnresponsive, access_store

if TYPE_CHECKING:
    from target.array.peering.peer import Peer
    from target.replication.control.control import PairControl
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.array")

CLOSE_TIMEOUT_SECONDS = 5.0  # how long a reload waits for the disk of a volume that it removes
_AWAITING_ADDRESS = UserError(
    "its store is not opened until the site has a portal or its link address, because it may be running elsewhere",
    fix="see pairvol health",
)


class ServedVolumes(Mapping[str, ServedVolume]):
    """The volumes whose stores are open, by name. This includes those that a reload is adding or removing.

    The object fills ``visible_units``, the LUs of ``server`` by LUN. Each pair calls ``on_pair_changed`` after its
    state has changed. ``has_address`` returns False while the array has neither a portal nor its link address.
    """

    def __init__(
        self,
        config: ArrayConfig,
        storage: Storage,
        server: DeviceServer,
        visible_units: dict[int, LogicalUnit],
        on_pair_changed: Callable[[Replica], None],
        has_address: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_address = has_address
        self.config = config
        """The configuration in effect. After :meth:`start`, it lacks the offline volumes and their pairs."""
        self._groups: tuple[ArrayConfig, OfflineSet, Groups] | None = None
        self._login_keys = config.login  # a reload does not change them
        self.offline = OfflineSet()
        self.verifications = storage.verifications
        self.units: dict[int, LogicalUnit] = {}
        """The LU of each volume, by LUN. This includes pending volumes and the placeholders of offline ones."""
        self._served: dict[str, ServedVolume] = {}
        self._visible_units = visible_units
        self.point_restores = storage.point_restores

        self.usage = DiskUsage(self._served)
        self.stamps = StoreStamps(self._served)
        tasks = BackgroundTasks("volumes")
        self.snapshot_services = SnapshotServices(self._served, self.units, visible_units, storage, server, tasks)
        self.snapshots = self.snapshot_services.snapshots
        self.exports = self.snapshot_services.exports
        self.dead_stores = DeadStores(
            self._served, self.usage, self.snapshots.table, lambda each: self.make_store_identity(each, self.config)
        )

        self.copy_throttle = make_throttle(config.copy_rate)
        self.pacer = Pacer(server.host_load, time.monotonic, asyncio.sleep, config.copy_priority)
        free_space = partial(self.snapshot_services.free_volume_space, asyncio.get_running_loop())
        self._context = VolumeContext(
            storage,
            server,
            self.snapshots,
            self.copy_throttle,
            self.pacer,
            tasks,
            free_space,
            on_pair_changed,
            FileEvents(),
        )

    def __getitem__(self, name: str) -> ServedVolume:
        return self._served[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._served)

    def values(self) -> ValuesView[ServedVolume]:
        return self._served.values()  # several times as fast as the inherited view

    def __len__(self) -> int:
        return len(self._served)

    @property
    def groups(self) -> Groups:
        """The groups of all volumes, including the offline ones. The object changes only with the configuration."""
        if self._groups is None or self._groups[0] is not self.config or self._groups[1] is not self.offline:
            self._groups = self.config, self.offline, Groups((*self.config.list_members(), *self.offline.members))
        return self._groups[2]

    def require(self, name: str) -> ServedVolume:
        """Return the volume ``name``. Raises UserError unless hosts can use it."""
        volume = self.get(name)
        if volume is None or self.units.get(volume.config.lun) is not volume.unit:
            raise UserError(f"volume {name} is offline or was removed", fix="see pairvol health")
        if volume.config.pending is not None:
            raise UserError(f"volume {name} is incomplete", fix="see pairvol volume list for the command to repeat")
        return volume

    def check_no_operation(self, names: Iterable[str]) -> None:
        """Raise UserError if a volume is offline, or if a SANITIZE or FORMAT UNIT of it is running or has failed."""
        for name in names:
            if self.require(name).unit.operation is not None:
                raise UserError(f"volume {name} is being sanitized or formatted", fix="wait until that has completed")

    def list_refused_hosts(self, unit: LogicalUnit) -> list[str]:
        """Return the hosts that have tried to use the LU, and are rejected until ``host reattach``."""
        return self._context.server.attachments.list_refused_hosts(unit)

    def list_controls(self, names: Collection[str]) -> list[PairControl]:
        """Return the controls of the pairs that are configured for any of the volumes ``names``."""
        return [volume.control for volume in self.values() if volume.control is not None and volume.name in names]

    def set_config(self, config: ArrayConfig) -> None:
        """Replace the configuration in effect. The caller applies the changes."""
        self.config = config
        self._context.server.sites.update(config.site_names)
        for volume in config.volumes:
            self[volume.name].set_config(volume)

    # Start and reload

    async def start(self, peer: Peer | None) -> None:
        """Open all volumes that can be served, and start their pairs. Raises UserError, VolumeError or OSError."""
        async with self._opening_stores(self.config, self.config.volumes) as (offline, backends):
            # Fail the start only if there is nothing to serve, no pair, and no offline volume that a command such as
            # `pairvol volume accept` could repair, because commands need a running array.
            can_be_accepted = any(isinstance(cause.error, ACCEPTABLE) for cause in offline.volumes.values())
            needs_commands = can_be_accepted or any(volume.is_managed for volume in offline.volumes)
            if offline.volumes and not (backends or offline.pairs or needs_commands):
                raise next(iter(offline.volumes.values())).error

            self.config = config = offline.remove_from(self.config)
            await self._check_wwids_and_sizes(config, backends, {})
            await self._create_volumes(config, backends)

        for pair in config.pairs:
            if self[pair.volume].unit.reservation.persistent.registrations:
                log.warning(
                    "volume %s: the persistent reservations from before the volume was paired are not enforced while"
                    " it belongs to a pair",
                    pair.volume,
                )

        self.attach_pairs(config.pairs, peer)
        for volume in self.values():
            self._show_to_hosts(volume)

        # The fences must be durable before the pairs start, because that records the start as complete.
        restart = Restart.RESTARTED if peer is None else peer.restart
        await fence_offline_pairs(self._context.storage.metadata, offline, restart)
        if peer is not None:
            await peer.fence_after_restart()
        self.set_offline(offline, peer)

        await self.record_files()
        await self.start_pairs(config.pairs, peer)
        await self.stamps.flush_after_crash(self.values())
        self.stamps.start()

    async def check(self) -> None:
        """Open and close the stores, and raise UserError unless :meth:`start` would serve all volumes and pairs."""
        async with self._opening_stores(self.config, self.config.volumes) as (offline, backends):
            check_none_added(OfflineSet(), offline)
            await self._check_wwids_and_sizes(self.config, backends, {})

    async def probe_offline(self, config: ArrayConfig, *, should_retry_ceph: bool) -> OfflineSet:
        """Try the offline volumes again for a reload, and return the part of ``config`` that stays offline.

        A Ceph cluster that was unreachable would delay every command, and is only tried if ``should_retry_ceph``.
        Raises UserError if ``config`` contradicts a pair that is online.
        """
        names = self.offline.volume_names
        retried = [volume for volume in config.volumes if volume.name in names]
        unreachable = {
            volume.ceph_conf: cause.error
            for volume, cause in self.offline.volumes.items()
            if isinstance(cause.error, CephUnreachable) and not should_retry_ceph
        }

        async with self._opening_stores(config, retried, unreachable) as (offline, _):
            check_none_added(self.offline, offline)
        return offline

    def must_await_address(self, volume: VolumeConfig) -> bool:
        """Return True if the array may be a copy of one that runs on another machine, and uses the same store.

        A hand-written volume is exempt, because its array may stand by for a floating address.
        """
        return volume.is_managed and volume.remote_url is not None and not self._has_address()

    def make_store_identity(self, volume: VolumeConfig, config: ArrayConfig) -> StoreIdentity:
        """Return the checks of a store against the records of ``volume``, which is a part of ``config``."""
        return make_store_identity(self._context, volume, config, self._context.storage.metadata.load_known_pairs())

    async def find_new_sizes(self, retained: Iterable[VolumeConfig], source: str) -> dict[str, int]:
        """Return the size in bytes that each volume has after a reload of the file ``source``, by name.

        Raises UserError if a volume cannot change to that size. A disk that does not respond affects only its volumes.
        """
        file_bytes: dict[str, int] = {}
        errors: dict[str, UserError] = {}

        async def measure(files: Mapping[str, FileVolume]) -> None:
            try:
                path = next(iter(files.values())).path
                file_bytes.update(
                    await access_store(path, lambda: {name: files[name].file.file_bytes() for name in files})
                )
            except (StoreUnresponsive, OSError) as error:
                errors.update(dict.fromkeys(files, UserError.of(error)))

        await gather_all(map(measure, self.usage.group_files_by_disk().values()))

        sizes = {}
        for config in retained:
            name = config.name
            store = self[config.name].store
            backing_bytes = backing_size_bytes(store, config, file_bytes.get(name))
            sizes[name] = check_new_size(config, store.size_bytes, backing_bytes, source)
            if name in errors and sizes[name] > store.size_bytes:
                raise errors[name].within(f"volume {name} cannot grow")
        return sizes

    @asynccontextmanager
    async def staging(
        self, config: ArrayConfig, added: Sequence[VolumeConfig], retained_sizes: Mapping[str, int], offline: OfflineSet
    ) -> AsyncIterator[None]:
        """Create the ``added`` volumes of ``config``, unseen by hosts, and close them again if the body raises.

        ``config`` is the new configuration without the volumes that stay ``offline``; ``self.config`` is still the old
        one. ``retained_sizes`` gives the new size in bytes of each volume that is already served, by name. Raises
        UserError.
        """
        with_offline = replace(config, volumes=(*config.volumes, *offline.volumes))
        context = self._context
        backends: dict[VolumeConfig, Backend] = {}
        stored = context.storage.metadata.load_known_pairs()

        try:
            async with self._allowing_allocation(config, added):
                for volume in added:
                    backends[volume] = await open_store(context, volume, with_offline, stored, self.config.volumes)
            sizes = await self._check_wwids_and_sizes(config, backends, retained_sizes)

            # Only a new pair needs a new dirty bitmap.
            attached = {volume.pair.config.name for volume in self.values() if volume.pair is not None}
            for pair in config.pairs:
                if pair.name not in attached and pair.name not in stored:
                    await context.storage.create_bitmap(pair.name, sizes[pair.volume])

            await self._create_volumes(config, backends)
            yield
        except Exception:  # after a cancellation, the array's shutdown closes the volumes
            for volume in added:
                if volume.name in self:
                    await self._close(self[volume.name])
            raise
        finally:
            await self._close_unused(backends)

    @asynccontextmanager
    async def _opening_stores(
        self,
        config: ArrayConfig,
        volumes: Sequence[VolumeConfig],
        unreachable: Mapping[str | None, UserError] | None = None,
    ) -> AsyncIterator[tuple[OfflineSet, dict[VolumeConfig, Backend]]]:
        """Yield the offline part of ``config``, and the stores of those ``volumes`` that can be served.

        The caller takes ownership of a store by removing it from the dictionary; the others are closed on exit.
        ``unreachable`` has the errors of the Ceph clusters that are not to be tried, by configuration file.

        A volume that fails to open goes offline. Raises its error instead if it is hand-written, has never been served
        and cannot be repaired by ``pairvol volume accept``, because that is a mistake in the file.
        """
        check_state_directory(config)
        context = self._context

        # A volume whose configuration contradicts its stored pair stays offline, and its store is not opened.
        stored = context.storage.metadata.load_known_pairs()
        volume_of = {name: pair.parameters.volume_name for name, pair in stored.items()}
        volume_of |= {pair.name: pair.volume for pair in config.pairs if pair.name in stored}
        conflicts = find_conflicts(config, stored)
        contradicted = {volume_of[name] for name in conflicts}

        backends: dict[VolumeConfig, Backend] = {}
        failures: dict[str, UserError] = {}
        unreachable = dict(unreachable or {})
        try:
            async with self._allowing_allocation(config, volumes):
                for volume in (volume for volume in volumes if volume.name not in contradicted):
                    if volume.rbd is not None and volume.ceph_conf in unreachable:
                        failures[volume.name] = unreachable[volume.ceph_conf]
                        continue
                    if self.must_await_address(volume):
                        failures[volume.name] = _AWAITING_ADDRESS
                        continue
                    try:
                        backends[volume] = await open_store(context, volume, config, stored, self.config.volumes)
                    except (UserError, VolumeError, OSError) as error:
                        is_known = volume.name in volume_of.values() or context.storage.served_files.find(volume)
                        if not (is_known or volume.is_managed or isinstance(error, ACCEPTABLE)):
                            raise
                        if isinstance(error, CephUnreachable):
                            unreachable[volume.ceph_conf] = error
                        failures[volume.name] = UserError.of(error)

            offline = find_offline(config, stored, volume_of, conflicts, failures)
            # A store that has opened stays unused if another volume of its group has failed.
            await self._close_unused({each: backends.pop(each) for each in offline.volumes if each in backends})
            yield offline, backends
        finally:
            await self._close_unused(backends)

    def _allowing_allocation(
        self, config: ArrayConfig, volumes: Iterable[VolumeConfig]
    ) -> AbstractAsyncContextManager[None]:
        """Return the context in which to open ``volumes``, so that preallocation and growth do not count as changes.

        The other files keep their recorded mtime throughout, so a crash or a cancellation cannot hide a later change.
        """
        storage = self._context.storage
        files = {}
        for volume in volumes:
            served = storage.served_files.find(volume)
            may_grow = served is not None and served.size_bytes < (volume.size_bytes or 0)
            if volume.file is not None and (may_grow or not volume.is_thin):
                files[volume.name] = base_directory(config) / volume.file
        return storage.closed_volumes.opening(files)

    async def _close_unused(self, backends: Mapping[VolumeConfig, Backend]) -> None:
        for backend in backends.values():
            await close_unused_store(self._context.storage, backend)

    async def _check_wwids_and_sizes(
        self, config: ArrayConfig, backends: Mapping[VolumeConfig, Backend], retained_sizes: Mapping[str, int]
    ) -> dict[str, int]:
        """Raise UserError if two files would show the same WWID, or a group is too large. Return all sizes by name."""
        if backends:  # the stores that are already served have passed this check
            await self._check_wwids([*(volume.backend for volume in self.values()), *backends.values()])

        sizes = {**retained_sizes, **{volume.name: each.store.size_bytes for volume, each in backends.items()}}
        check_sizes(config, sizes)
        return sizes

    async def _check_wwids(self, backends: Iterable[Backend]) -> None:
        wwid_for = self._context.storage.metadata.wwid_for
        # If one file has kept the WWID of a deleted pair, the error names the other file as the duplicate.
        ordered = sorted(backends, key=lambda each: wwid_for(each.volume_id) == each.volume_id)
        stored = [(each.path, wwid_for(each.volume_id)) for each in ordered if each.path and each.volume_id]
        # A WWID has another stored form if --wwid or --identity has set it, so compare the form that hosts see.
        await check_unique_volume_ids((path, UnitIdentity(wwid).linux_wwid) for path, wwid in stored)

    async def _create_volumes(self, config: ArrayConfig, backends: dict[VolumeConfig, Backend]) -> None:
        """Build a volume on each store, and prepare it for its first write.

        Each store is removed from ``backends`` as soon as its volume owns it, so the caller closes only the others.
        """
        storage = self._context.storage
        stored = storage.metadata.load_known_pairs()
        volume_ids = {}
        contents = {}
        for volume, backend in list(backends.items()):
            pair = config.find_pair(volume)
            known = None if pair is None else stored.get(pair.name)
            self._served[volume.name] = await create_volume(self._context, volume, backend, pair, known)
            volume_ids[volume.name] = backends.pop(volume).volume_id

            content = self[volume.name].content
            if content is not None and content.record != storage.metadata.load_content(backend.volume_id):
                contents[backend.volume_id] = content.record
            elif backend.gateway is not None:  # samples from the image's time as a replica would become wrong
                contents[backend.volume_id] = ContentRecord()

        # Store the content samples and clear the mtimes before the replay, because a write makes the old ones wrong.
        await storage.metadata.save_contents(contents)
        await storage.closed_volumes.clear(volume_ids)
        for name in volume_ids:
            if (pair := config.find_pair(self[name].config)) is not None:
                await replay_mirrored_write(storage, self[name], pair)

    def attach_pairs(self, pairs: Sequence[PairConfig], peer: Peer | None) -> None:
        """Attach all of ``pairs`` to their volumes, or none. Raises UserError."""
        for count, pair in enumerate(pairs):
            assert peer is not None, "pairs require [remote_copy]"
            try:
                self[pair.volume].attach_pair(pair, self.config, peer)
            except BaseException:
                for attached in pairs[:count]:
                    self[attached.volume].detach_pair()
                raise

    async def start_pairs(self, pairs: Iterable[PairConfig], peer: Peer | None) -> None:
        """Start pairs that have just been attached."""
        if peer is not None:
            await peer.enable_failover()
            for control in [peer.controls[pair.name] for pair in pairs]:
                await control.start()
                self._context.on_pair_changed(control.replica)

    def add(self, volume: ServedVolume) -> None:
        """Start serving a staged volume, and notify hosts of the new LUN."""
        self._show_to_hosts(volume)
        self._context.storage.sanitize.resume(volume.unit)
        log.info("volume %s: added as LUN %d", volume.name, volume.config.lun, extra=STEP)

    def _warn_of_shared_wwid(self, volume: ServedVolume) -> None:
        if (profile := volume.config.device_profile) is None:
            return
        for other in self.values():
            if other is not volume and profile.is_same_disk(volume.unit.identity, other.unit.identity):
                log.warning(
                    "volume %s: same WWID as volume %s; multipath would join them and corrupt data, so give device"
                    " profile %s a longer identifier and keep_identifiers = false",
                    volume.name,
                    other.name,
                    volume.config.emulate,
                )
                return

    def _explain_login_keys(self, volume: VolumeConfig) -> str:
        """Return a warning if the login keys of a volume's profile are not in effect or affect plain volumes, or ""."""
        if volume.device_profile is None or volume.device_profile.login == LoginConfig():
            return ""
        if dict(replace(self.config, volumes=(volume,)).login) != dict(self._login_keys):
            return (
                "the device profile's login keys are not in effect; at each start, the array applies those of the"
                " first profile to all volumes"
            )
        has_plain_volume = any(each.emulate is None for each in self.config.volumes)
        return "the device profile's login keys apply to all volumes of the array" if has_plain_volume else ""

    def _show_to_hosts(self, volume: ServedVolume) -> None:
        if volume.config.emulate is not None:
            self._warn_of_shared_wwid(volume)
            if warning := self._explain_login_keys(volume.config):
                log.warning("volume %s: %s", volume.name, warning)
        self.units[volume.config.lun] = volume.unit
        volume.prepare_for_hosts()
        self.update_visibility(volume.config)

    def set_offline(self, offline: OfflineSet, peer: Peer | None) -> None:
        """Record the new set of offline volumes, and give each a placeholder LU.

        A volume that has come back online keeps its placeholder until the caller passes it to :meth:`add`, because a
        host fails I/O to a LUN without an LU instead of retrying.
        """
        before = self.offline
        self.offline = offline
        if peer is not None:
            peer.pairs.offline = offline.pairs.keys()
        for problem in offline.list_problems():
            log.error("%s", problem)

        # Remove the placeholders of the offline volumes that have left the configuration.
        served_luns = {each.config.lun for each in self.values()}
        for volume in before.volumes.keys() - offline.volumes.keys():
            if volume.lun not in served_luns:
                del self.units[volume.lun]
                self.update_visibility(volume)

        for unit in make_placeholders(self._context.storage, offline):
            self.units.setdefault(unit.lun, unit)
        for volume in offline.volumes:
            self.update_visibility(volume)

    def update_visibility(self, volume: VolumeConfig) -> None:
        """Show the volume's LU to hosts, or hide it if the volume is pending or has no LU any more."""
        server = self._context.server
        unit = None if volume.pending else self.units.get(volume.lun)
        self.exports.update()
        if self._visible_units.get(volume.lun) is not unit and volume.lun not in server.nexuses.private_luns:
            self._visible_units.pop(volume.lun, None)
            if unit is not None:
                self._visible_units[volume.lun] = unit
            server.on_inventory_changed(volume.lun)

    async def record_files(self) -> None:
        """Record the backing stores in use, so that a later start does not recreate a missing one."""
        opened = {name: ServedFile(True, each.backend.persistent_id, each.size_bytes) for name, each in self.items()}
        await self._context.storage.served_files.record((*self.config.volumes, *self.offline.volumes), opened)

    async def replace_store(self, config: VolumeConfig, guard: AbstractAsyncContextManager[None]) -> None:
        """Run :meth:`ServedVolume.replace_store`, and keep the configuration in effect in step with it."""
        volume = self[config.name]
        volumes = self.config.volumes
        array = replace(self.config, volumes=tuple(config if each.name == config.name else each for each in volumes))
        try:
            await volume.replace_store(config, array, guard)
        finally:
            if volume.config is config:
                self.config = array
        if volume.has_inherited_writes:  # the pair refuses its resync until they are flushed
            await self.stamps.flush_after_crash([volume])

    # Removal and shutdown

    async def remove(self, volume: ServedVolume) -> None:
        """Stop serving an unpaired volume and close it. Commands that do not end in time are aborted."""
        server = self._context.server
        lun = volume.config.lun
        del self.units[lun]
        self.update_visibility(volume.config)
        server.faults.remove_faults(lun)  # or they would hit the next volume

        if not await volume.try_drain():
            with suppress(TimeoutError):  # a command hangs on the disk, and the store waits for it before it closes
                async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                    await server.task_management.abort_all(volume.unit)

        await self._context.storage.sanitize.detach(volume.unit)
        await self._close(volume)
        log.info("volume %s: removed from LUN %d", volume.name, lun, extra=STEP)

    async def _close(self, volume: ServedVolume) -> None:
        """Close a volume, in the background if its disk hangs. Its file stays locked until then."""

        async def close() -> None:
            try:
                await volume.close(is_removed=True)
            except VolumeError as error:
                log.error("volume %s: close failed during removal: %s", volume.name, error)

        del self._served[volume.name]
        closing = asyncio.create_task(close())
        self._context.tasks.add(closing)
        await asyncio.wait([closing], timeout=CLOSE_TIMEOUT_SECONDS)

    async def close(self, *, has_crashed: bool) -> bool:
        """Close all volumes at shutdown, after their pairs have stopped. Return True if no close has failed."""
        self.stamps.cancel()
        closed = await close_volumes(
            {name: partial(each.close, has_crashed=has_crashed) for name, each in self.items()}
        )
        for volume in self.values():  # only now, because a stalled disk may have kept the pairs from stopping
            if volume.pair is not None:
                volume.pair.close()
        await self._context.file_events.close()
        return closed == self.keys()

    # Rollback of the state directory

    async def on_state_rolled_back(self) -> None:
        """Invalidate the snapshots that a rollback of the state directory may have falsified. Raises MediumFailure.

        Three kinds of volume are skipped:

        - A served replica, because its pair handles the rollback.
        - A closed file with a recorded size and mtime, because the next open verifies those.
        - A closed volume that may be an RBD image, because Ceph's snapshots do not depend on the state directory.
        """
        reason = "the state directory was rolled back to a backup"
        closed_volumes = self._context.storage.closed_volumes
        offline = {volume.name: volume for volume in self.offline.volumes}

        for name in dict.fromkeys(record.volume for record in self.snapshots.table.list_records()):
            if (volume := self.get(name)) is not None:
                is_unpaired = volume.control is None or volume.control.replica.role is PairRole.SMPL
                if volume.backend.is_persistent and is_unpaired:
                    await self.snapshots.on_data_lost(name, reason, is_suspected=True)
                continue

            closed = closed_volumes.find_record(name)
            if closed is not None and closed.stat:
                continue
            # Without a configuration, a record that has no size and mtime shows only that the store was no file.
            may_be_rbd = offline[name].rbd is not None if name in offline else closed is not None
            if not may_be_rbd:
                await self.snapshots.table.abandon(self.snapshots.table.list_records(volume=name), reason)
