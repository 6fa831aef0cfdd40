"""Assembly of an array's pairs: replica, reservations and control, connected to the logical unit. [C]

All I/O and clocks are injected, so the array and the in-memory tests build their pairs with the same code.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from storage_model.pair.record import PairRecord
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from storage_model.reservations.replicated import ReservationRecord
from target.replication.control.control import ArrayPairs, PairControl
from target.replication.control.group import PairGroup
from target.replication.control.reservations import PairReservations, ReservationRecordStore
from target.replication.data_path.paired_volume import PairedVolume
from target.replication.link.interface import ReplicationLink
from target.replication.replica.configured_groups import ConfiguredGroups
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica, ReplicaStore
from target.replication.replica.replica_group import RecordStore
from target.replication.replica.throttle import Sleep, Throttle
from target.replication.resync.resync_queue import ResyncQueue
from target.runtime.background_tasks import WaitWithTimeout
from target.runtime.pacer import Pacer
from target.scsi.device_server import DeviceServer
from target.scsi.local_unit import LocalUnit
from target.scsi.peer_commands import ActiveNexuses, PeerCommands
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


@dataclass(frozen=True, slots=True, kw_only=True)
class PairAssembly:
    """The services that all pairs of an array share, and the construction of groups and pairs from them."""

    records: PairStore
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
    array: ArrayPairs
    configured: ConfiguredGroups

    def get_group(self, name: str, is_active_active: bool) -> PairGroup:
        """Return the consistency group ``name`` for pairs of one mode, which is created if it has no pairs."""
        return self.array.find_group(name, is_active_active) or self.create_group(name, is_active_active)

    def create_group(self, name: str, is_active_active: bool) -> PairGroup:
        """Return a new, empty consistency group."""
        return PairGroup(
            name,
            is_active_active,
            self.records,
            self.snapshots,
            self.wait_for,
            self.now,
            self.sleep,
            self.resync_queue,
            self.configured,
        )

    def create_pair(
        self,
        identity: PairIdentity,
        volume: Volume,
        record: PairRecord,
        dirty: DirtyRegions,
        *,
        unit: LogicalUnit,
        store: ReplicaStore,
        throttle: Throttle,
    ) -> PairControl:
        """Build a replica on ``volume`` in its group, and route the I/O and reservations of ``unit`` through it.

        Returns the pair's control, which the caller starts.
        """
        server = self.server
        group = self.get_group((record.settings or identity).group, identity.is_active_active)

        replica = Replica(
            identity,
            volume,
            record,
            dirty,
            group.replicas,
            self.link,
            unit=LocalUnit(server, unit),
            store=store,
            nexuses=ActiveNexuses(server, unit),
            throttle=throttle,
            pacer=self.pacer,
            grace_seconds=RECONNECT_GRACE_SECONDS,
        )

        stored = self.records.load_pair_reservation(identity.name)
        reservations = PairReservations(replica, stored, self.records, LocalReservations(server, unit))
        control = PairControl(replica, group, reservations, PeerCommands(server, unit), self.get_group, self.array)

        _route_through_pair(unit, volume, control)
        return control


def _route_through_pair(unit: LogicalUnit, volume: Volume, control: PairControl) -> None:
    """Give ``unit`` the pair's WWID and data path, and let the snapshots of ``volume`` read from the peer."""
    if isinstance(volume, SnapshotVolume):
        volume.chain.read_from_peer = control.pair.s_vol.snapshot_reads.read_from_peer
    unit.identity = UnitIdentity(control.replica.wwid)
    unit.set_volume(PairedVolume(control.replica, control.pair.p_vol, control.pair.s_vol), control)
