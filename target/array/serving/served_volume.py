"""One served volume: the owner that connects, replaces and closes its store, filter, logical unit and pair. [IO]

Host I/O passes through these parts, from top to bottom::

    unit      the SCSI logical unit (LU)
    pair      the local replica, if the volume is paired; otherwise encryption and a test's write cache, if any
    filter    copy-before-write for snapshots
    backed    copy-on-write over a recovery point, while the store of a promoted volume lacks regions
    backend   the backing store: memory, a file, a block device, NBD or RBD

A volume comes into service in steps, so that a start or a reload can check all volumes before hosts see any:

1. ``store_opening.open_store`` opens the backing store, and checks it against the metadata. ``--check`` ends here.
2. ``volume_start.create_volume`` builds the filter and the LU.
3. :meth:`ServedVolume.attach_pair` routes the LU's I/O through a replica.
4. :meth:`ServedVolume.prepare_for_hosts` restores an unfinished SANITIZE, and connects a Ceph gateway.
"""

import asyncio
import logging
import time
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.states import PairRole
from storage_model.volume import VolumeError
from target.array.serving.stall_check import StallCheck
from target.array.serving.volume_unit import make_unit, make_unit_identity
from target.array.stores.backends import Backend, BackingStore
from target.array.stores.filter_opening import close_filter, discard_filter, open_filter
from target.array.stores.store_opening import open_store
from target.array.stores.volume_context import VolumeContext
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.volumes import Pending, VolumeConfig
from target.replication.replica import local_disk
from target.replication.replica.throttle import Throttle
from target.scsi.unit.logical_unit import UnitIdentity
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import VolumeReservationStore
from target.store_identity.foreign_writes import ForeignWrites
from target.store_identity.store_content import StoreContent
from target.store_identity.store_records import StoreRecords
from target.volumes.copies.file_rescue import FileRescue
from target.volumes.file_volume import FileVolume

if TYPE_CHECKING:
    from target.api.progress import Progress
    from target.array.peering.peer import Peer
    from target.array.serving.served_pair import ServedPair
    from target.replication.control.control import PairControl
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.array")

DRAIN_TIMEOUT_SECONDS = 5.0  # how long a change of a volume waits for the commands in flight on its LU


