"""Host access control: :data:`ACCESS_TABLE` gives the result of a read or write for each condition of a replica. [C]

The admission check (``target.scsi.admission``) consults the table for each command, and the data path does so again
after a wait. TEST UNIT READY and REQUEST SENSE check it too, because a host that gets GOOD considers the path healthy
and keeps retrying it. Only the owner, if there is one, may write a quorum volume.

A replica that is not current reports a *path failure*: NOT READY with 04/00, 04/03, 04/0B or 04/0C. Linux fails such a
command at once, and dm-multipath retries it on another path. Linux retries 04/0A and BUSY on the same path, and passes
RESERVATION CONFLICT and DATA PROTECT to the application.
"""

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair.record import MIRRORED_STATES, PairRefused
from storage_model.pair.replica_state import DataState, is_copy_target
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.link_frames import PeerStatusFlag
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import HoldTimedOut, InTransition, NotReady, ReplicationRefused
from target.replication.data_path.confirmed_reads import check_up_to_date
from target.replication.replica import failover_state
from target.scsi.unit.command_row import MediumAccess

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica

_STANDBY = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE


class AccessCase(Enum):
    """The condition of a replica that determines host access. The values appear in the documentation."""

    SMPL = "not paired (SMPL)"
    P_VOL = "P-VOL"
    OWNER_IN_DOUBT = "P-VOL or unpaired volume, while a change of owner, roles or resync source is in doubt"
    ROLE_IN_DOUBT = "P-VOL, while a role swap is in doubt"
    P_VOL_INCONSISTENT = "P-VOL in PSUE that has not fetched all regions from the S-VOL"
    P_VOL_YIELDING = "active_active P-VOL with a failed disk, until the S-VOL takes over"
    P_VOL_FAILED = "P-VOL in PSUE whose disk has lost writes, while the S-VOL has all data"
    P_VOL_FENCE_LEVEL = "P-VOL in PSUE whose fence level blocks writes"
    S_VOL = "S-VOL in PAIR, or in PSUS if it is a quorum disk or was split as readable"
    S_VOL_SPLIT = "S-VOL in PSUS"
    S_VOL_WRITABLE = "S-VOL in PSUS, split with -rw"
    S_VOL_NOT_CURRENT = "S-VOL in COPY or PSUE"
    S_VOL_ACTIVE_ACTIVE = "active_active S-VOL, while the P-VOL is reachable and has all data"
    FENCED = "fenced P-VOL of an active/active pair, after the peer took over"
    RESTARTED = "P-VOL after a restart, until the handshake or a forced takeover"
    ISOLATED = "failover-ready replica, while its array cannot write to the state directory"
    QUARANTINED = "quarantined replica, or the active/active S-VOL of one"
    RESTORING = "replica whose resync image is being restored after a forced takeover"
    UNCHECKED = "replica whose reopened store is being checked"


class Verdict(Enum):
    """The result of the access check for a READ or WRITE. The values appear in the documentation."""

    ALLOW = "allowed"
    ALLOW_IF_IN_SYNC = "allowed for regions in sync, otherwise NOT READY (2/04/00)"
    NO_DATA = "NOT READY (2/04/00)"
    WAIT_FOR_LINK = "NOT READY (2/04/00) until the link returns"
    IN_TRANSITION = "NOT READY, ALUA transition (2/04/0A)"
    RETRY = "NOT READY (2/04/0A) for at most 15 s"
    RETRY_THEN_PROTECT = "NOT READY (2/04/0A) for 20 s after a link loss, then DATA PROTECT (7/27/00)"
    RETRY_THEN_FAIL_PATH = "NOT READY (2/04/0A) for 20 s, then NOT READY, unavailable (2/04/0C)"
    USE_PEER_PATH = "NOT READY, standby (2/04/0B)"
    READ_ONLY = "NOT READY, standby (2/04/0B), or DATA PROTECT (7/27/00) if both arrays use the same portal group tags"
    NEEDS_OPERATOR = "NOT READY (2/04/03) until an operator chooses the resync source"


