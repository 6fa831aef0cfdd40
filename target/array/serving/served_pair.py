"""The pair of a served volume, built from its persisted state: replica, dirty bitmap and marker. [IO]"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import PairEpoch, PairRecord, with_quarantined
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_json import describe_lost_record
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Buffer
from target.array.peering.peer import Peer
from target.array.stores.backends import (
    Backend,
    set_paired,
)
from target.array.stores.storage import Storage
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import (
    configured_parameters,
)
from target.configuration.pairs import PairConfig
from target.configuration.volumes import VolumeConfig
from target.replication.control.assembly import PairAssembly
from target.replication.control.first_contact import Hold
from target.replication.replica import record_changes
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica, announce_wwid
from target.replication.replica.throttle import Throttle
from target.runtime.pacer import Pacer
from target.runtime.shielding import shield
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, Offline
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import MetadataStore
from target.volume import Volume
from target.volumes.file_volume import FileVolume

log = logging.getLogger("pairvol.array")


async def _wait_shielded[T](task: asyncio.Task[T], seconds: float) -> T:
    """Return the task's result, or raise TimeoutError after ``seconds`` without cancelling the task.

    ``asyncio.wait_for`` is unsuitable: it needs a current task, and a command starts without one.
    """
    shielded = shield(task)
    try:
        if not shielded.done():
            await asyncio.wait([shielded], timeout=seconds)
        if not shielded.done():
            raise TimeoutError
        return shielded.result()
    finally:
        shielded.cancel()


def _may_have_lost_writes(replica: Replica) -> bool:
    """Return True if the replica is in PSUE and its first flush after a crash has not yet completed.

    Until that flush, acknowledged writes may turn out to be lost locally and to exist only on the peer.
    """
    return replica.state is PairState.PSUE and replica.volume.needs_first_flush


def _make_identity(
    array: ArrayConfig, config: VolumeConfig, pair: PairConfig, wwid: str, volume: Volume, sites: SiteNames
) -> PairIdentity:
    """Collect the settings of the array, the volume and the pair that describe the local replica."""
    assert array.remote_copy is not None
    return PairIdentity(
        pair.name,
        pair.group,
        config.name,
        array.serial,
        array.remote_copy.peer_serial,
        config.ldev,
        config.quorum,
        pair.fence,
        wwid,
        pair.is_active_active,
        pair.uses_read_lease,
        config.is_thin,
        config.physical_block_length or 0,
        volume.has_atomic_writes,
        sites,
        pair.settings.has_auto_failover,
    )


def make_assembly(
    storage: Storage, server: DeviceServer, snapshots: ArraySnapshots, pacer: Pacer, peer: Peer
) -> PairAssembly:
    """Return the factory of pairs, with the real clock and threads that the replication code may not import."""
    return PairAssembly(
        records=storage.metadata,
        server=server,
        link=peer.link,
        snapshots=snapshots,
        resync_queue=peer.resync_queue,
        pacer=pacer,
        now=lambda: int(time.time()),
        sleep=asyncio.sleep,
        wait_for=_wait_shielded,
        array=peer,
        configured=peer.pairs.configured,
    )


class ServedPair:
    """The local replica of the pair ``config`` on ``volume``, the snapshot filter over ``backend``.

    The constructor routes the I/O and reservations of ``unit`` through the replica, and registers the pair with
    ``peer``. It raises UserError if the bitmap or the metadata cannot be used. The pair reports busy while
    ``is_reloading`` returns True, and calls ``on_changed`` after its state has changed.

    This object is the ``ReplicaStore`` of its replica.
    """

    def __init__(
        self,
        config: PairConfig,
        volume_config: VolumeConfig,
        array: ArrayConfig,
        *,
        backend: Backend,
        volume: SnapshotVolume,
        unit: LogicalUnit,
        storage: Storage,
        assembly: PairAssembly,
        peer: Peer,
        throttle: Throttle,
        is_reloading: Callable[[], bool],
        on_changed: Callable[[Replica], None],
    ) -> None:
        self.config = config
        self.peer = peer
        self._store = backend.store
        self._volume = volume
        self._snapshots = assembly.snapshots
        self._verifications = storage.verifications
        self._write_log = storage.open_write_log(backend)
        self._is_reloading = is_reloading
        self._on_changed = on_changed
        self._marker = backend.marker

        identity = _make_identity(array, volume_config, config, unit.identity.serial, volume, peer.sites)
        record = self._load_record(storage.metadata, identity, backend, volume_config)
        parameters = configured_parameters(
            array, config, volume_config, backend.persistent_id, backend.store.size_bytes
        )

        self._bitmap_file = storage.open_bitmap(config.name)
        try:
            bitmap = self._load_bitmap(record, volume.size_bytes)
            storage.metadata.save_pair_parameters(config.name, parameters, record.quarantined)
            self.control = assembly.create_pair(
                identity,
                volume,
                record,
                DirtyRegions(bitmap, self._bitmap_file),
                unit=unit,
                store=self,
                throttle=throttle,
            )
        except BaseException:
            self.close()
            raise

        self._write_cache = self.control.pair.configured_write_cache
        set_paired(self._store, True)
        peer.pairs.add(self.control)

    def _load_record(
        self, metadata: MetadataStore, identity: PairIdentity, backend: Backend, volume: VolumeConfig
    ) -> PairRecord:
        """Return the pair's record. It marks the replica as quarantined if store and record do not belong together."""
        name = identity.name
        serial = identity.serial
        record = _reset_if_other_volume(metadata.load_pair(name), serial, identity.volume_id)

        stored = metadata.load_known_pairs(name).get(name)
        is_replaced = stored is not None and stored.parameters.volume not in ("", backend.persistent_id)
        if is_replaced and serial not in record.quarantined:
            record = with_quarantined(record, serial)
            log.error(
                "pair %s: %s is a copy or a different file, not the one that the pair was created with; the replica"
                " rejects host I/O until you choose the resync source (see pairvol status)",
                name,
                volume.remote_url or backend.path,
            )

        # The marker stays with the store, so it reveals a state directory that has lost the pair's record.
        if self._marker is not None and self._marker.is_set and record.is_blank:
            evidence = f"{backend.path} is marked as a replica"
            log.error("pair %s: %s", name, describe_lost_record(evidence, identity.peer_name))
            record = with_quarantined(record, serial)

        self._update_marker(record)
        return record

    def _load_bitmap(self, record: PairRecord, size_bytes: int) -> DirtyBitmap:
        bitmap = DirtyBitmap(max(record.size_bytes, record.required_bytes) or size_bytes)
        paired = record.state is not PairState.SMPL
        if not self._bitmap_file.load(bitmap, paired=paired) and paired:
            log.warning("pair %s: dirty bitmap is missing; the next resync copies the whole volume", self.config.name)
        self._bitmap_file.reserve(size_bytes)
        return bitmap

    def _update_marker(self, record: PairRecord) -> None:
        if self._marker is not None:
            self._marker.update(record.state is not PairState.SMPL or bool(record.quarantined))

    def find_hold(self, *, was_served: bool) -> Offline | None:
        """Return the state of the LU before the first contact with the peer, or None if it may serve hosts.

        ``was_served`` is True if hosts could use the volume before a reload added its pair.
        """
        contact = self.peer.first_contact
        replica = self.control.replica
        hold = contact.hold
        is_affected = replica.role is not PairRole.SMPL if hold.is_for_replicas else replica.record.is_blank
        is_exempt = was_served and hold in (Hold.STARTING, Hold.REQUIRED)
        if hold is Hold.NONE or not is_affected or replica.is_quarantined or is_exempt:
            return None

        if hold.is_brief:
            code = AscAscq.LOGICAL_UNIT_NOT_READY_OPERATION_IN_PROGRESS
            return Offline(code, wait=contact.started.wait, may_get_wwid=replica.record.is_blank)
        return Offline(AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED)

    def lacks_wwid(self, *, is_managed: bool) -> bool:
        """Return True if the pair is known to exist, but the replica has no record of it, and so another WWID.

        The evidence is the peer's list of pairs, the store's marker, or a predecessor at the witness. A managed site
        that has never reached its peer has pairs only if it replaces a lost one.
        """
        replica = self.control.replica
        hold = self.peer.first_contact.hold
        is_replacement = hold is Hold.PREDECESSOR or (is_managed and hold in (Hold.STARTING, Hold.REQUIRED))
        return replica.record.is_blank and (replica.is_quarantined or is_replacement)

    async def configure(self, config: PairConfig) -> None:
        """Take the new settings of ``config`` and the write cache, which come into force once the peer has them too."""
        control = self.control
        before = self.config
        self.config = config
        write_cache_before, self._write_cache = self._write_cache, control.pair.configured_write_cache
        if (config.settings, self._write_cache) == (before.settings, write_cache_before):
            return
        control.settings.configure(config.settings)
        await self.peer.enable_failover()

        is_unpaired = control.replica.role is PairRole.SMPL
        if is_unpaired:  # its handshake depends on the settings
            await control.settings.wait_for_move()
        self.peer.advertise([config.name] if is_unpaired else (), ())

    async def grow(self, size_bytes: int) -> None:
        """Extend the bitmap file, and then the local store, to ``size_bytes``. Raises UserError."""
        await self._bitmap_file.reserve_in_thread(size_bytes)
        await self.control.growth.grow_volume(lambda: self._store.grow(size_bytes))
        self.peer.advertise((), ())

    async def try_set_wwid(self, wwid: str) -> bool:
        """Durably give restored data the WWID ``wwid``. Return False if the volume is in SMPL. Raises MediumFailure.

        A replica that a takeover has superseded during the restore keeps the WWID of the peer's data.
        """
        replica = self.control.replica
        async with replica.change_lock:
            if (pending := replica.record.pending_restore) is not None:
                await record_changes.save_pending_restore(replica, replace(pending, wwid=wwid))
            return replica.role is not PairRole.SMPL

    async def adopt_own_wwid(self, wwid: str) -> None:
        """Continue in SMPL with the volume's new WWID, which a later pair then gets. Raises MediumFailure."""
        replica = self.control.replica
        name = self.config.name
        async with replica.change_lock:
            replica.identity = replace(replica.identity, volume_id=wwid)
            record = _reset_if_other_volume(replica.record, replica.identity.serial, wwid)
            record = replace(record, kept_half_copy_at=replica.record.kept_half_copy_at)  # the store is the same
            await replica.group.save(lambda _: {name: record}, [name])
        announce_wwid(replica)
        self.peer.advertise([name], ())

    def detach(self) -> None:
        """Unregister the pair, whose control has been retired or never started, and close its bitmap."""
        self.peer.pairs.remove(self.config.name)
        set_paired(self._store, False)
        self.close()

    def abandon(self) -> None:
        """Give up the replica and its I/O in flight. A successor on another store must take its place at once."""
        self.control.abandon()
        self.close()

    def close(self) -> None:
        """Close the bitmap file, and stop updating the marker."""
        self._bitmap_file.close()
        self._marker = None

    # ReplicaStore: called by the replica

    def is_busy(self) -> bool:
        return _may_have_lost_writes(self.control.replica) or self._is_reloading()

    def is_gone(self) -> bool:
        return isinstance(self._store, FileVolume) and bool(self._store.handle.death)

    def is_doubted(self) -> bool:
        return self._verifications.is_doubted(self.config.name)

    async def end_doubt(self) -> None:
        await self._verifications.end_doubt(self.config.name)

    def log_write(self, epoch: int, offset_bytes: int, data: Buffer) -> AbstractAsyncContextManager[None]:
        return self._write_log.logging(epoch, offset_bytes, data)

    def on_pair_changed(self, replica: Replica) -> None:
        self._update_marker(replica.record)
        if replica.role is PairRole.SMPL and replica.wwid != replica.identity.volume_id:
            # The pair was deleted, and the WWID that hosts now see becomes the volume's own.
            replica.identity = replace(replica.identity, volume_id=replica.wwid)
        self._on_changed(replica)

    def on_damage_suspected(self) -> None:
        self._volume.distrust_peer()

    async def on_data_lost(self, reason: str, *, is_suspected: bool) -> None:
        await self._snapshots.on_data_lost(self.control.replica.identity.volume_name, reason, is_suspected=is_suspected)

    async def run_in_thread[T](self, work: Callable[[], T], /) -> T:
        return await asyncio.to_thread(work)


def _reset_if_other_volume(record: PairRecord, serial: str, wwid: str) -> PairRecord:
    """Return an empty pair record if ``record`` is left over from a different volume; otherwise return ``record``.

    The record of a deleted (SMPL) pair still holds the WWID of its volume at the local array ``serial``. If that is not
    ``wwid``, the WWID of the volume now configured, the volume has been replaced. The new volume must not inherit the
    old WWID, because the old volume may still be served.

    The empty record has the next epoch number, so that the peer adopts it too. A record with a change in doubt is kept.
    """
    committed = record.committed
    if record.state is not PairState.SMPL or record.prepared is not None or committed.wwid_at(serial, wwid) == wwid:
        return record
    return PairRecord(PairEpoch(committed.epoch + 1))
