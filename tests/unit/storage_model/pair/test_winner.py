"""The winner of a quorum disk in its epochs: who sets it, and who inherits it."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner, PairEpoch, PairRecord, PairRefused
from storage_model.pair.request import PairRequest, make_ownership_epoch, next_epoch
from storage_model.pair.states import PairState, PairVerb

A = "30095"
B = "30096"
OLD = ITNexus("iqn.2026-11.org.example:old", bytes(6))
NEW = ITNexus("iqn.2026-11.org.example:new", bytes(6))


def make_record(state: PairState, winner: str | None = OLD.initiator_name) -> PairRecord:
    return PairRecord(PairEpoch(7, A, state, owner=Owner(A, OLD), winner=winner), state, was_in_sync=True)


def follow(record: PairRecord, request: PairRequest) -> PairEpoch:
    other = B if request.serial == A else A
    return next_epoch(record, request, other_serial=other, quorum=True, p_vol_written=False)


ENDS_OF_OWNERSHIP = [
    (PairState.PAIR, PairRequest(PairVerb.RELEASE, A, claim=OLD)),
    (PairState.PAIR, PairRequest(PairVerb.HAND_OVER, A)),
    (PairState.PSUE, PairRequest(PairVerb.TAKEOVER, B)),
]


@pytest.mark.parametrize(("state", "ending"), ENDS_OF_OWNERSHIP)
def test_winner_outlives_its_ownership(state: PairState, ending: PairRequest) -> None:
    value = follow(make_record(state), ending)
    assert (value.owner, value.sole_writer) == (None, OLD.initiator_name)


@pytest.mark.parametrize(("state", "ending"), ENDS_OF_OWNERSHIP)
def test_epoch_after_one_without_a_winner_makes_the_owner_the_winner(state: PairState, ending: PairRequest) -> None:
    assert follow(make_record(state, None), ending).winner == OLD.initiator_name


@pytest.mark.parametrize("verb", [PairVerb.RELEASE, PairVerb.RESYNC])
def test_standalone_array_records_a_winner_after_an_epoch_without_one(verb: PairVerb) -> None:
    value = make_ownership_epoch(make_record(PairState.PSUE, None), PairRequest(verb, A, claim=OLD))
    assert value.winner == OLD.initiator_name


def test_forced_takeover_that_names_an_owner_makes_it_the_winner() -> None:
    assert (
        follow(make_record(PairState.PSUE), PairRequest(PairVerb.TAKEOVER, B, claim=NEW)).winner == NEW.initiator_name
    )


@pytest.mark.parametrize(("claimed_at", "writer"), [(A, OLD), (B, NEW)])
def test_prepared_claim_fences_only_if_the_peer_may_have_granted_it(claimed_at: str, writer: ITNexus) -> None:
    record = make_record(PairState.PSUS)
    verb = PairVerb.RESYNC if claimed_at == A else PairVerb.SWAP_RESYNC
    prepared = follow(record, PairRequest(verb, claimed_at, claim=NEW))
    assert replace(record, prepared=prepared).find_sole_writer(A) == writer.initiator_name


def test_fence_is_lifted_only_if_the_disk_is_armed() -> None:
    lifting = PairRequest(PairVerb.RELEASE, A)
    assert follow(make_record(PairState.PSUS), lifting).sole_writer == ""
    with pytest.raises(PairRefused, match="has an owner"):
        follow(make_record(PairState.PAIR), lifting)