class AccessVerdicts(NamedTuple):
    """The verdicts for reads and writes in one :class:`AccessCase`."""

    reads: Verdict
    writes: Verdict


ACCESS_TABLE = {
    AccessCase.SMPL: AccessVerdicts(Verdict.ALLOW, Verdict.ALLOW),
    AccessCase.P_VOL: AccessVerdicts(Verdict.ALLOW, Verdict.ALLOW),
    AccessCase.OWNER_IN_DOUBT: AccessVerdicts(Verdict.ALLOW, Verdict.WAIT_FOR_LINK),
    AccessCase.ROLE_IN_DOUBT: AccessVerdicts(Verdict.WAIT_FOR_LINK, Verdict.WAIT_FOR_LINK),
    AccessCase.P_VOL_INCONSISTENT: AccessVerdicts(Verdict.ALLOW_IF_IN_SYNC, Verdict.NO_DATA),
    AccessCase.P_VOL_YIELDING: AccessVerdicts(Verdict.IN_TRANSITION, Verdict.IN_TRANSITION),
    AccessCase.P_VOL_FAILED: AccessVerdicts(Verdict.NEEDS_OPERATOR, Verdict.NEEDS_OPERATOR),
    AccessCase.P_VOL_FENCE_LEVEL: AccessVerdicts(Verdict.ALLOW, Verdict.RETRY_THEN_PROTECT),
    AccessCase.S_VOL: AccessVerdicts(Verdict.ALLOW, Verdict.READ_ONLY),
    AccessCase.S_VOL_SPLIT: AccessVerdicts(Verdict.NO_DATA, Verdict.USE_PEER_PATH),
    AccessCase.S_VOL_WRITABLE: AccessVerdicts(Verdict.ALLOW, Verdict.ALLOW),
    AccessCase.S_VOL_NOT_CURRENT: AccessVerdicts(Verdict.NO_DATA, Verdict.USE_PEER_PATH),
    AccessCase.S_VOL_ACTIVE_ACTIVE: AccessVerdicts(Verdict.ALLOW, Verdict.ALLOW),
    AccessCase.FENCED: AccessVerdicts(Verdict.NO_DATA, Verdict.USE_PEER_PATH),
    AccessCase.RESTARTED: AccessVerdicts(Verdict.RETRY_THEN_FAIL_PATH, Verdict.RETRY_THEN_FAIL_PATH),
    AccessCase.ISOLATED: AccessVerdicts(Verdict.NO_DATA, Verdict.USE_PEER_PATH),
    AccessCase.QUARANTINED: AccessVerdicts(Verdict.NEEDS_OPERATOR, Verdict.NEEDS_OPERATOR),
    AccessCase.RESTORING: AccessVerdicts(Verdict.NO_DATA, Verdict.USE_PEER_PATH),
    AccessCase.UNCHECKED: AccessVerdicts(Verdict.RETRY, Verdict.RETRY),
}
_UNUSABLE_CASES = {
    DataState.QUARANTINED: AccessCase.QUARANTINED,
    DataState.RESTORING: AccessCase.RESTORING,
    DataState.FAILED: AccessCase.P_VOL_FAILED,
    DataState.UNCHECKED: AccessCase.UNCHECKED,
}
_NOT_CURRENT = frozenset(
    case
    for case, rule in ACCESS_TABLE.items()
    if rule.reads in (Verdict.NO_DATA, Verdict.NEEDS_OPERATOR, Verdict.RETRY, Verdict.RETRY_THEN_FAIL_PATH)
)


