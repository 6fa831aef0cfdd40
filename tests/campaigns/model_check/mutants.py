"""Mutants of the array and the shim. Each breaks one rule, and the model checker must catch it.

They show that the checker is able to fail. A mutant patches product functions in this process only, so the product
needs no hooks. Its ``scope`` is one of the regular scopes and reaches the violation within its bound.
"""

from asyncio import create_task
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from initiator_shim import arbitration
from initiator_shim.arbitration import Decision
from initiator_shim.initiator.command_executor import CommandExecutor
from storage_model.nexus import ITNexus
from storage_model.pair import agreement
from storage_model.pair import request as pair_request
from storage_model.pair.agreement import EpochsByPair, RecordsByPair
from storage_model.pair.record import MIRRORED_STATES, PairEpoch, PairRecord, with_swap_in_doubt
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb
from storage_model.protocol.link_frames import Frame
from target.replication.control import requests, votes
from target.replication.control.control import PairControl
from target.replication.control.handshake import Handshake
from target.replication.control.messages import PeerStatus
from target.replication.control.votes import Votes
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.replica import record_changes
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.scsi.commands import pair_control
from target.scsi.peer_commands import ActiveNexuses
from target.scsi.unit.logical_unit import LogicalUnit
from tests.campaigns.model_check.active_active_mutants import ACTIVE_ACTIVE
from tests.campaigns.model_check.arming_mutants import ARMING
from tests.campaigns.model_check.failover_mutants import FAILOVER
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.restart_mutants import RESTART
from tests.campaigns.model_check.scope import SCOPES
from tests.campaigns.model_check.staleness_mutants import STALENESS

_TAKEOVERS, _RACE, _CUT, _CRASH, _RELEASE, _SWAP, _TIMEOUT, _FORGOTTEN, _AGAIN, _WRITES = (
    SCOPES[name] for name in "takeovers race cut failure-crash release swap timeout forgotten again one-write".split()
)
_OPEN_S_VOL = SCOPES["open-s-vol"]
_BOTH_BY_FORCE = SCOPES["both-by-force"]
_NEW_LOGIN = SCOPES["new-login"]
_GROUP = SCOPES["group-crash"]


def _resync_is_a_no_op() -> Patches:
    original = PairControl.request

    async def request(self: PairControl, request: PairRequest, precondition: Any = None) -> int:
        if request.verb in (PairVerb.RESYNC, PairVerb.SWAP_RESYNC) and self.replica.state in MIRRORED_STATES:
            return self.replica.record.committed.epoch
        return await original(self, request, precondition)

    return [(PairControl, "request", request)]


def _good_before_the_peers_vote() -> Patches:
    original = Votes.propose

    async def propose(self: Votes, values: EpochsByPair, **options: bool) -> None:
        for name in values:
            self._pairs[name].tasks.add(create_task(original(self, values, **options)))
        await self.apply(values, {})

    return [(Votes, "propose", propose)]


def _saved_behind(is_meant: Callable[[PairRecord], bool]) -> Patches:
    """Return patches that apply the records selected by ``is_meant`` before they are durable."""
    original = ReplicaGroup._save

    async def save(self: ReplicaGroup, replicas: Any, records: RecordsByPair, *rest: Any) -> None:
        if not any(is_meant(record) for record in records.values()):
            return await original(self, replicas, records, *rest)
        for name, record in records.items():
            self[name].apply_record(record)
        self._kept = create_task(self._store.save_pairs(records))  # type: ignore[attr-defined]

    return [(ReplicaGroup, "_save", save)]


def _vote_sent_before_durable() -> Patches:
    return _saved_behind(lambda record: record.prepared is not None)


def _decision_sent_before_durable() -> Patches:
    return _saved_behind(lambda record: record.prepared is None and record.state is record.committed.state)


def _epoch_is_not_checked() -> Patches:
    original = PairControl.request

    async def request(self: PairControl, request: PairRequest, precondition: Any = None) -> int:
        return await original(self, replace(request, expected_epoch=0), precondition)

    return [(PairControl, "request", request)]


def _prepared_epoch_is_lost() -> Patches:
    original = PairControl.start

    async def start(self: PairControl) -> None:
        self.replica.set_record(replace(self.replica.record, prepared=None))
        await original(self)

    return [(PairControl, "start", start)]


def _change_never_ends() -> Patches:
    original = Votes.handle_proposal

    async def give_vote(self: Votes, frame: Frame) -> Frame:
        reply = await original(self, frame)
        await next(iter(self._replicas.values())).change_lock.acquire()
        return reply

    return [(Votes, "handle_proposal", give_vote)]


