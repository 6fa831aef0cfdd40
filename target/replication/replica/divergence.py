"""The ways in which a replica's data may differ from the peer's, which decide whether a resync loses writes."""

from typing import TYPE_CHECKING

from storage_model.pair import request
from storage_model.pair.states import PairRole, PairState, Side

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


def has_unsynced_data(replica: Replica) -> bool:
    """Return True if the dirty bitmap shows that this replica may have data that the peer lacks.

    Out-of-sync regions always count. If the last copy did not reach PAIR, regions that were mirrored but not
    flushed count too, because the peer may have lost them in a power failure. A split from PAIR leaves no such
    regions, because it flushes both replicas first.
    """
    return len(replica.dirty) > 0 or (not replica.record.was_in_sync and replica.dirty.has_unflushed)


def has_unmirrored_writes(replica: Replica) -> bool:
    """Return True if this replica has acknowledged writes that were not sent to the peer.

    After a fault in PAIR the dirty bits cannot show this, because a crash also leaves mirrored regions dirty.
    Nor can those of a quarantined replica, which also mark the regions that it lacks.
    """
    record = replica.record
    committed = record.committed
    serial = replica.identity.serial

    if committed.empty_at == serial:
        return False
    if (committed.is_restored or committed.promotes_half_copy) and committed.superseded == serial:
        return True  # the peer has returned to its resync image, or has never received all data

    had_fault_in_pair = replica.state is PairState.PSUE and record.was_in_sync
    if had_fault_in_pair or replica.is_failover_ready or replica.is_quarantined:
        return serial in record.ahead
    return has_unsynced_data(replica)


def has_superseded_writes(replica: Replica) -> bool:
    """Return True if the peer took over, but this replica has acknowledged writes that the peer lacks (split brain).

    Those writes are never merged into the peer's replica.
    """
    return replica.record.committed.superseded == replica.identity.serial and has_unmirrored_writes(replica)


def is_split_brain(replica: Replica) -> bool:
    """Return True while this array knows that the two replicas cannot be reconciled."""
    return replica.peer.saw_split_brain and (bool(replica.record.committed.superseded) or not replica.is_connected)


def may_lose_writes(replica: Replica) -> bool:
    """Return True if a resync to this replica may discard acknowledged writes, so that its plan has a loss."""
    may_have_own_data = replica.record.committed.s_vol_writable or replica.is_quarantined
    is_plain_s_vol = replica.role is PairRole.S_VOL and not may_have_own_data
    if is_plain_s_vol and (replica.state is PairState.COPY or not has_unmirrored_writes(replica)):
        return False  # its dirty bits are left by a crash, or come from the source of a resync that is starting
    return has_unsynced_data(replica)


def needs_new_wwid(replica: Replica, source: Side) -> bool:
    """Return True if a resync from ``source`` would give the pair a new WWID. The leader's result is decisive."""
    has_diverged = is_split_brain(replica) or has_superseded_writes(replica)
    return request.needs_new_wwid(
        replica.record, source, is_quorum=replica.identity.is_quorum, is_split_brain=has_diverged
    )


def is_half_copied(replica: Replica) -> bool:
    """Return True if an operator has forced the data of an unfinished copy into use, and this replica has that data."""
    return replica.record.has_half_copy(replica.identity.serial)


def can_verify(replica: Replica) -> bool:
    """Return True if the replicas must be equal outside the dirty regions: in PAIR, or for a split quorum disk."""
    is_split_quorum = replica.identity.is_won_by_claim and replica.state is PairState.PSUS
    record = replica.record
    is_intact = record.was_in_sync and not (record.committed.s_vol_writable or record.quarantined)
    return replica.state is PairState.PAIR or (is_split_quorum and is_intact and replica.is_connected)


def has_dirty_mismatch(replica: Replica) -> bool:
    """Return True if a resync would copy a region in which a verify has found different data."""
    return any(replica.dirty.has_dirty(start, end - start) for start, end in replica.record.mismatches)