def classify_access(replica: Replica) -> AccessCase:
    """Return the access case of ``replica``. If several apply, the most restrictive one is returned."""
    # Conditions that block all I/O, in any role.
    if not replica.current.is_usable and (case := _classify_unusable(replica)):
        return case
    if failover_state.awaits_handshake(replica):
        return AccessCase.RESTARTED
    if replica.is_fenced:
        return AccessCase.FENCED
    if failover_state.is_isolated(replica):
        return AccessCase.ISOLATED

    if replica.role is PairRole.S_VOL:
        if replica.is_active_active_s_vol:
            return _classify_active_active_s_vol(replica)
        if replica.state in (PairState.COPY, PairState.PSUE):
            return AccessCase.S_VOL_NOT_CURRENT
        if replica.state is PairState.PSUS and not (replica.record.is_s_vol_open or replica.identity.is_quorum):
            return AccessCase.S_VOL_SPLIT
        return AccessCase.S_VOL_WRITABLE if replica.record.is_s_vol_writable else AccessCase.S_VOL

    # A P-VOL or an unpaired volume whose last change or copy is unfinished.
    if replica.role is PairRole.P_VOL and replica.record.is_role_in_doubt:
        return AccessCase.ROLE_IN_DOUBT
    if replica.state is PairState.PSUE and replica.is_fetching:
        return AccessCase.P_VOL_INCONSISTENT
    if replica.record.is_owner_in_doubt or (replica.role is PairRole.P_VOL and replica.record.is_source_in_doubt):
        return AccessCase.OWNER_IN_DOUBT

    if replica.role is PairRole.SMPL:
        return AccessCase.SMPL
    if replica.state is not PairState.PSUE:
        return AccessCase.P_VOL

    # A P-VOL that a fault has suspended. Fence level STATUS allows writes once the peer has recorded that.
    if replica.group.is_yielding:
        return AccessCase.P_VOL_YIELDING
    fence = replica.record.effective_fence
    blocks_writes = fence is FenceLevel.DATA or (fence is FenceLevel.STATUS and not replica.peer.is_suspended)
    return AccessCase.P_VOL_FENCE_LEVEL if blocks_writes else AccessCase.P_VOL


def _classify_unusable(replica: Replica) -> AccessCase | None:
    """Return the access case of a replica whose data is unusable, or None if it is fenced in any case."""
    data = replica.current.data
    if data is DataState.FAILED and replica.is_fenced:
        return None
    if data is DataState.FAILED and replica.group.is_yielding:
        return AccessCase.P_VOL_YIELDING
    return _UNUSABLE_CASES[data]


def _classify_active_active_s_vol(replica: Replica) -> AccessCase:
    """Return the access case of an active/active S-VOL. Unless it can take over, it is only as usable as the P-VOL."""
    record = replica.record

    if replica.is_failover_ready:
        return AccessCase.S_VOL_ACTIVE_ACTIVE
    if not replica.is_connected:
        return AccessCase.S_VOL_NOT_CURRENT
    if replica.identity.peer_serial in record.quarantined:
        return AccessCase.QUARANTINED
    if replica.state not in MIRRORED_STATES and PeerStatusFlag.UNSHARED_WWID in replica.peer.objections:
        return AccessCase.S_VOL_NOT_CURRENT
    is_fetch_interrupted = replica.state is PairState.PSUE and is_copy_target(record, PairRole.P_VOL)
    return AccessCase.S_VOL_NOT_CURRENT if is_fetch_interrupted else AccessCase.S_VOL_ACTIVE_ACTIVE


def check_current(replica: Replica, access: MediumAccess) -> None:
    """Raise a path failure (CheckCondition or VolumeError) if the replica is known not to be current.

    Restrictions due to a pair change in progress are checked later, inside the write gate, because the change usually
    ends while the command waits to enter.
    """
    case = classify_access(replica)
    if case not in _NOT_CURRENT:
        return

    # A stale active/passive S-VOL lets two kinds of command pass. Commands without medium access, such as those for
    # reservations, work over the link. On a quorum disk, a RESERVE is decided by a pair change.
    is_passive_s_vol = case is AccessCase.S_VOL_NOT_CURRENT and not replica.identity.is_active_active
    if is_passive_s_vol and (
        replica.identity.is_won_by_claim or (access is MediumAccess.NONE and replica.is_connected)
    ):
        return
    if access is MediumAccess.NONE and case in (AccessCase.P_VOL_FAILED, AccessCase.UNCHECKED, AccessCase.S_VOL_SPLIT):
        return  # the reservations are not on that disk, so a cluster keeps its fencing and its quorum

    rule = ACCESS_TABLE[case]
    verdict = rule.writes if access is MediumAccess.WRITE else rule.reads
    _VERDICT_HANDLERS[verdict](replica)