def _two_votes() -> Patches:
    return [
        (Replica, "is_in_doubt", property(lambda self: False)),
        (requests, "in_doubt_proposals", lambda records: []),
        (votes, "can_prepare", lambda records, values: True),
        (agreement, "can_prepare", lambda records, values: True),
    ]


def _reservation_is_kept() -> Patches:
    async def give_back(port: CommandExecutor, nexus: ITNexus, lun: int, lost: Decision) -> Decision:
        return lost

    return [(arbitration, "withdraw_claim", give_back)]


def _claim_reserves_nothing() -> Patches:
    async def hold_for(lu: LogicalUnit, claim: ITNexus) -> pair_control._ClaimReservation:
        return pair_control._ClaimReservation.UNCHANGED

    return [(pair_control, "_reserve_for_claim", hold_for)]


def _withdrawn_claims_count() -> Patches:
    async def withdraw(self: PairControl, nexus: ITNexus) -> None:
        return

    return [(PairControl, "withdraw", withdraw)]


def _old_login_is_not_awaited() -> Patches:
    return [
        (ActiveNexuses, "is_active", lambda self, nexus: self._server.nexuses.is_logged_in(nexus)),
        (ActiveNexuses, "reserve_for", lambda self, nexus: None),  # the reservation would also block the new login
    ]


def _withdrawals_are_forgotten() -> Patches:
    original = PairControl.start

    async def start(self: PairControl) -> None:
        self.replica.saving.withdrawn_claims.clear()
        await original(self)

    return [(PairControl, "start", start)]


def _suspended_writes_are_not_marked() -> Patches:
    async def last(self: DirtyRegions, regions: Any) -> None:
        return

    return [(DirtyRegions, "mark_out_of_sync", last)]


def _marks_are_not_merged() -> Patches:
    async def merge(self: DirtyRegions, other: Any, *, is_coarse: bool = False) -> None:
        return

    return [(DirtyRegions, "merge", merge)]


def _acknowledged_without_the_mirror() -> Patches:
    async def mirror(self: PrimaryVolume, batch: Any) -> None:
        await self._write_local(batch)

    return [(PrimaryVolume, "_mirror", mirror)]


def _doubt_grants_writes() -> Patches:
    return [(PairRecord, "is_owner_in_doubt", property(lambda self: False))]


def _suspension_is_not_sent() -> Patches:
    original = Handshake.send_status

    def report(self: Handshake, statuses_left: int) -> None:
        if self._replica.peer.pair is None:  # only once, when the link comes up
            original(self, statuses_left)

    return [(Handshake, "send_status", report)]


def _outdated_is_promoted() -> Patches:
    original = pair_request.next_epoch

    def next_epoch(record: PairRecord, request: PairRequest, **others: Any) -> PairEpoch:
        force = request.force or request.verb is PairVerb.TAKEOVER
        return original(record, replace(request, force=force), **others)

    return [(requests, "next_epoch", next_epoch)]


def _swap_doubt_is_not_durable() -> Patches:
    async def save_swap_doubt(self: ReplicaGroup, pairs: Collection[str]) -> None:
        for name in pairs:
            self[name].record = with_swap_in_doubt(self[name].record)

    return [(ReplicaGroup, "save_swap_doubt", save_swap_doubt)]


def _committed_pair_by_pair() -> Patches:
    original = ReplicaGroup._save

    async def save(self: ReplicaGroup, replicas: Any, records: RecordsByPair, *rest: Any) -> None:
        if any(record.prepared for record in records.values()):
            await original(self, replicas, records, *rest)
            return
        for name, record in records.items():
            await self._store.save_pairs({name: record})
        for name, record in records.items():
            self[name].apply_record(record)

    return [(ReplicaGroup, "_save", save)]


def _later_force_wins() -> Patches:
    original = Handshake.try_reconcile

    def reconcilable(self: Handshake, status: PeerStatus) -> bool:
        return original(self, status) or status.committed.epoch != self._replica.record.committed.epoch

    return [(Handshake, "try_reconcile", reconcilable)]


async def _nothing_is_saved(replica: Replica, serials: Collection[str], **_: Any) -> bool:
    return False


