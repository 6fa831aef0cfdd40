"""How two arrays agree on the next epochs of one or several pairs: durable votes, and one decision.

A *ballot* is what is decided as one: the next epoch of one pair, or of several pairs of a consistency group (I9).

- One array leads: the one with the P-VOL of every pair on the ballot; of volumes without a pair, the one with the
  lower serial number. It alone proposes, in the order in which requests reach it.
- The leader votes first. A vote is one transaction for all its pairs, and durable before it is told.
- The other array's vote decides. So it saves the decision itself, again as one transaction, and then answers.
- Nobody votes twice in one epoch, and no vote is taken back. So two values of one epoch cannot both be decided.
- After a crash or a lost answer the leader proposes the same ballot again. An array that has missed the decision
  adopts what the other one knows to be decided.
- A vote ends undecided in one case: an operator's force has decided one of its pairs otherwise, in place of this array.
  Had the other array decided the ballot, it had decided all of it. So what is left of the vote is void.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

from storage_model.pair.record import PairEpoch, PairRecord

EpochsByPair = Mapping[str, PairEpoch]
"""Epochs by pair name."""

RecordsByPair = Mapping[str, PairRecord]
"""What is durable at one array, by pair name."""

MAX_GROUP_PAIRS = 256
"""Pairs on one ballot: their values travel in one frame."""


class ProposalVerdict(Enum):
    """What an array answers to a proposal."""

    REJECT = "it is stale or unlawful, or another vote is out"
    COMMIT = "make the decision durable, then say so"
    ALREADY_COMMITTED = "it is decided already, and the answer was lost"


@dataclass(frozen=True, slots=True)
class CatchUp:
    """What an array adopts at a reconnection, and the pairs whose votes can never be decided any more."""

    epochs: dict[str, PairEpoch]
    aborted: tuple[str, ...]


def lock_order(names: Iterable[str]) -> list[str]:
    """In which order whoever changes several pairs takes their locks, at either array."""
    return sorted(set(names))


def leader_serial(decided: PairEpoch, serials: Iterable[str]) -> str:
    """The serial number of the array that may propose the epoch after ``decided``."""
    return decided.p_serial or min(serials)


def in_doubt_proposals(records: RecordsByPair) -> list[dict[str, PairEpoch]]:
    """The ballots for which this array has voted, and which are not known to be decided."""
    ballots: dict[tuple[str, str], dict[str, PairEpoch]] = {}
    for name in lock_order(records):
        value = records[name].prepared
        if value is not None:
            ballots.setdefault((value.group, "" if value.group else name), {})[name] = value
    return list(ballots.values())


def evaluate_proposal(
    records: RecordsByPair, values: EpochsByPair, follows: EpochsByPair, sender: str, serials: Iterable[str]
) -> ProposalVerdict:
    """The array ``sender`` proposes ``values``, to come after ``follows``; ``records`` are of the same pairs."""
    if all(records[name].committed == value for name, value in values.items()):
        return ProposalVerdict.ALREADY_COMMITTED
    if not can_prepare(records, values):
        return ProposalVerdict.REJECT
    serials = tuple(serials)
    for name, record in records.items():
        if follows[name] != record.committed or leader_serial(record.committed, serials) != sender:
            return ProposalVerdict.REJECT
    return ProposalVerdict.COMMIT


def can_prepare(records: RecordsByPair, values: EpochsByPair) -> bool:
    """True if these are the next epochs, and no vote is out for any of the pairs."""
    mine = ((records[name], value) for name, value in values.items())
    return all(record.prepared is None and value.epoch == record.committed.epoch + 1 for record, value in mine)


def plan_catch_up(records: RecordsByPair, told: EpochsByPair) -> CatchUp:
    """``told`` is what the other array knows to be decided of some pairs. Of a ballot it counts for all, or not yet."""
    values = {name: value for name, value in told.items() if records[name].prepared is None}
    void: list[str] = []
    for ballot in in_doubt_proposals(records):
        if not ballot.keys() <= told.keys():
            continue
        if any(told[name] == value for name, value in ballot.items()):  # it was decided there, and so all of it
            values |= {name: max(told[name], value, key=lambda each: each.epoch) for name, value in ballot.items()}
        elif any(told[name].epoch >= value.epoch for name, value in ballot.items()):
            values |= {name: told[name] for name in ballot}
            void += [name for name in ballot if told[name].epoch <= records[name].committed.epoch]
    newer = {name: value for name, value in values.items() if value.epoch > records[name].committed.epoch}
    return CatchUp(newer, tuple(void))
