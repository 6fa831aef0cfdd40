"""The state of a quorum volume's replica: its owner, whether it is armed, and who decides the next race. [C]"""

import logging
from typing import TYPE_CHECKING

from storage_model.event_marks import EventMarks
from storage_model.pair.change_log import describe_owner_change
from storage_model.pair.record import Owner
from storage_model.pair.replica_state import DataState
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import ARMED
from target.replication.replica import failover_state

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")


def get_owner(replica: Replica) -> Owner | None:
    """Return the owner of the quorum volume: by a committed claim or, if active/active, by its SCSI-2 reservation."""
    return replica.record.committed.owner or replica.owner.reserve_holder


def is_armed(replica: Replica) -> bool:
    """Return True for a quorum volume that shows PSUS and has no owner, so that the next RESERVE races."""
    is_contestable = replica.identity.is_won_by_claim and replica.record.visible_state is PairState.PSUS
    return is_contestable and get_owner(replica) is None


def awaits_arming(replica: Replica) -> bool:
    """Return True for a quorum disk without an owner that is armed as soon as its running copy ends."""
    return replica.record.committed.should_arm and (
        replica.state is PairState.COPY or failover_state.awaits_arbiter(replica)
    )


def format_state(replica: Replica) -> str:
    """Return the name of the pair state in the result of a command."""
    is_contestable = replica.identity.is_won_by_claim and replica.record.visible_state is PairState.PSUS
    return ARMED if is_contestable else replica.state.label


def can_arbitrate_alone(replica: Replica) -> bool:
    """Return True if this array commits the claims, releases and arming of a quorum disk without the peer's vote.

    It has won the tiebreak, was handed the group, or has taken over by force. The peer may be connected, for
    example with a failed disk. A group that was split or copying had no arbiter, so its owner can only renew.

    After an interrupted resync, a connected peer takes the arbiter's place. Otherwise a peer whose disk keeps
    failing would end the service of the array that has taken over from it.
    """
    is_suspended_quorum = replica.identity.is_won_by_claim and replica.state is PairState.PSUE
    if not (is_suspended_quorum and failover_state.accepts_unmirrored_writes(replica)):
        return False
    if replica.current.data is not DataState.UP_TO_DATE or replica.is_in_doubt or replica.group.is_yielding:
        return False

    if replica.record.committed.superseded:  # this array has taken over
        return replica.has_auto_failover or not replica.is_connected
    return replica.is_member and all(map(_is_left_to_this_array, replica.group.members))


def _is_left_to_this_array(member: Replica) -> bool:
    """Return True if ``member`` was suspended in sync, under an arbiter, or has all data and a connected peer."""
    if not member.has_auto_failover or member.state is not PairState.PSUE:
        return False
    record = member.record
    return record.was_in_sync or (member.is_connected and not record.may_lack_data(member.identity.serial))


def set_reserve_holder(replica: Replica, holder: Owner | None) -> None:
    """Note the holder of the replicated SCSI-2 reservation, and report a quorum volume's change of owner."""
    before = replica.owner.reserve_holder
    if replica.identity.is_quorum and holder != before:
        replica.owner.set_reserve_holder(holder)
        cause = "a host won the quorum volume" if holder else "the reservation was released or has expired"
        old, new = ("none" if each is None else each.describe(replica.sites) for each in (before, holder))
        name = replica.identity.name
        brief = f"{describe_owner_change(before, holder, replica.sites)}: {cause}"
        marks = EventMarks(object_type="pair", object_name=name, brief=brief)
        log.info("pair %s: owner %s -> %s: %s", name, old, new, cause, extra=marks)
        replica.store.on_pair_changed(replica)