class ServedVolume:
    """A volume whose backing store is open. Build it with ``create_volume``.

    Writes must go through ``filter`` or a higher layer, never directly to ``store``.
    """

    def __init__(
        self,
        context: VolumeContext,
        config: VolumeConfig,
        backend: Backend,
        snapshot_filter: SnapshotVolume,
        side_files: SideFileDirectory | None,
        *,
        was_replica: bool,
    ) -> None:
        self._context = context
        self.config = config
        self.backend = backend
        self.filter = snapshot_filter
        self.side_files = side_files
        """The directory of the snapshots' side files, or None if they are in memory."""
        self.unit = make_unit(context, config, backend, snapshot_filter)
        self.records = StoreRecords(context.storage, backend)
        self.stalls = StallCheck(self)
        self.content = self._watch_content()
        """The content samples of the store, if it has any."""
        self.foreign_writes = self._watch_writers()
        self.rescue = self._make_rescue()

        self.pair: ServedPair | None = None
        self.is_reloading = False
        """True while a reload changes the volume's pair, which then reports busy, so that it cannot be created."""
        self.predates_pair = False
        """True if hosts could use this hand-written volume before a reload added its pair."""
        self.has_foreign_writes = False
        """True if its store was changed while the array did not serve it, until its backup has noted that."""
        self.point_problem = "it was interrupted" if config.pending is Pending.RESTORE else ""
        """The reason why the store does not get the remaining data of its ``source_point``."""
        self.flattening: Progress | None = None
        """The progress while the array copies that data in the background."""

        self._was_replica = was_replica
        self._pair_wwid = ""
        self._is_closing = False
        self._cache_flush: asyncio.Task[None] | None = None
        self._watch_losses()

    def _watch_losses(self) -> None:
        def on_loss() -> None:
            if self.control is not None and not self._is_closing:  # a stopped pair must not save its record
                self.control.pair.on_writes_lost()

        self.store.watch_losses(on_loss)

    def _make_rescue(self) -> FileRescue | None:
        store = self.store
        return FileRescue(store.file, self._context.storage.state_dir) if isinstance(store, FileVolume) else None

    def _watch_content(self) -> StoreContent | None:
        if self.backend.content is None or self.backend.backed is not None:  # flattening writes below the filter
            return None
        metadata = self._context.storage.metadata
        return StoreContent(self.name, self.backend, self.filter, metadata, self._on_foreign_write)

    def _watch_writers(self) -> ForeignWrites | None:
        if self.content is None or not isinstance(self.store, FileVolume):
            return None
        return ForeignWrites(self.store, self._context.file_events, self._on_foreign_write, self._on_foreign_open)

    def _stop_watching_writers(self) -> None:
        if self.foreign_writes is not None:
            self.foreign_writes.stop()

    @property
    def _is_paired(self) -> bool:
        return self.control is not None and self.control.replica.role is not PairRole.SMPL

    async def _on_foreign_open(self) -> None:
        """Look for the writes of a program that has had the store open for writing. Raises VolumeError."""
        log.info("volume %s: another program has opened its store for writing; checking the data", self.name)
        if self.content is not None and await self.content.sampler.has_differences():
            await self._on_foreign_write()
        elif self._is_paired:
            await self._context.storage.verifications.request_verify(self.shared_name)

    async def _on_foreign_write(self) -> None:
        """Distrust the snapshots. Have a replica verified, or end a local volume's backup history.

        Raises MediumFailure.
        """
        log.warning(
            "volume %s: another program or its disk has changed its store; hosts and snapshots may return wrong data"
            " (see pairvol health)",
            self.name,
        )
        if self._is_paired:
            self.filter.distrust_peer()
            await self._context.storage.verifications.doubt(self.shared_name)
        elif self.content is not None:
            await self.content.sampler.note_foreign_write(time.time())
        await self._context.snapshots.mark_suspect(self.name)

    @property
    def foreign_write_at(self) -> float | None:
        """The Unix time since which the data of a local volume needs :meth:`accept_foreign_write`, or None."""
        return None if self.content is None else self.content.record.foreign_write_at

    async def accept_foreign_write(self) -> None:
        """Take the data that another program has written as the volume's own. Raises VolumeError."""
        assert self.content is not None
        if self.foreign_writes is not None:
            await self.foreign_writes.check()  # so that a pending event does not report the same change again
        await self.content.sampler.accept_foreign_write()
        await self.content.update()

    @property
    def name(self) -> str:
        return self.config.name

    @property
    def shared_name(self) -> str:
        """The name that is the same at both sites. The volumes of a hand-written pair may have different names."""
        return self.name if self.pair is None else self.pair.config.name

    @property
    def wwid(self) -> str:
        """The WWID from which the identifiers of the LU follow."""
        if self.control is not None:
            return self.control.replica.wwid
        return self._context.storage.metadata.wwid_for(self.backend.volume_id)

    @property
    def store(self) -> BackingStore:
        return self.backend.store

    @property
    def size_bytes(self) -> int:
        """The size of the backing store. Hosts see less until a pair has grown at both sites."""
        return self.store.size_bytes

    @property
    def control(self) -> PairControl | None:
        """The control of the volume's pair, or None if none is configured."""
        return None if self.pair is None else self.pair.control

    @property
    def is_stalled(self) -> bool:
        """True while I/O to the backing store is stalled, or to a side file, for which writes wait."""
        return self.store.is_stalled or (self.side_files is not None and self.side_files.is_stalled)

    @property
    def is_declared_stalled(self) -> bool:
        """True while replication has timed out a request to the disk, which need not be one for the volume's data."""
        control = self.control
        return control is not None and (control.replica.watched_disk.is_stalled or control.pair.s_vol.is_stalled)

    def list_files(self) -> list[FileVolume]:
        """Return the open files and devices that hold the volume's data, starting with the store."""
        region_map = None if self.backend.backed is None else self.backend.backed.map_file
        side_files = [] if self.side_files is None else self.side_files.list_files()
        return [each for each in (self.store, region_map, *side_files) if isinstance(each, FileVolume) and each.is_open]

    def attach_pair(self, config: PairConfig, array: ArrayConfig, peer: Peer) -> None:
        """Route the LU's I/O and reservations through the pair's local replica. Raises UserError.

        The caller starts the pair's control.
        """
        from target.array.serving.served_pair import ServedPair, make_assembly  # see import_deferred_modules

        context = self._context
        self.pair = ServedPair(
            config,
            self.config,
            array,
            backend=self.backend,
            volume=self.filter,
            unit=self.unit,
            storage=context.storage,
            assembly=make_assembly(context.storage, context.server, context.snapshots, context.pacer, peer),
            peer=peer,
            throttle=self._select_throttle(config.copy_rate),
            is_reloading=lambda: self.is_reloading,
            on_changed=self._on_pair_changed,
        )

        self._pair_wwid = _get_pair_wwid(self.pair.control.replica)
        self.apply_hold()

    def _on_pair_changed(self, replica: Replica) -> None:
        """Start an incarnation if an epoch has changed the pair's WWID, as for the resync after a restore."""
        before = self._pair_wwid
        self._pair_wwid = _get_pair_wwid(replica)
        if before and self._pair_wwid not in ("", before) and self.records.own_file is not None:
            self._context.tasks.add(asyncio.create_task(self._try_start_incarnation()))
        if self.unit.is_hidden:
            self.apply_hold()
        self._context.on_pair_changed(replica)

    async def _try_start_incarnation(self) -> None:
        with suppress(VolumeError):  # the array reports a failed state directory
            await self.records.start_incarnation()

    def detach_pair(self) -> None:
        """Serve the plain volume again. The replica must no longer be in use."""
        assert self.pair is not None
        self.pair.detach()
        self.unit.set_offline(None)
        self._set_hidden(is_hidden=False)
        self.unit.set_volume(self.filter)
        self.pair = None
        self._emulate_write_cache()

    def apply_hold(self) -> None:
        """If the saved state of the pair may be missing or outdated, keep the LU offline until the peer first answers.

        Call this again when that has happened, to bring the LU online. A replica that lacks its WWID is also hidden.
        """
        if self.pair is not None:
            self.unit.set_offline(self.pair.find_hold(was_served=self.predates_pair))
            self._set_hidden(is_hidden=self.pair.lacks_wwid(is_managed=self.config.is_managed))

    def _set_hidden(self, *, is_hidden: bool) -> None:
        unit = self.unit
        if is_hidden != unit.is_hidden:
            unit.is_hidden = is_hidden
            if self._context.server.logical_units.get(unit.lun) is unit:
                self._context.server.on_inventory_changed(unit.lun)

    def set_config(self, config: VolumeConfig) -> None:
        """Replace the configuration in effect, and with it the tuning that the LU and its replica read."""
        was_cached = self.unit.tuning.write_cache is CacheSetting.ON
        self.config = config
        self.unit.set_tuning(config.tuning_in_force)
        if was_cached and self.unit.tuning.write_cache is not CacheSetting.ON:
            self._cache_flush = asyncio.create_task(self._flush_cache())
            self._context.tasks.add(self._cache_flush)

    @property
    def is_flushing_cache(self) -> bool:
        """True from the time that the write cache is turned off until the disks in sync have the cached writes."""
        if self.control is not None and self.control.settings.is_turning_cache_off:
            return True
        return self._cache_flush is not None and not self._cache_flush.done()

    async def _flush_cache(self) -> None:
        await self._context.server.task_management.drain(self.unit)  # the commands in flight may still cache
        try:
            await self._flush_store()
        except VolumeError as error:
            log.error("volume %s: the flush of its write cache failed: %s; see pairvol health", self.name, error)

    async def _flush_store(self) -> None:
        """Flush the local store. A replica that has lost writes by that notifies its peer. Raises VolumeError."""
        await (self.store.flush() if self.control is None else local_disk.flush(self.control.replica))

    def set_copy_rate(self, bytes_per_second: int | None) -> None:
        """Limit the copies of the volume's pair. With None, it shares the array's limit."""
        assert self.control is not None
        self.control.replica.copy.set_throttle(self._select_throttle(bytes_per_second))

    def _select_throttle(self, bytes_per_second: int | None) -> Throttle:
        return self._context.copy_throttle if bytes_per_second is None else make_throttle(bytes_per_second)

    def prepare_for_hosts(self) -> None:
        """Restore the LU's unfinished SANITIZE or FORMAT UNIT, and connect it to its Ceph gateway, if it has one.

        Call this once, after :meth:`attach_pair` if the volume is paired.
        """
        config = self.config
        context = self._context
        context.storage.sanitize.attach(self.unit, self.name, self.backend.volume_id, config.file or config.remote_url)
        if self.backend.gateway is not None:
            from target.ceph.gateway_unit import GatewayUnit  # see import_deferred_modules

            GatewayUnit(self.backend.gateway, context.server, self.unit)
        self._emulate_write_cache()

    def _emulate_write_cache(self) -> None:
        if self.unit.coordinator is None:
            self.unit.set_volume(self._context.server.faults.wrap_volume(self.unit.base_volume))

    async def flush_and_stamp(self, *, should_flush: bool) -> None:
        """Flush the store if ``should_flush``, and renew its content samples and its stamp. Raises VolumeError.

        If the flush fails, the replica has lost writes, and both arrays must know that before a resync copies from it.
        """
        if should_flush:
            await self._flush_store()
        if self.content is not None:
            await self.content.update()
        await self.records.stamp()

    @property
    def is_stamp_due(self) -> bool:
        """True if the store may have changed since :meth:`flush_and_stamp`. That is always so until it is flattened."""
        return self.backend.content is not None and (self.content is None or self.content.is_outdated)

    @property
    def has_inherited_writes(self) -> bool:
        """True if the page cache may have unflushed or lost writes from before the file was opened."""
        return self.store.needs_first_flush or self.store.has_lost_writes

    async def try_drain(self) -> bool:
        """Wait for the commands in flight on the LU. Return False if that exceeds ``DRAIN_TIMEOUT_SECONDS``."""
        try:
            async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
                await self._context.server.task_management.drain(self.unit)
        except TimeoutError:
            return False
        return True

    async def grow(self, size_bytes: int) -> None:
        """Enlarge the volume. If it is paired, the pair follows once both volumes have grown. Raises UserError."""
        if self.pair is not None:
            await self.pair.grow(size_bytes)
        else:
            await self.store.grow(size_bytes)
            self.unit.on_capacity_changed()
        log.info("volume %s has grown to %d bytes", self.name, size_bytes)

    async def drop_backing(self) -> None:
        """Use the flattened store directly, and delete its map. The site record must no longer have the point."""
        if (backed := self.backend.backed) is not None:
            self.backend = replace(self.backend, backed=None)
            self.filter.bypass(self.store)
            self.content = self._watch_content()
            self.foreign_writes = self._watch_writers()
            await backed.close_map()
            await self._context.storage.delete_region_map(self.backend)

    async def set_wwid(self, wwid: str) -> None:
        """Durably start a new incarnation: the hosts of the old WWID become stale. Raises MediumFailure."""
        if self.pair is not None and await self.pair.try_set_wwid(wwid):
            await self.records.start_incarnation()
            return
        await self._context.storage.metadata.save_wwid(self.backend.volume_id, wwid)
        if self.pair is None:
            self._context.server.stale_hosts.set_identity(
                self.unit, make_unit_identity(self._context, self.config, self.backend.volume_id)
            )
        else:
            await self.pair.adopt_own_wwid(wwid)
        await self.records.start_incarnation(wwid)

    async def replace_store(
        self, config: VolumeConfig, array: ArrayConfig, guard: AbstractAsyncContextManager[None]
    ) -> None:
        """Continue the volume's pair on the store of ``config``, with the same LU. Raises UserError or VolumeError.

        The switch happens inside ``guard``, which must keep the pair from changing, and invalidates the snapshots. I/O
        that hangs on the old disk can be neither cancelled nor awaited, and it holds the replica's gates and locks. The
        replica is therefore abandoned together with that I/O, and a new one takes its place in the group.
        """
        context = self._context
        metadata = self._context.storage.metadata
        old_pair = self.pair
        assert old_pair is not None
        old_store = self.store
        old_filter = self.filter
        old_files = self.side_files

        backend = await open_store(context, config, array, metadata.load_known_pairs(), array.volumes, is_new=True)
        try:
            async with guard:
                await context.storage.closed_volumes.clear({config.name: backend.volume_id})
                if backend.content is not None:
                    await metadata.save_contents({backend.volume_id: backend.content})
                self.filter, self.side_files = await open_filter(
                    context, config, backend, "the backing store of the volume was replaced"
                )

                # Nothing is awaited from here on, so no command sees a mix of old and new layers.
                numbers = [record.number for record in context.snapshots.table.list_records(volume=config.name)]
                context.tasks.add(asyncio.create_task(discard_filter(old_filter, old_files, numbers)))
                old_pair.abandon()

                self.set_config(config)
                self.backend = backend
                self.records = StoreRecords(context.storage, backend)
                self._watch_losses()
                if self.rescue is not None:
                    context.tasks.add(asyncio.create_task(self.rescue.abandon()))
                self.rescue = self._make_rescue()
                if self.content is not None:
                    self.content.stop()
                self.content = self._watch_content()
                self._stop_watching_writers()
                self.foreign_writes = self._watch_writers()
                self.unit.identity = UnitIdentity(metadata.wwid_for(backend.volume_id))
                self.unit.aptpl.store = VolumeReservationStore(metadata, backend.volume_id)

                self.attach_pair(old_pair.config, array, old_pair.peer)
                self.prepare_for_hosts()
                old_pair.peer.controls[old_pair.config.name].continue_from(old_pair.control)
        finally:
            # Close the store that is not in use now. That runs in the background, because its disk may hang.
            unused = (old_store, old_pair.control) if self.backend is backend else (backend.store, None)
            context.tasks.add(asyncio.create_task(_discard_store(*unused)))

    async def close(self, *, has_crashed: bool = False, is_removed: bool = False) -> None:
        """Close the snapshots and the backing store. The pair must have been stopped or detached. Raises VolumeError.

        Unless ``has_crashed`` is set, this records the clean close with the file's mtime, so that the next open can
        detect a change. A volume that ``is_removed`` needs that record only if it has snapshots or is a replica. Any
        other volume also saves the regions that have changed since its last backup.
        """
        context = self._context
        backend = self.backend
        self._is_closing = True

        async with AsyncExitStack() as closing:
            if self.content is not None:
                closing.callback(self.content.stop)  # last, because an abandoned command may still write
            if self.rescue is not None:
                await closing.enter_async_context(self.rescue.completing())
            closing.push_async_callback(context.storage.close_backend, backend)
            closing.callback(self._stop_watching_writers)  # before the array closes its own descriptor
            if self.foreign_writes is not None and not (has_crashed or self.is_stalled):
                await self.foreign_writes.check()  # the record of the close would accept any mtime
            await close_filter(context, self.config, self.side_files)
            if self.content is not None and not has_crashed:
                await self.content.finish()
        if has_crashed:
            return

        has_snapshots = bool(context.snapshots.table.list_records(volume=self.name))
        # A start or reload that fails can close a replica before it has attached the pair.
        is_replica = self._was_replica if self.control is None else self.control.replica.role is not PairRole.SMPL
        can_be_recognized = backend.regular_file or backend.content
        if not backend.is_persistent:
            await context.snapshots.table.forget(self.name)
        elif has_snapshots or (can_be_recognized and (is_replica or not is_removed)):
            await self.records.record_close(self.name, self.filter, should_save_tracker=not is_removed)


def _get_pair_wwid(replica: Replica) -> str:
    return "" if replica.role is PairRole.SMPL else replica.wwid


def make_throttle(bytes_per_second: int) -> Throttle:
    return Throttle(bytes_per_second, time.monotonic, asyncio.sleep)


async def _discard_store(store: BackingStore, control: PairControl | None) -> None:
    if control is not None:
        await control.stop()
    with suppress(VolumeError):  # the data is no longer needed
        await store.close()
