"""The commit protocol: both arrays commit one value per epoch (I1), for all pairs of a proposal or none (I9)."""

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

import pytest

from storage_model.pair import agreement
from storage_model.pair.agreement import (
    EpochsByPair,
    ProposalVerdict,
    RecordsByPair,
    can_prepare,
    evaluate_proposal,
    in_doubt_proposals,
    leader_serial,
    lock_order,
    plan_catch_up,
)
from storage_model.pair.record import PairEpoch, PairRecord, commit_epoch
from storage_model.pair.states import PairState

A = "30095"
B = "30096"
SERIALS = (A, B)
NAMES = ("data", "log", "quorum")


def epochs(
    number: int, p_serial: str = A, state: PairState = PairState.PAIR, names: Collection[str] = NAMES
) -> dict[str, PairEpoch]:
    group = "db" if len(names) > 1 else ""
    return {name: PairEpoch(number, p_serial, state, group=group) for name in names}


def records(committed: EpochsByPair, prepared: EpochsByPair | None = None) -> dict[str, PairRecord]:
    in_doubt = prepared or {}
    return {name: PairRecord(value, value.state, in_doubt.get(name)) for name, value in committed.items()}


BEFORE = epochs(7)
SPLIT = epochs(8, A, PairState.PSUS)


def test_prepare_requires_the_next_epochs_and_no_proposal_in_doubt() -> None:
    assert can_prepare(records(BEFORE), SPLIT)
    assert not can_prepare(records(BEFORE), {**SPLIT, "log": replace(SPLIT["log"], epoch=9)})
    assert not can_prepare(records(BEFORE, {"log": SPLIT["log"]}), SPLIT), "another proposal is in doubt"


@pytest.mark.parametrize(
    ("local", "values", "follows", "reply"),
    [
        (records(BEFORE), SPLIT, BEFORE, ProposalVerdict.COMMIT),
        (records(SPLIT), SPLIT, BEFORE, ProposalVerdict.ALREADY_COMMITTED),
        (records(BEFORE), {**SPLIT, "log": replace(SPLIT["log"], epoch=9)}, BEFORE, ProposalVerdict.REJECT),
        (records(epochs(7, A, PairState.COPY)), SPLIT, BEFORE, ProposalVerdict.REJECT),
        (records(BEFORE, epochs(8, B)), SPLIT, BEFORE, ProposalVerdict.REJECT),
        (
            records({**BEFORE, "log": PairEpoch(7, B)}),
            SPLIT,
            {**BEFORE, "log": PairEpoch(7, B)},
            ProposalVerdict.REJECT,
        ),
    ],
    ids=["valid", "duplicate", "epoch gap", "different history", "another in doubt", "receiver leads a pair"],
)
def test_proposal_commits_only_if_it_follows_the_committed_epochs(
    local: RecordsByPair, values: EpochsByPair, follows: EpochsByPair, reply: ProposalVerdict
) -> None:
    assert evaluate_proposal(local, values, follows, A, SERIALS) is reply


def test_volumes_without_a_pair_are_led_by_the_lower_serial_number() -> None:
    assert leader_serial(PairEpoch(), reversed(SERIALS)) == A
    assert leader_serial(PairEpoch(3, B, PairState.PAIR), SERIALS) == B


def test_in_doubt_epochs_are_grouped_by_proposal() -> None:
    group = epochs(8, names=("data", "log"))
    alone = epochs(8, names=("quorum",))
    assert in_doubt_proposals(records(BEFORE, group | alone)) == [group, alone]
    assert in_doubt_proposals(records(BEFORE)) == []


def test_catch_up_adopts_newer_epochs_from_the_peer() -> None:
    assert plan_catch_up(records(BEFORE), SPLIT).epochs == SPLIT
    assert plan_catch_up(records(SPLIT), BEFORE).epochs == {}
    assert plan_catch_up(records(BEFORE, SPLIT), SPLIT).epochs == SPLIT
    moved_on = {**SPLIT, "log": PairEpoch(9, B, PairState.PSUE, superseded=A)}
    assert plan_catch_up(records(BEFORE, SPLIT), moved_on).epochs == moved_on


def test_catch_up_keeps_a_proposal_that_the_peer_has_not_seen() -> None:
    plan = plan_catch_up(records(BEFORE, SPLIT), BEFORE)
    assert not plan.epochs and not plan.aborted


def test_catch_up_commits_a_proposal_only_if_all_its_pairs_are_reported() -> None:
    assert not plan_catch_up(records(BEFORE, SPLIT), {name: SPLIT[name] for name in NAMES[:2]}).epochs


def test_conflicting_epoch_of_one_pair_aborts_the_proposal_for_the_others() -> None:
    forced = {**BEFORE, "log": PairEpoch(8, B, PairState.PSUE, superseded=A)}
    plan = plan_catch_up(records(BEFORE, SPLIT), forced)
    assert plan.epochs == {"log": forced["log"]} and plan.aborted == ("data", "quorum")


def test_lock_order_is_the_same_on_both_arrays() -> None:
    assert lock_order(reversed(NAMES)) == lock_order(NAMES) == ["data", "log", "quorum"]


# ---- random walks with reordering, message loss, crashes and forced takeovers


@dataclass
class _Proposal:
    sender: str
    values: dict[str, PairEpoch]
    follows: dict[str, PairEpoch]


@dataclass
class _Array:
    """A model of an array. All of its state is durable, so a crash loses only messages."""

    serial: str
    records: dict[str, PairRecord] = field(default_factory=lambda: records(BEFORE))

    def committed(self, names: Collection[str] = NAMES) -> dict[str, PairEpoch]:
        return {name: self.records[name].committed for name in names}

    def some(self, names: Collection[str]) -> dict[str, PairRecord]:
        return {name: self.records[name] for name in names}

    def apply(self, values: EpochsByPair, aborted: Collection[str] = ()) -> None:
        self.records |= {name: replace(self.records[name], prepared=None) for name in aborted}
        self.records |= {name: commit_epoch(self.records[name], value) for name, value in values.items()}


