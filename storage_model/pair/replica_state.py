"""The state machine of one replica: the state of its data, the paths of reads and writes, and its arbiter.

:func:`compute_replica_state` derives the state from the pair record; the state itself is never stored. The axes are
independent, like DRBD's role, disk state and replication state. The read and write modes select the path of a command
that ``target.replication.data_path.host_access`` has admitted; that check can also reject a command that has a path.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from storage_model.pair.agreement import leader_serial
from storage_model.pair.extents import Extents, merge_extents
from storage_model.pair.record import MIRRORED_STATES, PairRecord, PairSettings
from storage_model.pair.states import Arbiter, FenceLevel, PairRole, PairState, Side
from storage_model.pair.tiebreak import is_failover_ready, is_p_vol_arbiter, registers_to_win
from storage_model.site_names import SiteNames


@dataclass(frozen=True, slots=True)
class PairIdentity:
    """The configuration of a pair and of its local replica.

    The fields that make up :attr:`settings` are the desired values. Those in force are in the pair's epoch.
    """

    name: str
    group: str
    volume_name: str
    serial: str
    peer_serial: str
    ldev: int
    """The logical device number of the local volume."""
    is_quorum: bool
    fence: FenceLevel
    volume_id: str = ""
    """The WWID that the local volume has when it is not paired."""
    is_active_active: bool = False
    """True for an active/active pair, which hosts read and write through both arrays."""
    uses_leases: bool = False
    """True if an array with automatic failover may serve reads under a lease, without a round trip to the peer."""
    is_thin: bool = True
    physical_block_length: int = 0
    """The physical block length that hosts see, in bytes; 0 if it equals the logical block length."""
    has_atomic_writes: bool = False
    """True if the local volume supports WRITE ATOMIC, which it then keeps while it is paired."""
    sites: SiteNames = field(default_factory=SiteNames, compare=False)
    """The names of both sites, for messages."""
    has_auto_failover: bool = False
    """True if an active/passive pair is configured with an arbiter instead of a fence level."""

    @property
    def settings(self) -> PairSettings:
        """The configured settings."""
        return PairSettings(self.group, self.fence, self.uses_leases, self.has_auto_failover)

    @property
    def needs_arbiter(self) -> bool:
        """True if the pair is configured for automatic failover, in either mode."""
        return self.is_active_active or self.has_auto_failover

    @property
    def peer_name(self) -> str:
        """The name of the peer's site, or else ``array SERIAL``."""
        return self.sites.of(self.peer_serial)

    @property
    def is_won_by_claim(self) -> bool:
        """True for a quorum volume whose owner is set by a shim's claim, and is stored in the epoch.

        The owner of an active/active quorum volume is the holder of its replicated SCSI-2 reservation instead.
        """
        return self.is_quorum and not self.is_active_active


class DataState(Enum):
    """The condition of the replica's data. If several apply, the first one listed is used."""

    QUARANTINED = auto()
    """The replica was rolled back, replaced or overruled, or its record is lost. Hosts cannot use it."""
    RESTORING = auto()
    """A forced takeover is restoring the replica's resync image. Hosts cannot use the replica."""
    FAILED = auto()
    """The disk has lost acknowledged writes. Hosts cannot use a P-VOL in this state if the peer has those writes."""
    INCONSISTENT = auto()
    """The replica is the target of a copy that has not finished."""
    STALE = auto()
    """The peer has taken over, or has acknowledged writes that this replica lacks (DRBD: Outdated)."""
    UNKNOWN = auto()
    """The replica is a suspended S-VOL or is fenced. The peer may have newer data (DRBD: Consistent)."""
    UNCHECKED = auto()
    """The store was reopened, and may be older. Hosts wait until its last writes are compared with the peer's."""
    UP_TO_DATE = auto()


class WriteMode(Enum):
    """The path of a host's write."""

    LOCAL = auto()
    """Write the local volume only: an unpaired volume, a suspended P-VOL, or an S-VOL that was split read-write."""
    MIRROR = auto()
    """Write both replicas: a P-VOL in COPY or PAIR."""
    FORWARD = auto()
    """Forward the write to the P-VOL's array: the S-VOL of an active/active pair."""
    BLOCK = auto()
    """Reject the write: a read-only S-VOL, or a P-VOL that is fenced because the peer may have taken over."""