_ALL = (
    Mutant("resync-is-a-no-op", "resync succeeds as a no-op in COPY and PAIR", _RACE, _resync_is_a_no_op, "I2"),
    Mutant("good-before-vote", "GOOD is returned before the peer has voted", _RACE, _good_before_the_peers_vote, "I2"),
    Mutant("vote-told-early", "the leader sends its vote before it is durable", _RACE, _vote_sent_before_durable, "I1"),
    Mutant(
        "decision-told-early",
        "the voter answers before its vote is durable",
        _RACE,
        _decision_sent_before_durable,
        "I1",
    ),
    Mutant(
        "epoch-unchecked",
        "a late resync is accepted although the epoch has changed",
        _RELEASE,
        _epoch_is_not_checked,
        "I3",
    ),
    Mutant("promise-forgotten", "a restarted array loses its prepared epoch", _CRASH, _prepared_epoch_is_lost, "I1"),
    Mutant("two-votes", "an array votes for a second value while the first is in doubt", _CUT, _two_votes, "I1"),
    Mutant("change-never-ends", "a lock is never released, so the next change hangs", _CUT, _change_never_ends, "rest"),
    Mutant("reservation-kept", "the loser's reservation is not released", _RACE, _reservation_is_kept, "loser"),
    Mutant(
        "reservation-lost",
        "an older attempt releases the winner's reservation",
        _AGAIN,
        _claim_reserves_nothing,
        "loser",
    ),
    Mutant(
        "withdrawal-ignored", "a withdrawn claim can still be committed", _TIMEOUT, _withdrawn_claims_count, "loser"
    ),
    Mutant(
        "withdrawal-forgotten",
        "a restarted array forgets withdrawn claims",
        _FORGOTTEN,
        _withdrawals_are_forgotten,
        "loser",
    ),
    Mutant(
        "doubt-grants-writes", "the old owner can write while ownership is in doubt", _CUT, _doubt_grants_writes, "I3"
    ),
    Mutant(
        "suspended-writes-unmarked",
        "suspended writes set no dirty bit",
        _WRITES,
        _suspended_writes_are_not_marked,
        "I4",
    ),
    Mutant("marks-not-merged", "a swap drops the old P-VOL's dirty bits", _WRITES, _marks_are_not_merged, "I4"),
    Mutant(
        "mirror-skipped",
        "a write is acknowledged without being mirrored",
        _WRITES,
        _acknowledged_without_the_mirror,
        "I4",
    ),
    Mutant(
        "suspension-untold",
        "a suspension that becomes durable late is not sent to the peer",
        _SWAP,
        _suspension_is_not_sent,
        "rest",
    ),
    Mutant(
        "outdated-promoted",
        "a superseded replica is promoted without force",
        _TAKEOVERS,
        _outdated_is_promoted,
        "I3",
    ),
    Mutant(
        "later-force-wins",
        "after two forced takeovers, both arrays adopt the higher epoch",
        _BOTH_BY_FORCE,
        _later_force_wins,
        "I10",
    ),
    Mutant(
        "old-login-not-awaited",
        "the owner's new login gets access while commands of the old one are in flight",
        _NEW_LOGIN,
        _old_login_is_not_awaited,
        "I3",
    ),
    Mutant(
        "swap-doubt-not-durable",
        "a restarted array forgets that a swap is in doubt, and opens the S-VOL",
        _OPEN_S_VOL,
        _swap_doubt_is_not_durable,
        "I4",
    ),
    Mutant(
        "behind-promoted",
        "a takeover promotes a replica that is known to be stale, without force",
        SCOPES["behind"],
        lambda: [(PairRecord, "may_lack_data", lambda self, serial: False)],
        "I10",
    ),
    Mutant(
        "earlier-state-is-good",
        "an array that was restored from a backup is trusted",
        SCOPES["restored"],
        lambda: [(record_changes, "save_quarantined", _nothing_is_saved)],
        "I4",
    ),
    Mutant(
        "loss-forgotten",
        "a replica whose disk lost writes counts as up to date",
        SCOPES["lost-writes"],
        lambda: [(record_changes, "save_lost_writes", _nothing_is_saved)],
        "I4",
    ),
    Mutant(
        "group-by-halves", "a group commits pair by pair instead of atomically", _GROUP, _committed_pair_by_pair, "I9"
    ),
    Mutant(
        "failover-by-halves",
        "an active/active group fails over pair by pair",
        SCOPES["regroup-cut"],
        _committed_pair_by_pair,
        "I9",
    ),
)
MUTANTS = {mutant.name: mutant for mutant in (*_ALL, *ARMING, *STALENESS, *RESTART, *ACTIVE_ACTIVE, *FAILOVER)}