class _World:
    """Two arrays whose messages are lost, duplicated and reordered. The link is cut before a forced takeover."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.arrays = {A: _Array(A), B: _Array(B)}
        self.wire: list[_Proposal] = []
        self.values: dict[tuple[str, int], PairEpoch] = {}
        self.forced = False

    def step(self) -> None:
        array = self.arrays[self.random.choice(SERIALS)]
        match self.random.choice(("propose", "deliver", "deliver", "deliver", "lose", "reconnect", "force")):
            case "propose":
                self.propose(array)
            case "deliver" if self.wire:
                self.deliver(self.random.choice(self.wire))
            case "lose" if self.wire:
                self.wire.remove(self.random.choice(self.wire))
            case "reconnect":
                self.reconnect()
            case "force" if not self.forced and self.random.random() < 0.2:
                self.force(array)
        self.check()

    def propose(self, array: _Array) -> None:
        names = self.random.choice((NAMES, NAMES[:2], NAMES[1:2]))
        local = array.some(names)
        if any(leader_serial(record.committed, SERIALS) != array.serial for record in local.values()):
            return
        p_serial = self.random.choice(SERIALS)
        group = "db" if len(names) > 1 else ""
        new = {
            name: PairEpoch(record.committed.epoch + 1, p_serial, PairState.PSUS, group=group)
            for name, record in local.items()
        }
        if not agreement.can_prepare(local, new):
            return
        array.records |= {name: replace(record, prepared=new[name]) for name, record in local.items()}
        self.wire.append(_Proposal(array.serial, new, array.committed(names)))

    def deliver(self, message: _Proposal) -> None:
        leader = self.arrays[message.sender]
        follower = self.arrays[B if message.sender == A else A]
        names = message.values.keys()
        reply = evaluate_proposal(follower.some(names), message.values, message.follows, message.sender, SERIALS)
        if reply is ProposalVerdict.COMMIT:
            follower.apply(message.values)
        answered = reply is not ProposalVerdict.REJECT and self.random.random() < 0.8
        if answered and all(leader.records[name].prepared == value for name, value in message.values.items()):
            leader.apply(message.values)

    def reconnect(self) -> None:
        self.wire.clear()
        reported = {serial: array.committed() for serial, array in self.arrays.items()}
        for array in self.arrays.values():
            plan = plan_catch_up(array.records, reported[B if array.serial == A else A])
            array.apply(plan.epochs, plan.aborted)
        for array in self.arrays.values():
            for proposal in in_doubt_proposals(array.records):
                if all(leader_serial(array.records[name].committed, SERIALS) == array.serial for name in proposal):
                    self.wire.append(_Proposal(array.serial, proposal, array.committed(proposal)))

    def force(self, array: _Array) -> None:
        """Force the takeover of one pair while the link is down. Messages in flight are lost."""
        self.wire.clear()
        name = self.random.choice(NAMES)
        if array.records[name].prepared is not None:
            return  # the in-doubt proposal must be resolved first
        self.forced = True
        other = B if array.serial == A else A
        number = array.records[name].committed.epoch + 1
        array.apply({name: PairEpoch(number, array.serial, PairState.PSUE, superseded=other)})

    def check(self) -> None:
        for array in self.arrays.values():
            for name, value in array.committed().items():
                assert self.values.setdefault((name, value.epoch), value) == value, "I1"
            if not self.forced:
                self.check_atomic(array)

    def check_atomic(self, array: _Array) -> None:
        """Assert that the array has committed each in-doubt proposal for all of its pairs or for none."""
        committed = array.committed()
        for proposal in (proposal for other in self.arrays.values() for proposal in in_doubt_proposals(other.records)):
            have = {name: committed[name].epoch >= value.epoch for name, value in proposal.items()}
            assert len(set(have.values())) == 1, "I9"

    def settle(self) -> None:
        for _ in range(4):
            self.reconnect()
            while self.wire:
                self.deliver(self.wire.pop(0))
            self.check()
        a, b = self.arrays.values()
        assert (
            a.committed() == b.committed() and not in_doubt_proposals(a.records) and not in_doubt_proposals(b.records)
        )


def _walk(seeds: range) -> tuple[int, int]:
    moved = forced = 0
    for seed in seeds:
        world = _World(seed)
        for _ in range(60):
            world.step()
        world.settle()
        moved += min(value.epoch for value in world.arrays[A].committed().values()) > 8
        forced += world.forced
    return moved, forced


@pytest.mark.parametrize("seeds", [range(at, at + 250) for at in range(0, 1000, 250)], ids=str)
def test_proposals_are_atomic_in_any_message_order(seeds: range) -> None:
    moved, forced = _walk(seeds)
    assert moved > 30 and forced > 50, "the walks must advance epochs and force takeovers"


def test_mutant_that_prepares_while_in_doubt_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "can_prepare", lambda records, values: True)
    with pytest.raises(AssertionError, match=r"I[19]"):
        _walk(range(100))


def test_mutant_that_commits_pair_by_pair_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    whole: Callable[[_Array, EpochsByPair, Collection[str]], None] = _Array.apply

    def torn(array: _Array, values: EpochsByPair, aborted: Collection[str] = ()) -> None:
        """Apply only the first pair's epoch, as if the array crashed before it saved the others."""
        whole(array, {name: values[name] for name in sorted(values)[:1]}, aborted)

    monkeypatch.setattr(_Array, "apply", torn)
    with pytest.raises(AssertionError, match="I9"):
        _walk(range(100))
