"""The pair state transition table, checked against an independent transcription of patent Figures 3 and 4."""

import pytest

from storage_model.pair.states import TRANSITIONS, PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.pair_cdb import PairOut

SMPL = (PairRole.SMPL, PairState.SMPL)
P = PairRole.P_VOL
S = PairRole.S_VOL
COPY = PairState.COPY
PAIR = PairState.PAIR
PSUS = PairState.PSUS
PSUE = PairState.PSUE
ROLE_STATES = {replica for replica, _ in TRANSITIONS}

NORMAL = {
    PairVerb.CREATE: {SMPL: (P, COPY)},
    PairVerb.SPLIT: {(P, COPY): (P, PSUS), (P, PAIR): (P, PSUS), (S, COPY): (S, PSUS), (S, PAIR): (S, PSUS)},
    PairVerb.RESYNC: {(P, PSUS): (P, COPY)},  # Figure 4, 130
    PairVerb.SWAP_RESYNC: {(S, PSUS): (P, COPY)},  # Figure 4, 131
    PairVerb.RECOVER: {
        (P, PSUS): (P, COPY),
        (P, PSUE): (P, COPY),
        (S, PSUS): (S, COPY),
        (S, PSUE): (S, COPY),
    },
    PairVerb.SWAP_RECOVER: {(S, PSUS): (P, COPY), (S, PSUE): (P, COPY)},
    PairVerb.DELETE: {replica: SMPL for replica in ROLE_STATES if replica != SMPL},
    PairVerb.RELEASE: {(P, COPY): (P, COPY), (P, PAIR): (P, PAIR), (P, PSUS): (P, PSUS), (P, PSUE): (P, PSUE)},
    PairVerb.SELECT_ARBITER: {(P, PAIR): (P, PAIR)},
    PairVerb.CONFIGURE: {(P, PAIR): (P, PAIR)},
    PairVerb.GROW: {(P, PAIR): (P, PAIR), (P, PSUS): (P, PSUS)},
    PairVerb.HAND_OVER: {(P, PAIR): (S, PSUE), (P, PSUE): (S, PSUE), (S, PAIR): (S, PSUE)},
    PairVerb.TAKEOVER: {(P, PSUE): (P, PSUE), (S, PSUS): (P, PSUE), (S, PSUE): (P, PSUE)},
}


def test_table_has_the_nine_rows_of_figure_4() -> None:
    assert len(ROLE_STATES) == 9
    assert set(ROLE_STATES) == {SMPL} | {(role, state) for role in (P, S) for state in (COPY, PAIR, PSUS, PSUE)}


def test_table_covers_every_verb_in_every_row() -> None:
    assert set(TRANSITIONS) == {(replica, verb) for replica in ROLE_STATES for verb in PairVerb}


@pytest.mark.parametrize("verb", PairVerb)
def test_verb_succeeds_in_exactly_the_expected_rows(verb: PairVerb) -> None:
    normal = {}
    for replica in ROLE_STATES:
        outcome = TRANSITIONS[replica, verb]
        if not isinstance(outcome, Refusal):
            normal[replica] = outcome
    assert normal == NORMAL[verb]


@pytest.mark.parametrize(
    ("state", "refusal"),
    [(COPY, Refusal.COPYING), (PAIR, Refusal.MIRRORING), (PSUE, Refusal.SUSPENDED_BY_ERROR)],
)
@pytest.mark.parametrize("verb", [PairVerb.RESYNC, PairVerb.SWAP_RESYNC])
@pytest.mark.parametrize("role", [P, S])
def test_resync_in_the_wrong_state_is_refused_with_that_state(
    role: PairRole, verb: PairVerb, state: PairState, refusal: Refusal
) -> None:
    assert TRANSITIONS[(role, state), verb] is refusal


def test_verb_in_the_wrong_role_is_refused_with_that_role() -> None:
    assert TRANSITIONS[(S, PSUS), PairVerb.RESYNC] is Refusal.IS_S_VOL
    assert TRANSITIONS[(P, PSUS), PairVerb.SWAP_RESYNC] is Refusal.IS_P_VOL
    for verb in PairVerb:
        expected = TRANSITIONS[SMPL, verb]
        assert verb is PairVerb.CREATE or expected is Refusal.NOT_PAIRED


def test_every_refusal_has_a_sense_code_of_its_own() -> None:
    codes = {(refusal.sense_key, refusal.asc_ascq) for refusal in Refusal}
    assert len(codes) == len(Refusal.__members__) == len({refusal.text for refusal in Refusal})


@pytest.mark.parametrize("refusal", Refusal)
def test_refusals_are_vendor_specific_and_not_ready_if_transient(refusal: Refusal) -> None:
    assert 0x80 <= refusal.asc_ascq >> 8 <= 0xFF  # SPC-4 4.5.2.1
    transient = {Refusal.PEER_UNREACHABLE, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.BUSY, Refusal.ISOLATED}
    transient |= {Refusal.RESTORING, Refusal.NO_SNAPSHOT}
    assert refusal.sense_key == (0x2 if refusal in transient else 0x5)


def test_wire_values_of_roles_states_and_verbs_are_stable() -> None:
    assert [(role.name, role.value) for role in PairRole] == [("SMPL", 0), ("P_VOL", 1), ("S_VOL", 2)]
    assert [state.name for state in sorted(PairState)] == ["SMPL", "COPY", "PAIR", "PSUS", "PSUE"]
    assert [role.cci_label for role in PairRole] == ["SMPL", "P-VOL", "S-VOL"]
    assert {verb.name for verb in PairOut} - {"WITHDRAW", "VERIFY", "SET_COPY_RATE", "SET_FAULTS", "ACTIVATE"} <= {
        verb.name for verb in PairVerb
    }
