"""The place of a replica in a failover: protected, waiting, isolated, or continuing without the peer."""

from typing import TYPE_CHECKING

from storage_model.pair.precedence import Precedence, compute_precedence
from storage_model.pair.protection import Protection
from storage_model.pair.record import next_unused_epoch
from storage_model.pair.replica_state import WriteMode
from storage_model.pair.states import FenceLevel, PairRole, PairState

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


def get_protection(replica: Replica) -> Protection:
    """Return whether a failover of this pair would succeed now, or else the reason why not."""
    return derive_protection(replica, replica.group.get_protection())


def derive_protection(replica: Replica, of_group: Protection) -> Protection:
    """Return the pair's protection, given that of the group, which takes a pass over all its pairs."""
    if replica.role is PairRole.SMPL or not replica.has_auto_failover:
        return Protection.NONE
    if not replica.record.committed.is_joining:
        return of_group

    # The group's protection does not cover a pair that is still joining it.
    if not replica.is_connected:
        return Protection.DISCONNECTED
    if replica.state is not PairState.PAIR:
        return Protection.NOT_IN_SYNC
    return Protection.ARBITER_PENDING if of_group is Protection.PROTECTED else of_group


def awaits_arbiter(replica: Replica) -> bool:
    """Return True in PAIR until the first arbiter is committed.

    An active/passive pair does not wait for that while its group cannot have an arbiter, for example in Figure 10.
    """
    if not (replica.is_failover_mirror and replica.is_connected) or replica.record.committed.arbiter:
        return False
    return replica.identity.is_active_active or all(
        each.is_failover_mirror and each.role is replica.role for each in replica.group.members
    )


def awaits_handshake(replica: Replica) -> bool:
    """Return True for a P-VOL that is fenced only because of a restart (``storage_model.pair.restart``)."""
    serial = replica.identity.serial
    return replica.record.awaits_handshake(serial) and not replica.record.is_stale(serial)


def is_isolated(replica: Replica) -> bool:
    """Return True if the array cannot write to its state directory, and the peer can take over the pair."""
    return replica.group.is_isolated and replica.is_failover_ready


def is_standalone(replica: Replica) -> bool:
    """Return True for the P-VOL of a pair with automatic failover that serves hosts alone after losing the peer.

    It commits pair changes without the peer's vote.
    """
    is_serving = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and not replica.is_fenced
    return replica.has_auto_failover and is_serving and not replica.is_connected and not replica.group.is_partitioned


def accepts_unmirrored_writes(replica: Replica) -> bool:
    """Return True for a suspended P-VOL that accepts writes regardless of the S-VOL's state."""
    if replica.role is not PairRole.P_VOL or replica.current.write is not WriteMode.LOCAL:
        return False
    return replica.state is PairState.PSUS or replica.record.effective_fence is FenceLevel.NEVER


def next_standalone_epoch(replica: Replica) -> int:
    """Return the epoch number to use for a pair change that this array commits without the peer.

    It exceeds the local committed and prepared epochs, and any epoch that the peer has reported in a split brain.
    """
    return max(next_unused_epoch(replica.record), replica.peer.diverged_epoch + 1)


def get_precedence(replica: Replica) -> Precedence:
    """Return the rank of this array if both arrays have continued alone."""
    return compute_precedence(replica.record.committed, replica.record.forced_at, replica.identity.serial)
