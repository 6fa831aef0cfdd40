"""The epoch that a pair request proposes: rules for ownership, the resync source and patent Figure 4."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.nexus import ITNexus
from storage_model.pair.agreement import epoch_to_adopt
from storage_model.pair.record import (
    Owner,
    PairEpoch,
    PairRecord,
    PairRefused,
    PendingRestore,
    commit_epoch,
    transition_in_epoch,
)
from storage_model.pair.request import PairRequest, keeps_ownership, next_epoch
from storage_model.pair.states import TRANSITIONS, FenceLevel, PairRole, PairState, PairVerb, Refusal, Side

A = "30095"
B = "30096"
HOST_A = ITNexus("iqn.2026-11.org.pairvol:host-a", bytes.fromhex("00023d000001"))
HOST_B = ITNexus("iqn.2026-11.org.pairvol:host-b", bytes.fromhex("00023d000002"))
OWNER_A = Owner(A, HOST_A)
COPY = PairState.COPY
PAIR = PairState.PAIR
PSUS = PairState.PSUS
PSUE = PairState.PSUE


def record(state: PairState = PSUS, *, in_sync: bool = False, **fields: object) -> PairRecord:
    """Return a record in epoch 7 with the P-VOL on A. The epoch began in COPY, unless ``state`` is PSUS or SMPL."""
    begins = COPY if state in (COPY, PAIR, PSUE) else state
    committed = replace(PairEpoch(7, A, begins, fence=FenceLevel.DATA), **fields)  # type: ignore[arg-type]
    return PairRecord(committed, state, was_in_sync=in_sync or state is PAIR)


def next_of(
    before: PairRecord, verb: PairVerb, serial: str = A, *, quorum: bool = True, p_vol_written: bool = False, **fields
) -> PairEpoch:
    request = PairRequest(verb, serial, **fields)
    other = B if serial == A else A
    return next_epoch(before, request, other_serial=other, quorum=quorum, p_vol_written=p_vol_written)


def refusal_of(before: PairRecord, verb: PairVerb, serial: str = A, **fields) -> Refusal:
    with pytest.raises(PairRefused) as refused:
        next_of(before, verb, serial, **fields)
    return refused.value.refusal


# ---- preconditions


@pytest.mark.parametrize("verb", [PairVerb.RESYNC, PairVerb.SPLIT, PairVerb.DELETE])
def test_wrong_expected_epoch_is_refused_in_every_state(verb: PairVerb) -> None:
    for state in (COPY, PAIR, PSUS, PSUE):
        for epoch in (6, 8):
            assert refusal_of(record(state), verb, expected_epoch=epoch) is Refusal.EPOCH_CHANGED


def test_current_or_zero_expected_epoch_is_accepted() -> None:
    assert next_of(record(), PairVerb.RESYNC, expected_epoch=7).epoch == 8
    assert next_of(record(), PairVerb.RESYNC, expected_epoch=0).epoch == 8


def test_only_quorum_volumes_can_be_claimed() -> None:
    assert refusal_of(record(), PairVerb.RESYNC, quorum=False, claim=HOST_A) is Refusal.NOT_QUORUM
    assert next_of(record(), PairVerb.RESYNC, quorum=False).owner is None


@pytest.mark.parametrize("verb", PairVerb)
@pytest.mark.parametrize("replica", list(dict.fromkeys(replica for replica, _ in TRANSITIONS)))
def test_refusals_of_the_transition_table_are_raised(replica: tuple[PairRole, PairState], verb: PairVerb) -> None:
    role, state = replica
    outcome = TRANSITIONS[replica, verb]
    before = PairRecord() if role is PairRole.SMPL else record(state)
    serial = B if role is PairRole.S_VOL else A
    if isinstance(outcome, Refusal):
        assert refusal_of(before, verb, serial) is outcome


# ---- creation and deletion


@pytest.mark.parametrize(("remote", "p_serial"), [(False, A), (True, B)])
@pytest.mark.parametrize(("no_copy", "state"), [(False, COPY), (True, PAIR)])
def test_create_sets_roles_state_and_fence_level(remote: bool, p_serial: str, no_copy: bool, state: PairState) -> None:
    before = PairRecord(PairEpoch(4))
    value = next_of(before, PairVerb.CREATE, remote_p_vol=remote, no_copy=no_copy, fence=FenceLevel.STATUS)
    assert value == PairEpoch(5, p_serial, state, Side.P_VOL, FenceLevel.STATUS, winner="")
    assert value.role_at(p_serial) is PairRole.P_VOL
    assert {value.role_at(A), value.role_at(B)} == {PairRole.P_VOL, PairRole.S_VOL}


def test_default_fence_level_is_never() -> None:
    assert next_of(PairRecord(), PairVerb.CREATE).fence is FenceLevel.NEVER


def test_delete_keeps_only_the_epoch_number() -> None:
    before = record(PAIR, s_vol_writable=True, source=Side.S_VOL)
    assert next_of(before, PairVerb.DELETE) == PairEpoch(8)


def test_deletion_of_an_owned_pair_must_be_forced() -> None:
    before = record(PAIR, owner=OWNER_A)
    assert refusal_of(before, PairVerb.DELETE) is Refusal.OWNED  # without a pair, any host could write the volume
    assert next_of(before, PairVerb.DELETE, force=True) == PairEpoch(8)


def test_deletion_while_the_p_vol_still_lacks_data_must_be_forced() -> None:
    """Hosts of the P-VOL would read data from before the swap."""
    assert refusal_of(record(COPY, source=Side.S_VOL), PairVerb.DELETE) is Refusal.COPYING
    assert refusal_of(record(PSUE, source=Side.S_VOL), PairVerb.DELETE) is Refusal.SUSPENDED_BY_ERROR
    assert next_of(record(COPY, source=Side.S_VOL), PairVerb.DELETE, force=True) == PairEpoch(8)
    for whole in (record(COPY), record(PSUE), record(PSUE, source=Side.S_VOL, in_sync=True)):
        assert next_of(whole, PairVerb.DELETE) == PairEpoch(8)


# ---- claims


def test_claim_at_the_p_vol_sets_the_owner() -> None:
    value = next_of(record(), PairVerb.RESYNC, claim=HOST_A)
    assert (value.owner, value.p_serial, value.state, value.epoch) == (OWNER_A, A, COPY, 8)


def test_claim_at_the_s_vol_sets_the_owner_and_swaps_the_roles() -> None:
    value = next_of(record(owner=OWNER_A), PairVerb.SWAP_RESYNC, B, claim=HOST_B)
    assert (value.owner, value.p_serial, value.state) == (Owner(B, HOST_B), B, COPY)


def test_claim_by_another_host_of_the_same_site_changes_the_owner() -> None:
    assert next_of(record(owner=OWNER_A), PairVerb.RESYNC, claim=HOST_B).owner == Owner(A, HOST_B)


def test_claim_at_the_s_vol_without_a_swap_is_refused() -> None:
    assert refusal_of(record(), PairVerb.RECOVER, B, claim=HOST_B, good_side=Side.P_VOL) is Refusal.IS_S_VOL


def test_resync_without_a_claim_keeps_the_owner() -> None:
    assert next_of(record(owner=OWNER_A), PairVerb.RESYNC).owner == OWNER_A
    assert next_of(record(PSUE, owner=OWNER_A, in_sync=True), PairVerb.RECOVER, good_side=Side.P_VOL).owner == OWNER_A


@pytest.mark.parametrize("verb", [PairVerb.SWAP_RESYNC, PairVerb.SWAP_RECOVER])
def test_swap_of_an_owned_pair_without_a_claim_is_refused(verb: PairVerb) -> None:
    assert refusal_of(record(owner=OWNER_A), verb, B) is Refusal.OWNED
    assert next_of(record(), verb, B).p_serial == B


# ---- resync source


@pytest.mark.parametrize(
    ("p_written", "s_written", "source"),
    # The P-VOL's data wins unless only the S-VOL was written. ``source`` refers to the roles after the swap.
    [(False, False, Side.S_VOL), (True, False, Side.S_VOL), (False, True, Side.P_VOL)],
)
def test_swap_copies_from_the_old_p_vol_unless_only_the_s_vol_was_written(
    p_written: bool, s_written: bool, source: Side
) -> None:
    value = next_of(record(), PairVerb.SWAP_RESYNC, B, s_vol_written=s_written, p_vol_written=p_written)
    assert (value.p_serial, value.source, value.s_vol_writable) == (B, source, False)


def test_swap_after_writes_to_both_replicas_requires_a_source() -> None:
    written = {"s_vol_written": True, "p_vol_written": True}
    before = record(in_sync=True)
    assert refusal_of(before, PairVerb.SWAP_RESYNC, B, **written) is Refusal.BOTH_WRITTEN
    assert next_of(before, PairVerb.SWAP_RECOVER, B, good_side=Side.P_VOL, **written).source is Side.S_VOL
    assert next_of(before, PairVerb.SWAP_RECOVER, B, good_side=Side.S_VOL, **written).source is Side.P_VOL


def test_resync_takes_the_p_vols_data_unless_the_s_vol_is_named() -> None:
    assert next_of(record(), PairVerb.RESYNC, p_vol_written=True).source is Side.P_VOL
    assert next_of(record(), PairVerb.RECOVER, good_side=Side.S_VOL).source is Side.S_VOL


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
@pytest.mark.parametrize("good", [Side.P_VOL, Side.S_VOL])
def test_interrupted_copy_needs_force_to_promote_the_inconsistent_replica(source: Side, good: Side) -> None:
    """I10: an inconsistent replica becomes the source only if the operator names it and uses force."""
    before = record(PSUE, source=source)
    for verb, serial in ((PairVerb.RECOVER, A), (PairVerb.SWAP_RECOVER, B)):
        if good is source:
            assert next_of(before, verb, serial, good_side=good).state is COPY
        else:
            assert refusal_of(before, verb, serial, good_side=good) is Refusal.INCONSISTENT
            assert next_of(before, verb, serial, good_side=good, force=True).state is COPY


def test_either_replica_can_be_the_source_if_the_pair_was_in_sync() -> None:
    for good in (Side.P_VOL, Side.S_VOL):
        assert next_of(record(PSUE, in_sync=True), PairVerb.RECOVER, good_side=good).source is good


def test_pair_split_in_mid_copy_needs_force_to_promote_the_incomplete_s_vol() -> None:
    """The S-VOL lacks the regions that were not copied, whatever was written to it since."""
    left = {"p_vol_written": True}  # a dirty bit can mean either not yet copied or written since
    for verb, serial in ((PairVerb.RECOVER, A), (PairVerb.SWAP_RECOVER, B)):
        assert refusal_of(record(), verb, serial, good_side=Side.S_VOL, **left) is Refusal.INCONSISTENT
        assert next_of(record(), verb, serial, good_side=Side.S_VOL, force=True, **left).state is COPY
        assert next_of(record(), verb, serial, good_side=Side.P_VOL, **left).state is COPY
        assert next_of(record(in_sync=True), verb, serial, good_side=Side.S_VOL, **left).state is COPY


def test_release_in_psue_remembers_the_inconsistent_replica() -> None:
    before = record(PSUE, source=Side.S_VOL, owner=OWNER_A)
    released = next_of(before, PairVerb.RELEASE, claim=HOST_A)
    assert (released.state, released.source) == (PSUE, Side.S_VOL)
    after = PairRecord(released, PSUE)
    assert refusal_of(after, PairVerb.RECOVER, good_side=Side.P_VOL) is Refusal.INCONSISTENT


# ---- split and release


@pytest.mark.parametrize("serial", [A, B])
@pytest.mark.parametrize("writable", [False, True])
def test_split_is_accepted_on_either_array(serial: str, writable: bool) -> None:
    value = next_of(record(PAIR, owner=OWNER_A), PairVerb.SPLIT, serial, s_vol_writable=writable)
    assert (value.state, value.p_serial, value.s_vol_writable, value.owner) == (PSUS, A, writable, OWNER_A)


def test_split_while_the_p_vol_still_lacks_data_is_refused() -> None:
    assert refusal_of(record(COPY, source=Side.S_VOL), PairVerb.SPLIT) is Refusal.COPYING
    assert next_of(record(COPY, source=Side.P_VOL), PairVerb.SPLIT).state is PSUS


@pytest.mark.parametrize("state", [PAIR, PSUS])
def test_release_by_the_owner_arms_the_pair(state: PairState) -> None:
    value = next_of(record(state, owner=OWNER_A, s_vol_writable=True), PairVerb.RELEASE, claim=HOST_A)
    assert (value.state, value.owner, value.should_arm, value.s_vol_writable) == (state, None, True, False)


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
def test_release_during_a_copy_is_armed_later(source: Side) -> None:
    value = next_of(record(COPY, source=source, owner=OWNER_A), PairVerb.RELEASE, claim=HOST_A)
    assert (value.state, value.source, value.owner, value.should_arm) == (COPY, source, None, True)


def test_release_by_a_non_owner_is_refused() -> None:
    assert refusal_of(record(PAIR, owner=OWNER_A), PairVerb.RELEASE, claim=HOST_B) is Refusal.EPOCH_CHANGED
    assert refusal_of(record(PAIR), PairVerb.RELEASE, claim=HOST_A) is Refusal.EPOCH_CHANGED


@pytest.mark.parametrize("state", [COPY, PAIR, PSUS, PSUE])
def test_owner_keeps_ownership_without_a_new_epoch_unless_the_pair_is_armed(state: PairState) -> None:
    request = PairRequest(PairVerb.RESYNC, A, claim=HOST_A)
    assert keeps_ownership(record(state, owner=OWNER_A), request, None) is (state is not PSUS)
    for other_request in (
        replace(request, claim=HOST_B),
        replace(request, claim=None),
        replace(request, serial=B),
        replace(request, verb=PairVerb.RELEASE),
    ):
        assert not keeps_ownership(record(state, owner=OWNER_A), other_request, None)
    assert not keeps_ownership(record(state), replace(request, claim=None), None)
    assert not keeps_ownership(record(state, owner=OWNER_A), replace(request, expected_epoch=99), None)
    for next_owner in (OWNER_A, Owner(B, HOST_B)):  # the in-doubt epoch keeps the owner, or may have replaced it
        prepared = record(COPY, owner=next_owner).committed
        assert keeps_ownership(record(state, owner=OWNER_A), request, prepared) is (next_owner is OWNER_A)


# ---- wire format

_names = st.text(st.characters(exclude_categories=["Cs"]), max_size=40)
_nexuses = st.builds(ITNexus, _names, st.binary(min_size=6, max_size=6), st.integers(0, 0xFFFF))
_epochs = st.builds(
    PairEpoch,
    st.integers(0, 0xFFFFFFFF),
    _names,
    st.sampled_from(PairState),
    st.sampled_from(Side),
    st.sampled_from(FenceLevel),
    st.booleans(),
    st.none() | st.builds(Owner, _names, _nexuses),
    st.booleans(),
)
_requests = st.builds(
    PairRequest,
    st.sampled_from(PairVerb),
    _names,
    st.integers(0, 0xFFFFFFFF),
    st.none() | _nexuses,
    st.none() | st.sampled_from(FenceLevel),
    st.sampled_from(Side),
    *[st.booleans()] * 5,
)


@given(_epochs)
def test_epoch_round_trips(value: PairEpoch) -> None:
    text = value.encode()
    assert "\n" not in text
    assert PairEpoch.decode(text) == value


@given(_requests)
def test_request_round_trips(value: PairRequest) -> None:
    text = value.encode()
    assert "\n" not in text
    assert PairRequest.decode(text) == value


_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=4),
    max_leaves=6,
)
_EPOCH = PairEpoch(7, A, COPY, owner=OWNER_A)
_REQUEST = PairRequest(PairVerb.RESYNC, A, 7, HOST_A)


@given(st.sampled_from(sorted(json.loads(_EPOCH.encode()))), _json)
def test_epoch_with_a_random_field_decodes_or_raises_value_error(key: str, value: object) -> None:
    text = json.dumps(json.loads(_EPOCH.encode()) | {key: value})
    try:
        decoded = PairEpoch.decode(text)
    except ValueError:
        return
    assert PairEpoch.decode(decoded.encode()) == decoded


@given(st.sampled_from(sorted(json.loads(_REQUEST.encode()))), _json)
def test_request_with_a_random_field_decodes_or_raises_value_error(key: str, value: object) -> None:
    text = json.dumps(json.loads(_REQUEST.encode()) | {key: value})
    try:
        decoded = PairRequest.decode(text)
    except ValueError:
        return
    assert isinstance(decoded.verb, PairVerb) and isinstance(decoded.good_side, Side)
    assert 0 <= decoded.expected_epoch <= 0xFFFFFFFF


@pytest.mark.parametrize("decode", [PairEpoch.decode, PairRequest.decode])
@pytest.mark.parametrize("text", ["", "{", "null", "7", '"x"', "[]", "{}", '{"owner": null}', "[" * 100_000])
def test_malformed_text_raises_value_error(decode, text: str) -> None:
    with pytest.raises(ValueError, match="not a pair"):
        decode(text)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("epoch", -1),
        ("epoch", 1 << 32),
        ("epoch", "7"),
        ("epoch", float("inf")),
        ("state", "OTHER"),
        ("state", 9),
        ("state", True),
        ("size_bytes", 1 << 60),
        ("source", None),
        ("fence", "never"),
        ("owner", []),
        *(
            ("owner", {"serial": A, "nexus": json.loads(HOST_A.encode()) | wrong})
            for wrong in ({"isid": "AAAA"}, {"isid": "AAAAAAA!"}, {"target_port": 1 << 16}, {"more": 2})
        ),
    ],
)
def test_invalid_epoch_field_is_rejected(key: str, value: object) -> None:
    with pytest.raises(ValueError, match="not a pair epoch"):
        PairEpoch.decode(json.dumps(json.loads(_EPOCH.encode()) | {key: value}))


@pytest.mark.parametrize(
    ("key", "value"),
    [("expected_epoch", "x"), ("expected_epoch", -1), ("verb", "RESYNC"), ("verb", []), ("claim", 5), ("more", 1)],
)
def test_invalid_request_field_is_rejected(key: str, value: object) -> None:
    with pytest.raises(ValueError, match="not a pair request"):
        PairRequest.decode(json.dumps(json.loads(_REQUEST.encode()) | {key: value}))


# ---- after an operator's restore


def restored(state: PairState = PSUS, **fields: object) -> PairRecord:
    return replace(record(state, in_sync=True, wwid="old", **fields), pending_restore=PendingRestore("new"))


@pytest.mark.parametrize(
    ("state", "verb"),
    [(PSUS, PairVerb.RESYNC), (PSUS, PairVerb.DELETE), (PSUS, PairVerb.GROW), (PSUE, PairVerb.TAKEOVER)],
)
def test_every_epoch_after_a_restore_has_the_new_wwid(state: PairState, verb: PairVerb) -> None:
    after = commit_epoch(restored(state), next_of(restored(state), verb))
    assert after.committed.wwid == "new" and not after.has_unshared_wwid
    assert (after.pending_restore is not None) is (after.state in (PSUS, PSUE))


def test_forced_delete_at_the_peer_does_not_return_the_old_wwid_to_restored_data() -> None:
    deleted = PairEpoch(8, wwid="old", wwid_holder=A)
    assert epoch_to_adopt(restored(), deleted, (A, B)).wwid_at(A, "own") == "new"


def test_split_for_a_restore_does_not_let_a_rival_win_the_quorum_volume() -> None:
    assert refusal_of(restored(owner=OWNER_A), PairVerb.SWAP_RESYNC, B, claim=HOST_B) is Refusal.OWNED
    assert next_of(restored(owner=OWNER_A), PairVerb.RESYNC).owner == OWNER_A


def test_initial_copy_has_a_new_store_but_no_sign_of_damage() -> None:
    copying = commit_epoch(PairRecord(), PairEpoch(1, A, COPY))
    assert copying.has_new_store and not copying.has_sign_of_damage
    assert not transition_in_epoch(copying, 1, (COPY,), PAIR).has_new_store
