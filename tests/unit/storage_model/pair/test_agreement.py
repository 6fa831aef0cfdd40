"""Two arrays agree on one value per epoch, and on all pairs of a ballot or none, whatever happens (I1, I9)."""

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

A, B = "30095", "30096"
SERIALS = (A, B)
NAMES = ("data", "log", "quorum")


def epochs(
    number: int, p_serial: str = A, state: PairState = PairState.PAIR, names: Collection[str] = NAMES
) -> dict[str, PairEpoch]:
    group = "db" if len(names) > 1 else ""
    return {name: PairEpoch(number, p_serial, state, group=group) for name in names}


def records(decided: EpochsByPair, accepted: EpochsByPair | None = None) -> dict[str, PairRecord]:
    votes = accepted or {}
    return {name: PairRecord(value, value.state, votes.get(name)) for name, value in decided.items()}


BEFORE = epochs(7)
SPLIT = epochs(8, A, PairState.PSUS)


def test_a_vote_is_for_the_next_epochs_and_none_is_out() -> None:
    assert can_prepare(records(BEFORE), SPLIT)
    assert not can_prepare(records(BEFORE), {**SPLIT, "log": replace(SPLIT["log"], epoch=9)})
    assert not can_prepare(records(BEFORE, {"log": SPLIT["log"]}), SPLIT), "what is out is another ballot"


@pytest.mark.parametrize(
    ("mine", "values", "follows", "reply"),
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
    ids=["lawful", "the answer was lost", "not the next", "other pasts", "another vote is out", "leads one of them"],
)
def test_the_answer_to_a_proposal(
    mine: RecordsByPair, values: EpochsByPair, follows: EpochsByPair, reply: ProposalVerdict
) -> None:
    assert evaluate_proposal(mine, values, follows, A, SERIALS) is reply


def test_volumes_without_a_pair_are_led_by_the_lower_serial_number() -> None:
    assert leader_serial(PairEpoch(), reversed(SERIALS)) == A
    assert leader_serial(PairEpoch(3, B, PairState.PAIR), SERIALS) == B


def test_ballots_are_told_apart() -> None:
    group, alone = epochs(8, names=("data", "log")), epochs(8, names=("quorum",))
    assert in_doubt_proposals(records(BEFORE, group | alone)) == [group, alone]
    assert in_doubt_proposals(records(BEFORE)) == []


def test_who_is_behind_adopts_what_the_other_array_knows() -> None:
    assert plan_catch_up(records(BEFORE), SPLIT).epochs == SPLIT
    assert plan_catch_up(records(SPLIT), BEFORE).epochs == {}
    assert plan_catch_up(records(BEFORE, SPLIT), SPLIT).epochs == SPLIT
    moved_on = {**SPLIT, "log": PairEpoch(9, B, PairState.PSUE, superseded=A)}
    assert plan_catch_up(records(BEFORE, SPLIT), moved_on).epochs == moved_on


def test_a_vote_that_nobody_has_heard_of_stays() -> None:
    news = plan_catch_up(records(BEFORE, SPLIT), BEFORE)
    assert not news.epochs and not news.aborted


def test_a_ballot_counts_only_when_all_its_pairs_are_told() -> None:
    assert not plan_catch_up(records(BEFORE, SPLIT), {name: SPLIT[name] for name in NAMES[:2]}).epochs


def test_a_pair_that_went_another_way_voids_the_vote_for_the_others() -> None:
    forced = {**BEFORE, "log": PairEpoch(8, B, PairState.PSUE, superseded=A)}
    news = plan_catch_up(records(BEFORE, SPLIT), forced)
    assert news.epochs == {"log": forced["log"]} and news.aborted == ("data", "quorum")


def test_locks_have_one_order_at_both_arrays() -> None:
    assert lock_order(reversed(NAMES)) == lock_order(NAMES) == ["data", "log", "quorum"]


# ------------------------------------------------------------ any order, losses, crashes, and force


@dataclass
class _Proposal:
    sender: str
    values: dict[str, PairEpoch]
    follows: dict[str, PairEpoch]


@dataclass
class _Array:
    """Its records are durable; a crash loses nothing else."""

    serial: str
    records: dict[str, PairRecord] = field(default_factory=lambda: records(BEFORE))

    def decided(self, names: Collection[str] = NAMES) -> dict[str, PairEpoch]:
        return {name: self.records[name].committed for name in names}

    def some(self, names: Collection[str]) -> dict[str, PairRecord]:
        return {name: self.records[name] for name in names}

    def enter(self, values: EpochsByPair, void: Collection[str] = ()) -> None:
        self.records |= {name: replace(self.records[name], prepared=None) for name in void}
        self.records |= {name: commit_epoch(self.records[name], value) for name, value in values.items()}