def access_status(replica: Replica, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
    """Check whether the pair's state lets ``nexus`` read or, with ``writes``, write. Return the SCSI status.

    The status is GOOD, except for a write to a quorum volume that ``nexus`` may not write as its owner (patent claim
    1). Raises CheckCondition or VolumeError if an S-VOL rejects the command. :func:`check_current` must have passed.
    """
    if writes and replica.identity.is_won_by_claim:
        status = owner_status(replica, nexus)
        if status is not ScsiStatus.GOOD:
            return status

    if replica.role is PairRole.S_VOL:
        if writes:
            check_write(replica)
        check_read(replica)
    return ScsiStatus.GOOD


def check_read(replica: Replica) -> None:
    """Raise CheckCondition or VolumeError if the replica currently rejects all reads."""
    verdict = ACCESS_TABLE[classify_access(replica)].reads
    if verdict is not Verdict.ALLOW_IF_IN_SYNC:
        _VERDICT_HANDLERS[verdict](replica)


def check_not_withheld(replica: Replica, offset_bytes: int, length_bytes: int) -> None:
    """Raise CheckCondition or InTransition if the byte range has a mismatch that this S-VOL withholds.

    A medium error would reach the application, so an active/passive S-VOL reports a path failure. An active/active one
    forwards the host's retry.
    """
    if not replica.current.is_withheld(offset_bytes, length_bytes):
        return
    if replica.identity.is_active_active:
        raise InTransition(f"a verify has found different data at {replica.sites.peer}; the host must retry")
    _raise_use_peer_path(replica)


def check_write(replica: Replica) -> None:
    """Raise CheckCondition or VolumeError if the replica's state forbids host writes.

    Two cases of a suspended P-VOL pass this check and are caught by :func:`check_unmirrored_write`: a fence level that
    blocks writes, and data that has not been copied from the S-VOL yet.
    """
    verdict = ACCESS_TABLE[classify_access(replica)].writes
    if verdict not in (Verdict.RETRY_THEN_PROTECT, Verdict.NO_DATA):
        _VERDICT_HANDLERS[verdict](replica)


def check_unmirrored_write(replica: Replica) -> None:
    """Raise CheckCondition or VolumeError if the P-VOL must not acknowledge a write that the S-VOL lacks."""
    _VERDICT_HANDLERS[ACCESS_TABLE[classify_access(replica)].writes](replica)


async def check_ready(replica: Replica) -> None:
    """Raise CheckCondition if the state of the pair could make a READ fail (TEST UNIT READY, SPC-4 6.47).

    Like a READ, this waits for a tiebreak or a pair change, and an active/active replica has the peer confirm that it
    has not taken over. Raises InTransition if the pair is too busy for that.
    """
    if _is_readable(replica):
        try:
            await check_up_to_date(replica)
        except PairRefused as refused:
            raise unconfirmed_path_error(refused) from None
        except NotReady, HoldTimedOut:
            raise path_unavailable() from None

    # A closed gate is a pair change in progress, after which the replica may be readable again.
    if not _is_readable(replica) and replica.host_gate.close_count:
        await replica.host_gate.enter()
        replica.host_gate.leave()

    if not _is_readable(replica):
        raise path_unavailable()


def path_unavailable() -> CheckCondition:
    """Return NOT READY, port unavailable (2/04/0C), the path failure that suits every command.

    With it, multipath-tools marks the path as down, and Linux (sd.c) does not spend 100 s trying to spin up the disk.
    After standby (2/04/0B) from TEST UNIT READY, the path would still be tried.
    """
    return CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE)


