"""Two-phase commit of pair epochs between the two arrays.

A *proposal* is the unit of commit: the next epoch of one pair, or of several pairs of a consistency group (I9).

- One array is the leader: the array that has the P-VOL of every pair in the proposal or, for unpaired volumes, the
  array with the lower serial number. Only the leader proposes, in the order in which it receives requests.
- The leader prepares first. It saves the proposal for all pairs in one transaction before it sends the proposal.
- The follower's vote is the commit point. The follower saves the commit, also in one transaction, and then replies.
- An array never votes twice in one epoch and never retracts a vote, so two values of one epoch cannot both commit.
- After a crash or a lost reply, the leader sends the same proposal again. An array that missed a commit adopts the
  epochs that its peer has committed.
- A prepared proposal aborts in one case only: an operator has forced a different epoch for one of its pairs at the
  peer. The peer commits a proposal for all pairs or for none, so the rest of the proposal can never commit.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState

type EpochsByPair = Mapping[str, PairEpoch]
"""Epochs by pair name."""

type RecordsByPair = Mapping[str, PairRecord]
"""The stored records of one array, by pair name."""

MAX_GROUP_PAIRS = 256
"""The maximum number of pairs in a proposal, whose epochs must fit into one frame."""


class ProposalVerdict(Enum):
    """The follower's response to a proposal."""

    REJECT = "the proposal is stale or not from the leader, or another epoch is in doubt"
    COMMIT = "save the commit, then acknowledge it"
    ALREADY_COMMITTED = "the proposal is already committed, and the reply was lost"


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The changes that bring an array up to date with its peer after a reconnection.

    ``epochs`` are the missed epochs to commit, by pair name. ``aborted`` names further pairs whose prepared epoch can
    never commit and must be dropped.
    """

    epochs: dict[str, PairEpoch]
    aborted: tuple[str, ...]


def lock_order(names: Iterable[str]) -> list[str]:
    """Return the pair names in the order in which their locks must be taken, which is the same at both arrays."""
    return sorted(set(names))


def leader_serial(committed: PairEpoch, serials: Iterable[str]) -> str:
    """Return the serial number of the array that may propose the successor of a committed epoch."""
    return committed.p_serial or min(serials)


def in_doubt_proposals(records: RecordsByPair) -> list[dict[str, PairEpoch]]:
    """Return the proposals that this array has prepared but does not know to be committed."""
    proposals: dict[tuple[str, str], dict[str, PairEpoch]] = {}
    for name in lock_order(records):
        value = records[name].prepared
        if value is not None:
            proposals.setdefault((value.group, "" if value.group else name), {})[name] = value
    return list(proposals.values())


def evaluate_proposal(
    records: RecordsByPair, values: EpochsByPair, follows: EpochsByPair, sender: str, serials: Iterable[str]
) -> ProposalVerdict:
    """Decide whether this array, the follower, commits a pair change that the array ``sender`` proposes.

    ``values`` are the proposed epochs, ``follows`` the sender's committed epochs on which they build, and ``records``
    the local pair records. All three are keyed by pair name. ``serials`` are the serial numbers of both arrays.
    """
    if all(records[name].committed == value for name, value in values.items()):
        return ProposalVerdict.ALREADY_COMMITTED
    if not can_prepare(records, values):
        return ProposalVerdict.REJECT

    # Equal epoch numbers are not enough, because partitioned arrays can give one number to different values.
    serials = tuple(serials)
    for name, record in records.items():
        if follows[name] != record.committed or leader_serial(record.committed, serials) != sender:
            return ProposalVerdict.REJECT
    return ProposalVerdict.COMMIT


def can_prepare(records: RecordsByPair, values: EpochsByPair) -> bool:
    """Return True if each epoch in ``values`` directly follows its pair's committed epoch, and no pair is in doubt."""
    proposed = ((records[name], value) for name, value in values.items())
    return all(record.prepared is None and value.epoch == record.committed.epoch + 1 for record, value in proposed)


def plan_catch_up(records: RecordsByPair, peer_epochs: EpochsByPair) -> CatchUp:
    """Return the epochs to commit and to abort so that this array catches up with its reconnected peer.

    ``peer_epochs`` are the peer's committed epochs, by pair name, and may omit pairs. An in-doubt proposal is resolved
    only if they include all of its pairs.
    """
    adopted = {name: epoch for name, epoch in peer_epochs.items() if records[name].prepared is None}
    aborted: list[str] = []

    for proposal in in_doubt_proposals(records):
        if not proposal.keys() <= peer_epochs.keys():
            continue

        if any(peer_epochs[name] == proposed for name, proposed in proposal.items()):
            # The peer commits a proposal for all pairs or for none, so one match suffices. It may be further ahead.
            for name, proposed in proposal.items():
                adopted[name] = max(peer_epochs[name], proposed, key=lambda value: value.epoch)
        elif any(peer_epochs[name].epoch >= proposed.epoch for name, proposed in proposal.items()):
            # The peer has used one of the proposal's epoch numbers for another change, so the proposal cannot commit.
            # Adopting a newer epoch discards the proposal. A pair without a newer epoch needs an abort.
            adopted |= {name: peer_epochs[name] for name in proposal}
            aborted += [name for name in proposal if peer_epochs[name].epoch <= records[name].committed.epoch]

    newer = {name: value for name, value in adopted.items() if value.epoch > records[name].committed.epoch}
    return CatchUp(newer, tuple(aborted))


def epoch_to_adopt(record: PairRecord, value: PairEpoch, serials: tuple[str, str]) -> PairEpoch:
    """Return the epoch to catch up with if the peer has committed ``value``. ``serials`` is (this array, peer).

    That is ``value``, except after a delete that the peer committed without this array. The result is then a later SMPL
    epoch, which the peer adopts in turn, in three cases:

    - The peer left the WWID to the local volume, which is not current or has already given it up.
    - The peer left the WWID to the local volume, to which a restore has given a new one.
    - Both arrays deleted the pair in the same epoch. The leader picks an array that kept the WWID.
    """
    serial, peer_serial = serials
    own = record.committed
    if value.state is not PairState.SMPL or value == own or value.epoch < own.epoch:
        return value

    is_unpaired = record.state is PairState.SMPL
    if value.epoch > own.epoch:
        # This array has missed the delete. The WWID holder is the array whose volume keeps the WWID of the deleted
        # pair. A correction can be necessary only if the peer has named this array as the holder.
        if value.wwid_holder != serial:
            return value
        has_given_up_wwid = is_unpaired and own.wwid_holder != serial and record.prepared is None
        if has_given_up_wwid or serial in record.quarantined:
            return PairEpoch(value.epoch + 1, wwid=value.wwid)  # without a holder
        if record.basis.wwid != value.wwid and record.pending_restore is not None:
            return PairEpoch(value.epoch + 1, wwid=record.basis.wwid, wwid_holder=serial)
        return value

    # The arrays have different epochs with one number. If both are deletes, the leader alone settles that.
    if not is_unpaired or serial != leader_serial(own, serials):
        return value

    if own.wwid_holder == serial:
        chosen = own
    elif value.wwid_holder == peer_serial:
        chosen = value
    else:
        chosen = PairEpoch(wwid=own.wwid)
    return replace(chosen, epoch=own.epoch + 1, is_forced=False, arbiter="")
