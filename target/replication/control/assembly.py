"""Assembly of an array's pairs: replica, reservations and control, connected to the logical unit. [C]

All I/O and clocks are injected, so the array and the in-memory tests build their pairs with the same code.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from storage_model.pair.record import PairRecord
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from storage_model.reservations.replicated import ReservationRecord
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.control.reservations import PairReservations, ReservationRecordStore
from target.replication.data_path.paired_volume import PairedVolume
from target.replication.link.interface import ReplicationLink
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import LogWrite, Replica, ReplicaHooks, skip_logging
from target.replication.replica.replica_group import RecordStore
from target.replication.replica.throttle import Sleep, Throttle
from target.replication.resync.resync_queue import ResyncQueue
from target.runtime.background_tasks import WaitWithTimeout
from target.runtime.pacer import Pacer
from target.scsi.device_server import DeviceServer
from target.scsi.peer_commands import ActiveNexuses, PeerCommands
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.reservation_effects import LocalReservations
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.snapshot_volume import SnapshotVolume
from target.volume import Volume


class PairStore(RecordStore, ReservationRecordStore, Protocol):
    """Persistent storage for the records and reservations of an array's pairs."""

    def load_pair_reservation(self, name: str) -> ReservationRecord:
        """Return the stored reservations of pair ``name``; empty if it has none."""
        ...


async def _ignore_pair(name: str) -> None:
    return


@dataclass(frozen=True, slots=True, kw_only=True)
class PairAssembly:
    """The services that all pairs of an array share, and the construction of groups and pairs from them."""

    store: PairStore
    server: DeviceServer
    link: ReplicationLink
    snapshots: ArraySnapshots
    """Holds the resync images. Each replica's volume must be attached under ``PairIdentity.volume_name``."""
    resync_queue: ResyncQueue
    pacer: Pacer
    now: Callable[[], int]
    """Returns the Unix time in seconds."""
    sleep: Sleep
    wait_for: WaitWithTimeout[Any]
    run_in_thread: Callable[[Callable[[], Any]], Awaitable[Any]]
    find_group: Callable[[str, bool], PairGroup | None]
    """Returns the consistency group of a name and a mode (True if active/active), or None if it has no pairs."""
    on_regrouped: Callable[[], Awaitable[None]]
    """Enables failover for any new group, and advertises the pairs. It is awaited after a pair has changed groups."""
    is_doubted: Callable[[str], bool] = lambda pair: False
    end_doubt: Callable[[str], Awaitable[None]] = _ignore_pair
    """With ``is_doubted``, the ``ReplicaHooks`` of these names, given the name of the pair."""

    def get_group(self, name: str, is_active_active: bool) -> PairGroup:
        """Return the consistency group ``name`` for pairs of one mode, which is created if it has no pairs."""
        return self.find_group(name, is_active_active) or self.create_group(name, is_active_active)

    def create_group(self, name: str, is_active_active: bool) -> PairGroup:
        """Return a new, empty consistency group."""
        return PairGroup(
            name, is_active_active, self.store, self.snapshots, self.wait_for, self.now, self.sleep, self.resync_queue
        )

    def create_pair(
        self,
        identity: PairIdentity,
        volume: Volume,
        record: PairRecord,
        dirty: DirtyRegions,
        *,
        unit: LogicalUnit,
        throttle: Throttle,
        is_busy: Callable[[Replica], bool],
        on_changed: Callable[[Replica], None],
        is_store_gone: Callable[[], bool] = lambda: False,
        log_write: LogWrite = skip_logging,
    ) -> PairControl:
        """Build a replica on ``volume`` in its group, and route the I/O and reservations of ``unit`` through it.

        Returns the pair's control, which the caller starts. Mirroring does not start while ``is_busy`` returns True, or
        while the unit is sanitized, formatted or restored. ``on_changed`` is called after the pair's state has changed.
        """
        server = self.server
        group = self.get_group((record.settings or identity).group, identity.is_active_active)

        hooks = ReplicaHooks(
            is_busy=lambda: unit.operation is not None or unit.is_restoring or is_busy(replica),
            is_store_gone=is_store_gone,
            has_peer_paths=self._has_peer_paths,
            list_hosts=lambda: server.attachments.list_users(unit),
            list_attached_hosts=lambda: server.attachments.list_hosts(unit.lun),
            has_write_access=lambda nexus: server.has_write_access(nexus, unit),
            ping_host=server.ping_nexus,
            list_attachments=lambda: server.attachments.list_for_peer(unit),
            on_peer_attachments=lambda wwids: server.set_peer_attachments(unit, wwids),
            on_changed=on_changed,
            on_access_changed=lambda: announce_changes(server, unit),
            on_hosts_unknown=lambda: server.presume_attached(unit),
            on_wwid_changed=lambda: self._announce_wwid(unit, replica),
            on_data_lost=lambda reason, is_suspected: self.snapshots.on_data_lost(
                identity.volume_name, reason, is_suspected=is_suspected
            ),
            on_damage_suspected=volume.distrust_peer if isinstance(volume, SnapshotVolume) else lambda: None,
            is_doubted=lambda: self.is_doubted(identity.name),
            end_doubt=lambda: self.end_doubt(identity.name),
            log_write=log_write,
            on_peer_write=partial(server.activity.note_command, unit.activity),
            on_confirm=server.activity.note_confirm,
            count_neighbour_commands=partial(server.activity.count_neighbour_commands, unit.activity),
            on_resized=unit.on_capacity_changed,
            get_tuning=lambda: unit.tuning,
            run_in_thread=self.run_in_thread,
        )

        replica: Replica = Replica(
            identity,
            volume,
            record,
            dirty,
            group.replicas,
            self.link,
            hooks,
            nexuses=ActiveNexuses(server, unit),
            throttle=throttle,
            pacer=self.pacer,
            grace_seconds=RECONNECT_GRACE_SECONDS,
        )

        stored = self.store.load_pair_reservation(identity.name)
        reservations = PairReservations(replica, stored, self.store, LocalReservations(server, unit))
        control = PairControl(
            replica, group, reservations, PeerCommands(server, unit), self.get_group, self.on_regrouped
        )

        _route_through_pair(unit, volume, control)
        return control

    def _announce_wwid(self, unit: LogicalUnit, replica: Replica) -> None:
        is_rebuilt = replica.record.committed.empty_at == replica.identity.serial
        self.server.set_identity(unit, UnitIdentity(replica.wwid), is_regained=is_rebuilt)

    def _has_peer_paths(self) -> bool:
        """Return True if the peer has port groups of its own, or has not reported them since this array started."""
        peer_groups = self.server.peer_port_groups
        return not peer_groups or peer_groups.has_groups_outside(self.server.port_groups)


def _route_through_pair(unit: LogicalUnit, volume: Volume, control: PairControl) -> None:
    """Give ``unit`` the pair's WWID and data path, and let the snapshots of ``volume`` read from the peer."""
    if isinstance(volume, SnapshotVolume):
        volume.chain.read_from_peer = control.pair.s_vol.snapshot_reads.read_from_peer
    unit.identity = UnitIdentity(control.replica.wwid)
    unit.pair = control
    unit.volume = PairedVolume(control.replica, control.pair.p_vol, control.pair.s_vol)