class ReadMode(Enum):
    """The path of a host's read."""

    LOCAL = auto()
    """Read the local volume."""
    RECHECK = auto()
    """Read the local volume, but first check again that reads are allowed.

    The P-VOL may be moving to the peer, because a pair change is in doubt or a disk of the group has failed.
    """
    LEASE = auto()
    """Read the local volume without contacting the peer, if the peer cannot have taken over.

    That holds while this array has the read lease, or if the peer cannot replace it automatically. Otherwise the peer
    must confirm the read, as in CONFIRM.
    """
    CONFIRM = auto()
    """Read the local volume, then have the peer confirm that it has not continued alone (as in Raft's ReadIndex)."""
    FETCH = auto()
    """Fetch out-of-sync regions from the S-VOL first: a P-VOL that is the target of a copy."""
    FORWARD = auto()
    """Forward the read to the P-VOL's array: the S-VOL of an active/active pair that is not in PAIR."""


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """The state of one replica, as computed by :func:`compute_replica_state`."""

    role: PairRole
    data: DataState
    is_usable: bool
    """False if the state of the data rules out all host I/O."""
    write: WriteMode
    read: ReadMode
    arbiter: Arbiter
    """The arbiter that selects the surviving array after a link loss. NONE if the pair is not failover-ready."""
    has_auto_failover: bool
    """True if the pair gets an arbiter whenever it is in sync: it is active/active, or that setting is in force."""
    is_leader: bool
    """True if this array orders the pair's requests and proposes its epochs."""
    wins_by_default: bool
    """True for a P-VOL that keeps its role after a link loss, because the peer cannot take over automatically.

    That is the case if the witness is not the arbiter and no role swap is in doubt.
    """
    may_use_leases: bool
    """True if either array may serve reads under a lease. The peer may have committed a change that is in doubt."""
    confirms_reads: bool
    """True if a read is valid only once it is known that the peer has not continued alone."""
    withheld: Extents
    """The mismatches that hosts must not read from this replica, because the peer's data counts there."""
    changed_serial: str
    """The array whose replica is wrong at the mismatches, because only it has had a foreign write; otherwise ""."""
    can_read_locally: bool
    """True if a read of any range needs no further check."""
    can_read_by_lease: bool
    """True if a read of any range needs only a valid lease."""

    def is_withheld(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if a byte range overlaps :attr:`withheld`."""
        return any(start < offset_bytes + length_bytes and offset_bytes < end for start, end in self.withheld)


def compute_replica_state(
    record: PairRecord,
    identity: PairIdentity,
    *,
    has_lost_writes: bool = False,
    has_group_disk_fault: bool = False,
    is_unchecked: bool = False,
    reported_mismatches: Extents = (),
    reported_changes: Collection[str] = (),
) -> ReplicaState:
    """Return the state of the replica at the array ``identity.serial``.

    The keyword arguments are the inputs that are not stored: whether the local volume currently reports lost writes,
    whether the disk of any P-VOL in the consistency group has failed, and whether a reopened store is being checked.
    The first two affect only the read mode. ``reported_mismatches`` and ``reported_changes`` are the peer's
    ``mismatches`` and ``changed_stores``, which may not be saved here yet.
    """
    serial = identity.serial
    role = record.committed.role_at(serial)
    # A P-VOL wins by default if it may continue after a link loss without a tiebreak at the witness.
    wins_by_default = role is PairRole.P_VOL and not record.is_role_in_doubt and registers_to_win(record, serial) == ()
    arbiter = _arbiter(record)
    data = _data_state(record, serial, role)
    if is_unchecked and (data is DataState.UP_TO_DATE or record.state is PairState.PAIR):
        data = DataState.UNCHECKED  # a check that has failed lasts until the pair is suspended
    is_usable = _is_usable(data, record, serial, role)

    settings = record.settings or identity.settings
    has_auto_failover = identity.is_active_active or settings.has_auto_failover
    prepared_settings = record.prepared_settings
    may_lease = settings.uses_leases and arbiter is not Arbiter.NONE and record.prepared is None

    if has_auto_failover and record.state is PairState.PAIR:
        # The peer may have taken over unnoticed, so it must confirm each read. That is unnecessary if the peer cannot
        # take over: during a lease, or if this array wins by default.
        read = ReadMode.LEASE if (may_lease or wins_by_default) and not has_lost_writes else ReadMode.CONFIRM
    elif role is PairRole.S_VOL and record.state is PairState.PAIR:
        read = ReadMode.CONFIRM  # at a fence level, the P-VOL suspends the pair without waiting for this array
    elif identity.is_active_active and role is PairRole.S_VOL:
        read = ReadMode.FORWARD  # outside PAIR, the S-VOL may lack data
    elif role is PairRole.P_VOL and is_copy_target(record, role):
        read = ReadMode.FETCH  # the regions that are not copied yet must come from the S-VOL
    else:
        # A change in doubt or a failed disk may move the P-VOL to the peer, or end its service.
        has_unrecorded_loss = has_lost_writes and record.state is PairState.PAIR
        is_at_risk = record.prepared is not None or has_group_disk_fault or has_unrecorded_loss or not is_usable
        read = ReadMode.RECHECK if is_at_risk else ReadMode.LOCAL

    # A mismatch is withheld at the only replica that has had a foreign write, and otherwise at the S-VOL. An operator
    # who has opened a split S-VOL to hosts expects it to differ from the P-VOL.
    changed = {*record.changed_stores, *reported_changes}
    changed_serial = changed.pop() if len(changed) == 1 else ""
    is_wrong = changed_serial == serial if changed_serial else role is PairRole.S_VOL
    withholds = is_wrong and not (role is PairRole.S_VOL and record.is_s_vol_open)
    withheld = merge_extents([*record.mismatches, *reported_mismatches]) if withholds else ()

    return ReplicaState(
        role=role,
        data=data,
        is_usable=is_usable,
        write=_write_mode(record, identity, role),
        read=read,
        arbiter=arbiter,
        has_auto_failover=has_auto_failover,
        is_leader=leader_serial(record.committed, (serial, identity.peer_serial)) == serial,
        wins_by_default=wins_by_default,
        may_use_leases=settings.uses_leases or (prepared_settings is not None and prepared_settings.uses_leases),
        confirms_reads=read in (ReadMode.LEASE, ReadMode.CONFIRM),
        withheld=withheld,
        changed_serial=changed_serial,
        can_read_locally=read is ReadMode.LOCAL and not withheld,
        can_read_by_lease=read is ReadMode.LEASE and not withheld,
    )


def _data_state(record: PairRecord, serial: str, role: PairRole) -> DataState:
    """Return the worst condition that applies to the replica at the array ``serial``."""
    if serial in record.quarantined:
        return DataState.QUARANTINED
    if record.is_restoring:
        return DataState.RESTORING
    if serial in record.disk_failed:
        return DataState.FAILED
    if is_copy_target(record, role):
        return DataState.INCONSISTENT

    # The data is intact, but the peer may have newer writes.
    if record.committed.superseded == serial:
        return DataState.STALE
    if _is_peer_ahead(record, serial):
        return DataState.STALE if record.is_known_stale(serial) else DataState.UNKNOWN
    if role is PairRole.S_VOL and record.state not in MIRRORED_STATES:
        return DataState.UNKNOWN
    return DataState.UNKNOWN if record.awaits_handshake(serial) else DataState.UP_TO_DATE


def _is_usable(data: DataState, record: PairRecord, serial: str, role: PairRole) -> bool:
    """Return False if the replica at the array ``serial``, whose data is in the state ``data``, must serve no host.

    A failed P-VOL continues only if the peer is no better, because it is incomplete or lacks later writes. A failed
    S-VOL needs no rule here: it is suspended, and so serves nothing from its own disk.
    """
    if data is DataState.FAILED:
        return not (role is PairRole.P_VOL and record.state is PairState.PSUE and record.can_hand_over(serial))
    return data not in (DataState.QUARANTINED, DataState.RESTORING, DataState.UNCHECKED)


def _write_mode(record: PairRecord, identity: PairIdentity, role: PairRole) -> WriteMode:
    if role is PairRole.S_VOL:
        if identity.is_active_active:
            return WriteMode.FORWARD
        return WriteMode.LOCAL if record.is_s_vol_writable else WriteMode.BLOCK
    if role is PairRole.SMPL:
        return WriteMode.LOCAL
    if record.state in MIRRORED_STATES:
        return WriteMode.MIRROR
    is_fenced = _is_peer_ahead(record, identity.serial) or record.awaits_handshake(identity.serial)
    return WriteMode.BLOCK if is_fenced else WriteMode.LOCAL


def _arbiter(record: PairRecord) -> Arbiter:
    if not is_failover_ready(record):
        return Arbiter.NONE
    return Arbiter.P_VOL if is_p_vol_arbiter(record.committed.arbiter) else Arbiter.WITNESS


def is_copy_target(record: PairRecord, role: PairRole) -> bool:
    """Return True if the replica with this role is the target of a copy that is running or was interrupted."""
    target = PairRole.P_VOL if record.committed.source is Side.S_VOL else PairRole.S_VOL
    return role is target and not record.was_in_sync and record.state in (PairState.COPY, PairState.PSUE)


def _is_peer_ahead(record: PairRecord, serial: str) -> bool:
    """Return True if the peer is known or assumed to have acknowledged writes since the pair was suspended.

    This test does not apply after a takeover, when the epoch's ``superseded`` field names the stale replica.
    """
    return record.state not in MIRRORED_STATES and not record.committed.superseded and record.is_stale(serial)