def unconfirmed_path_error(refused: PairRefused) -> CheckCondition | InTransition:
    """Return the error for a path whose state the peer did not confirm. A busy pair is no reason to switch paths."""
    return InTransition(str(refused)) if refused.refusal is Refusal.BUSY else path_unavailable()


def _is_readable(replica: Replica) -> bool:
    return ACCESS_TABLE[classify_access(replica)].reads in (Verdict.ALLOW, Verdict.IN_TRANSITION, Verdict.RETRY)


def write_rejection(replica: Replica) -> CheckCondition:
    """Return the error for a write to a read-only S-VOL (¶26).

    The error is normally DATA PROTECT (7/27/00), which multipath software does not retry. If hosts may have paths to
    the P-VOL, it is NOT READY, standby (2/04/0B), so that they switch paths.
    """
    if replica.unit.has_peer_paths():
        return CheckCondition(SenseKey.NOT_READY, _STANDBY)
    return CheckCondition(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED)


def owner_status(replica: Replica, nexus: ITNexus) -> ScsiStatus:
    """Return GOOD if ``nexus`` may change an active/passive quorum disk, and otherwise BUSY or RESERVATION CONFLICT."""
    if replica.record.is_owner_in_doubt:
        return ScsiStatus.RESERVATION_CONFLICT
    return ScsiStatus.GOOD if replica.record.committed.owner is None else replica.owner.write_status(nexus)


def _allow(replica: Replica) -> None:
    """Do nothing: the handler for the verdict ALLOW, which lets the command proceed."""


def _raise_no_data(replica: Replica) -> None:
    raise NotReady("this replica is not up to date, because the pair is split, suspended or still copying")


def _raise_wait_for_link(replica: Replica) -> None:
    raise NotReady(
        f"a change of the owner, the roles or the resync source is in doubt until {replica.sites.peer} reconnects"
    )


def _raise_in_transition(replica: Replica) -> None:
    raise InTransition(f"the local disk has failed, and {replica.sites.peer} is taking over")


def _raise_unchecked(replica: Replica) -> None:
    raise InTransition(f"the store was reopened, and is being compared with {replica.sites.peer}")


def _raise_fence_level(replica: Replica) -> None:
    fence = replica.record.effective_fence.name.lower()
    if replica.peer.is_in_grace_period:
        raise InTransition(f"fence level {fence}: the write is blocked while waiting for the replication link")
    raise ReplicationRefused(f"fence level {fence}: the write cannot be mirrored")


def _raise_restarted(replica: Replica) -> None:
    # A host with one path must survive a slow link. TEST UNIT READY fails, so multipath software avoids this path.
    if replica.peer.is_in_grace_period:
        raise InTransition(f"the array has restarted, and is waiting for {replica.sites.peer}")
    raise path_unavailable()


def _raise_use_peer_path(replica: Replica) -> None:
    raise CheckCondition(SenseKey.NOT_READY, _STANDBY)


def _raise_read_only(replica: Replica) -> None:
    raise write_rejection(replica)


def _raise_needs_operator(replica: Replica) -> None:
    raise CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED)


_VERDICT_HANDLERS: dict[Verdict, Callable[[Replica], None]] = {
    Verdict.ALLOW: _allow,
    Verdict.NO_DATA: _raise_no_data,
    Verdict.WAIT_FOR_LINK: _raise_wait_for_link,
    Verdict.IN_TRANSITION: _raise_in_transition,
    Verdict.RETRY: _raise_unchecked,
    Verdict.RETRY_THEN_PROTECT: _raise_fence_level,
    Verdict.RETRY_THEN_FAIL_PATH: _raise_restarted,
    Verdict.USE_PEER_PATH: _raise_use_peer_path,
    Verdict.READ_ONLY: _raise_read_only,
    Verdict.NEEDS_OPERATOR: _raise_needs_operator,
}