class _World:
    """Two arrays; frames of a connection are lost, repeated and reordered. A link is cut before anybody uses force."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.arrays = {A: _Array(A), B: _Array(B)}
        self.wire: list[_Proposal] = []
        self.values: dict[tuple[str, int], PairEpoch] = {}
        self.forced = False

    def step(self) -> None:
        array = self.arrays[self.random.choice(SERIALS)]
        match self.random.choice(("propose", "carry", "carry", "carry", "lose", "meet", "force")):
            case "propose":
                self.propose(array)
            case "carry" if self.wire:
                self.carry(self.random.choice(self.wire))
            case "lose" if self.wire:
                self.wire.remove(self.random.choice(self.wire))
            case "meet":
                self.meet()
            case "force" if not self.forced and self.random.random() < 0.2:
                self.force(array)
        self.check()

    def propose(self, array: _Array) -> None:
        names = self.random.choice((NAMES, NAMES[:2], NAMES[1:2]))
        mine = array.some(names)
        if any(leader_serial(record.committed, SERIALS) != array.serial for record in mine.values()):
            return
        p_serial, group = self.random.choice(SERIALS), "db" if len(names) > 1 else ""
        new = {
            name: PairEpoch(record.committed.epoch + 1, p_serial, PairState.PSUS, group=group)
            for name, record in mine.items()
        }
        if not agreement.can_prepare(mine, new):
            return
        array.records |= {name: replace(record, prepared=new[name]) for name, record in mine.items()}
        self.wire.append(_Proposal(array.serial, new, array.decided(names)))

    def carry(self, message: _Proposal) -> None:
        leader, voter = self.arrays[message.sender], self.arrays[B if message.sender == A else A]
        names = message.values.keys()
        reply = evaluate_proposal(voter.some(names), message.values, message.follows, message.sender, SERIALS)
        if reply is ProposalVerdict.COMMIT:
            voter.enter(message.values)
        answered = reply is not ProposalVerdict.REJECT and self.random.random() < 0.8
        if answered and all(leader.records[name].prepared == value for name, value in message.values.items()):
            leader.enter(message.values)

    def meet(self) -> None:
        self.wire.clear()
        told = {serial: array.decided() for serial, array in self.arrays.items()}
        for array in self.arrays.values():
            news = plan_catch_up(array.records, told[B if array.serial == A else A])
            array.enter(news.epochs, news.aborted)
        for array in self.arrays.values():
            for ballot in in_doubt_proposals(array.records):
                if all(leader_serial(array.records[name].committed, SERIALS) == array.serial for name in ballot):
                    self.wire.append(_Proposal(array.serial, ballot, array.decided(ballot)))

    def force(self, array: _Array) -> None:
        """An operator takes one pair over while the link is down: what was on the wire is gone."""
        self.wire.clear()
        name = self.random.choice(NAMES)
        if array.records[name].prepared is not None:
            return  # in doubt here: its own vote first
        self.forced = True
        other = B if array.serial == A else A
        number = array.records[name].committed.epoch + 1
        array.enter({name: PairEpoch(number, array.serial, PairState.PSUE, superseded=other)})

    def check(self) -> None:
        for array in self.arrays.values():
            for name, value in array.decided().items():
                assert self.values.setdefault((name, value.epoch), value) == value, "I1"
            if not self.forced:
                self.check_whole(array)

    def check_whole(self, array: _Array) -> None:
        """Each epoch that was decided with others is there with them, or they have moved on."""
        decided = array.decided()
        for ballot in (ballot for other in self.arrays.values() for ballot in in_doubt_proposals(other.records)):
            have = {name: decided[name].epoch >= value.epoch for name, value in ballot.items()}
            assert len(set(have.values())) == 1, "I9"

    def settle(self) -> None:
        for _ in range(4):
            self.meet()
            while self.wire:
                self.carry(self.wire.pop(0))
            self.check()
        a, b = self.arrays.values()
        assert a.decided() == b.decided() and not in_doubt_proposals(a.records) and not in_doubt_proposals(b.records)


def _walk(seeds: range) -> tuple[int, int]:
    moved = forced = 0
    for seed in seeds:
        world = _World(seed)
        for _ in range(60):
            world.step()
        world.settle()
        moved += min(value.epoch for value in world.arrays[A].decided().values()) > 8
        forced += world.forced
    return moved, forced


@pytest.mark.parametrize("seeds", [range(at, at + 250) for at in range(0, 1000, 250)], ids=str)
def test_all_or_none_in_any_order(seeds: range) -> None:
    moved, forced = _walk(seeds)
    assert moved > 30 and forced > 50, "the walk gets somewhere"


def test_a_second_vote_while_one_is_out_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "can_prepare", lambda records, values: True)
    with pytest.raises(AssertionError, match=r"I[19]"):
        _walk(range(100))


def test_a_decision_that_is_saved_pair_by_pair_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    whole: Callable[[_Array, EpochsByPair, Collection[str]], None] = _Array.enter

    def torn(array: _Array, values: EpochsByPair, void: Collection[str] = ()) -> None:
        """All that reached the medium before the crash."""
        whole(array, {name: values[name] for name in sorted(values)[:1]}, void)

    monkeypatch.setattr(_Array, "enter", torn)
    with pytest.raises(AssertionError, match="I9"):
        _walk(range(100))
