"""Mutants for active/passive groups with automatic failover. The module ``mutants`` describes the mechanism."""

from dataclasses import replace
from typing import Any

from storage_model.pair import request
from storage_model.pair import tiebreak as agreed
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.request import PairRequest
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.control import quorum_owner
from target.replication.control.group import PairGroup
from target.replication.control.quorum_owner import QuorumOwner
from target.replication.control.requests import Requests
from target.replication.control.reservations import PairReservations
from target.replication.failover.tiebreak import Tiebreak
from target.replication.replica import quorum_state
from target.replication.replica.owner_nexus import OwnerNexus
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.witness.store import GuardedResult
from target.scsi import local_unit
from target.scsi.local_unit import LocalUnit
from tests.campaigns.model_check.active_active_mutants import forget_power_loss
from tests.campaigns.model_check.active_active_world import Request
from tests.campaigns.model_check.array_machine import LUN
from tests.campaigns.model_check.failover_world import FailoverWorld
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.scope import SCOPES
from tests.campaigns.model_check.state import State


async def _do_nothing(*arguments: object, **named: object) -> None:
    pass


def _arbiter_ignores_swap() -> Patches:
    def possible_arbiters(record: PairRecord) -> dict[str, PairEpoch]:
        values = filter(None, (record.prepared, record.committed))
        return {arbiter: value for value in values for arbiter in value.arbiter.split()}

    return [(agreed, "possible_arbiters", possible_arbiters)]


def _witness_forgets() -> Patches:
    """Break the witness instead of the product, to show that the invariants depend on its registers."""
    original = FailoverWorld._named

    def execute(self: FailoverWorld, state: State, request: Request) -> tuple[State, GuardedResult]:
        return original(self, self._beyond(state, names=()), request)

    return [(FailoverWorld, "_named", execute)]


def _arbitrates_before_tiebreak() -> Patches:
    return [(quorum_state, "can_arbitrate_alone", lambda replica: replica.is_leader and not replica.is_connected)]


def _earlier_owner_writes() -> Patches:
    return [(OwnerNexus, "write_status", lambda *_: ScsiStatus.GOOD), (LocalUnit, "set_winner", lambda *_: None)]


def _claim_moves_one_pair() -> Patches:
    original = Requests._make_change

    def make_change(self: Requests, replica: Replica, request: PairRequest, *others: Any) -> Any:
        change = original(self, replica, request, *others)
        return change if request.claim is None else replace(change, scope={replica.identity.name: replica})

    return [(Requests, "_make_change", make_change)]


def _preempt_is_local() -> Patches:
    is_reserved = property(lambda self: self.record.committed.state.reservation_type is not None)
    return [(PairReservations, "_can_commit_alone", is_reserved)]


def _only_the_disk_is_fenced() -> Patches:
    original = LocalUnit.set_winner

    def set_winner(self: LocalUnit, initiator_name: str) -> None:
        original(self, initiator_name if self._lu.lun == LUN else "")

    return [(LocalUnit, "set_winner", set_winner)]


def _forgets_winner(owner: Any, function: str) -> Patches:
    """Let the function of that name, which returns an epoch, lift the fence."""
    original = getattr(owner, function)
    return [(owner, function, lambda *arguments, **named: replace(original(*arguments, **named), winner=""))]


def _restart_lifts_fence() -> Patches:
    original = ReplicaGroup.add

    def add(self: ReplicaGroup, replica: Replica) -> None:
        original(self, replica)
        replica.unit.set_winner("")

    return [(ReplicaGroup, "add", add)]


FAILOVER = (
    Mutant("arbiter-ignores-swap", "a primary that is the arbiter continues although a swap is in doubt",
           SCOPES["failover-swap-primary"], _arbiter_ignores_swap, "F2"),
    Mutant("witness-forgets", "the witness loses a register between the requests of the two arrays",
           SCOPES["failover-renewal"], _witness_forgets, "F1"),
    Mutant("unflushed-array-wins", "an array that has lost its power and unflushed writes can win the tiebreak",
           SCOPES["failover-power"], forget_power_loss, "F1"),
    Mutant("arbitrates-before-tiebreak", "a disconnected primary commits a claim before it has won the tiebreak",
           SCOPES["failover-claim"], _arbitrates_before_tiebreak, "F2"),
    Mutant("renewal-unconfirmed", "a renewal needs neither the peer nor the tiebreak", SCOPES["failover-unaware"],
           lambda: [(quorum_owner, "check_up_to_date", _do_nothing)], "F3"),
    Mutant("earlier-owner-writes", "only the local reservation keeps an earlier owner from writing",
           SCOPES["failover-rival"], _earlier_owner_writes, "F3"),
    Mutant("takeover-keeps-withdrawn", "a claim that was withdrawn in doubt stays the owner after the tiebreak",
           SCOPES["failover-claim"], lambda: [(QuorumOwner, "_release_if_withdrawn", lambda self: None)], "F4"),
    Mutant("release-awaits-peer", "a release during the tiebreak is not repeated by the winner",
           SCOPES["failover-release"], lambda: [(PairGroup, "on_suspended", lambda *_: None)], "F4"),
    Mutant("late-renewal-withdraws", "the WITHDRAW of a renewal that has timed out releases the disk",
           SCOPES["failover-deadline"], lambda: [(QuorumOwner, "withdraw", QuorumOwner._withdraw)], "F5"),
    Mutant("claim-moves-one-pair", "a claim at the secondary site leaves the data volume behind",
           SCOPES["failover-swap-group"], _claim_moves_one_pair, "F6"),
    Mutant("split-group-fails-over", "a secondary takes over although a member of its group is split",
           SCOPES["failover-split"], lambda: [(Tiebreak, "_can_take_over", lambda *_: True)], "F6"),
    Mutant("winner-needs-peer", "the winner of the tiebreak decides no claim", SCOPES["failover-renewal"],
           lambda: [(quorum_state, "can_arbitrate_alone", lambda replica: False)], "F7"),
    Mutant("quorum-not-handed-over", "a planned stop leaves the group at the stopped array",
           SCOPES["failover-stop-primary"], lambda: [(PairGroup, "hand_over", _do_nothing)], "F7"),
    Mutant("preempt-is-local", "a PREEMPT completes without the secondary, which then takes over",
           SCOPES["failover-fencing"], _preempt_is_local, "F8"),
    Mutant("data-not-fenced", "a win fences only the quorum disk", SCOPES["failover-loser-release"],
           _only_the_disk_is_fenced, "F9"),
    Mutant("loser-not-drained", "a win neither aborts nor awaits the former owner's writes",
           SCOPES["failover-loser-in-flight"], lambda: [(local_unit, "_is_change", lambda *_: False)], "F9"),
    Mutant("release-lifts-fence", "a RELEASE lets all hosts write", SCOPES["failover-loser-release"],
           lambda: _forgets_winner(request, "_release_epoch"), "F9"),
    Mutant("takeover-lifts-fence", "a failover lets all hosts write", SCOPES["failover-loser-crash"],
           lambda: _forgets_winner(agreed, "make_takeover_epoch"), "F9"),
    Mutant("handover-lifts-fence", "a planned stop lets all hosts write", SCOPES["failover-loser-stop"],
           lambda: _forgets_winner(request, "_handover_epoch"), "F9"),
    Mutant("restart-lifts-fence", "an array that starts lets all hosts write", SCOPES["failover-loser-crash"],
           _restart_lifts_fence, "F9"),
)  # fmt: skip
