"""Requests for a consistency group: the epoch proposed for each pair, and all-or-none refusal (I9)."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.agreement import MAX_GROUP_PAIRS
from storage_model.pair.record import PairEpoch, PairRecord, PairRefused
from storage_model.pair.request import PairRequest, common_leader, next_epoch, proposed_epochs
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Refusal, Side

A = "30095"
B = "30096"
HOST = ITNexus("iqn.2026-11.org.pairvol:host", bytes.fromhex("00023d000001"))


def record(
    state: PairState, p_serial: str = A, *, in_sync: bool = True, fence: FenceLevel = FenceLevel.DATA
) -> PairRecord:
    """Return a record in epoch 7. Unless ``in_sync``, the S-VOL is the source of an unfinished copy."""
    source = Side.P_VOL if in_sync else Side.S_VOL
    return PairRecord(PairEpoch(7, p_serial, state, source, fence), state, was_in_sync=in_sync)


SMPL = PairRecord()
COPY, PAIR, PSUS, PSUE = (record(state) for state in list(PairState)[1:])


def propose(request: PairRequest, **records: PairRecord) -> dict[str, PairEpoch]:
    """Return the epochs proposed for a request to the first pair. A pair named "quorum" is a quorum volume."""

    def value(name: str, each: PairRecord, own: PairRequest) -> PairEpoch:
        other = B if own.serial == A else A
        is_active_active = name != "passive"
        return next_epoch(
            each,
            own,
            other_serial=other,
            quorum=name == "quorum",
            p_vol_written=False,
            is_active_active=is_active_active,
        )

    return proposed_epochs("db", records, next(iter(records)), replace(request, group=True), value)


def refused(request: PairRequest, **records: PairRecord) -> tuple[Refusal, str]:
    with pytest.raises(PairRefused) as error:
        propose(request, **records)
    return error.value.refusal, str(error.value)


def test_epoch_records_the_group_that_it_was_committed_with() -> None:
    values = propose(PairRequest(PairVerb.SPLIT, A), data=PAIR, log=COPY)
    assert {(value.state, value.epoch, value.group) for value in values.values()} == {(PairState.PSUS, 8, "db")}
    alone = next_epoch(
        PairRecord(values["log"], PairState.PSUS), PairRequest(PairVerb.RESYNC, A),
        other_serial=B, quorum=False, p_vol_written=False,
    )  # fmt: skip
    assert alone.group == "", "the next epoch may be committed without the group"
    for value in (values["log"], alone):
        assert PairEpoch.decode(value.encode()) == value


@pytest.mark.parametrize(
    ("verb", "serial", "unchanged", "changed"),
    [
        (PairVerb.SPLIT, A, (SMPL, PSUS), PAIR),
        (PairVerb.RESYNC, A, (SMPL, COPY, PAIR), PSUS),
        (PairVerb.RECOVER, B, (SMPL, COPY, PAIR), PSUE),
        (PairVerb.SWAP_RESYNC, B, (SMPL, record(PairState.COPY, B), record(PairState.PSUE, B)), PSUS),
        (PairVerb.DELETE, A, (SMPL,), PSUE),
        (PairVerb.TAKEOVER, A, (SMPL, PSUS, record(PairState.PSUE, fence=FenceLevel.NEVER)), PSUE),
    ],
)
def test_pairs_already_in_the_target_state_are_left_out(
    verb: PairVerb, serial: str, unchanged: tuple[PairRecord, ...], changed: PairRecord
) -> None:
    others = {f"other{number}": each for number, each in enumerate(unchanged)}
    assert set(propose(PairRequest(verb, serial, good_side=Side.P_VOL), data=changed, **others)) == {"data"}


def test_all_pairs_of_a_group_get_the_same_arbiter() -> None:
    values = propose(PairRequest(PairVerb.SELECT_ARBITER, A, arbiter="register"), data=PAIR, log=PAIR)
    assert {name: value.arbiter for name, value in values.items()} == {"data": "register", "log": "register"}


def test_pair_with_a_fence_level_gets_no_arbiter() -> None:
    with pytest.raises(PairRefused, match="only a pair with automatic failover"):
        propose(PairRequest(PairVerb.SELECT_ARBITER, A, arbiter="register"), passive=PAIR)


@pytest.mark.parametrize("verb", list(PairVerb))
def test_the_addressed_pair_is_never_left_out(verb: PairVerb) -> None:
    unchanged, refusal = (PSUS, Refusal.ALREADY_PAIRED) if verb is PairVerb.CREATE else (SMPL, Refusal.NOT_PAIRED)
    assert refused(PairRequest(verb, A), data=unchanged, log=PSUS)[0] is refusal


def test_all_pairs_are_created_or_none() -> None:
    values = propose(PairRequest(PairVerb.CREATE, B, 0), data=SMPL, log=PairRecord(PairEpoch(4)))
    assert {(value.p_serial, value.state, value.group) for value in values.values()} == {(B, PairState.COPY, "db")}
    assert [value.epoch for value in values.values()] == [1, 5]
    refusal, text = refused(PairRequest(PairVerb.CREATE, A), data=SMPL, log=PAIR)
    assert refusal is Refusal.ALREADY_PAIRED and "pair log refused, so no pair of group db was changed" in text


def test_refusal_of_one_pair_refuses_the_whole_group() -> None:
    refusal, text = refused(PairRequest(PairVerb.SWAP_RESYNC, B), data=PAIR, log=COPY)
    assert refusal is Refusal.COPYING and "pair log refused, so no pair of group db was changed" in text
    many = {f"data{number}": PAIR for number in range(MAX_GROUP_PAIRS + 1)}
    assert refused(PairRequest(PairVerb.SPLIT, A), **many)[0] is Refusal.BUSY


def test_group_swap_accepts_pair_state_except_for_a_claimed_quorum_volume() -> None:
    values = propose(PairRequest(PairVerb.SWAP_RESYNC, B, claim=HOST), quorum=PSUS, data=PAIR)
    assert {name: (value.p_serial, value.state, value.source) for name, value in values.items()} == {
        "quorum": (B, PairState.COPY, Side.S_VOL),
        "data": (B, PairState.PAIR, Side.P_VOL),  # it has nothing to copy
    }
    assert values["quorum"].is_owned_by(B, HOST) and values["data"].owner is None
    assert refused(PairRequest(PairVerb.SWAP_RESYNC, B, claim=HOST), quorum=PAIR, data=PAIR)[0] is Refusal.MIRRORING


def test_expected_epoch_is_that_of_the_addressed_pair() -> None:
    later = PairRecord(PairEpoch(9, A, PairState.PAIR), PairState.PAIR)
    assert propose(PairRequest(PairVerb.SPLIT, A, 7), data=PAIR, log=later)["log"].epoch == 10
    assert refused(PairRequest(PairVerb.SPLIT, A, 7), log=later, data=PAIR)[0] is Refusal.EPOCH_CHANGED


def test_interrupted_copy_resumes_from_the_complete_replica() -> None:
    broken = record(PairState.PSUE, in_sync=False)
    values = propose(PairRequest(PairVerb.RECOVER, A, good_side=Side.P_VOL), data=PSUE, log=broken)
    assert {name: value.source for name, value in values.items()} == {"data": Side.P_VOL, "log": Side.S_VOL}
    values = propose(PairRequest(PairVerb.RECOVER, A, good_side=Side.P_VOL, force=True), data=PSUE, log=broken)
    assert values["log"].source is Side.P_VOL, "force overrides the choice of source"


def test_group_requires_a_common_leader() -> None:
    records = {"data": PAIR, "log": record(PairState.PAIR, B)}
    assert common_leader({"log": records["log"]}, (A, B)) == B
    assert common_leader({"new": SMPL}, (B, A)) == A
    with pytest.raises(PairRefused) as error:
        common_leader(records, (A, B))
    assert error.value.refusal is Refusal.GROUP_DIVIDED
