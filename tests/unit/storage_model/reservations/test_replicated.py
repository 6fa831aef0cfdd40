"""Replicated persistent reservations: wire formats, target port translation and inferred unit attentions."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from storage_model.reservations.replicated import (
    SECOND_ARRAY_PORT_OFFSET,
    ReservationEffects,
    ReservationProposal,
    ReservationUpdate,
    infer_unit_attentions,
    target_port_offset,
    translate_nexus,
    translate_ports,
)
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_sense import AscAscq

A = ITNexus("iqn.2026-11.org.example:a", bytes(6), 3)
B = ITNexus("iqn.2026-11.org.example:b", bytes(6), SECOND_ARRAY_PORT_OFFSET + 3)
STATE = PersistentReservation(
    {A: Registration(1), B: Registration(2, all_target_ports=True)}, ReservationType.EXCLUSIVE_ACCESS, B, 9, aptpl=True
)
UPDATE = ReservationUpdate(4, 7, STATE)
PROPOSAL = ReservationProposal(
    UPDATE, (4, 6), ReservationEffects(A, 0x7FFFFFFF, ((B, AscAscq.REGISTRATIONS_PREEMPTED),), frozenset({B}))
)
REQUEST = PrOutRequest(
    replace(B, target_port=3), 5, PrOutAction.PREEMPT, 0x03, bytes(24), (1, 3), SECOND_ARRAY_PORT_OFFSET
)
BAD = ["", "7", "[]", "{}", "null", "[" * 100_000, '{"tag": 1e999}', replace(UPDATE, number=-1).encode()]


def test_update_proposal_and_request_round_trip() -> None:
    assert ReservationUpdate.decode(UPDATE.encode()) == UPDATE
    assert ReservationUpdate.decode(ReservationUpdate().encode()) == ReservationUpdate()
    assert ReservationProposal.decode(PROPOSAL.encode()) == PROPOSAL
    assert PrOutRequest.decode(REQUEST.encode()) == REQUEST
    assert PrOutRequest.decode(REQUEST.encode()).service_action is PrOutAction.PREEMPT


@pytest.mark.parametrize("text", BAD)
@pytest.mark.parametrize("kind", [ReservationUpdate, ReservationProposal, PrOutRequest])
def test_malformed_text_is_rejected(kind: type[ReservationUpdate], text: str) -> None:
    with pytest.raises(ValueError, match="not a reservation"):
        kind.decode(text)


@pytest.mark.parametrize(
    ("own", "listed", "first"), [(0x8000, 1, SECOND_ARRAY_PORT_OFFSET), (1, 0x10000, 0), (1, 1, 0x10000), (1, 1, -2)]
)
def test_relative_target_port_beyond_sixteen_bits_is_rejected(own: int, listed: int, first: int) -> None:
    nexus = replace(REQUEST.nexus, target_port=own)
    request = replace(REQUEST, nexus=nexus, target_ports=(listed,), port_offset=first)
    with pytest.raises(ValueError, match="sixteen bits"):
        PrOutRequest.decode(request.encode())


def test_each_array_sees_its_own_ports_without_an_offset() -> None:
    bases = target_port_offset("30095", "30096"), target_port_offset("30096", "30095")
    assert bases == (0, SECOND_ARRAY_PORT_OFFSET)
    assert translate_ports(STATE, bases[0]) is STATE
    seen = translate_ports(STATE, bases[1])
    assert seen.holder == replace(B, target_port=3) and seen.holder_key == 2
    assert list(seen.registrations) == [replace(A, target_port=SECOND_ARRAY_PORT_OFFSET + 3), seen.holder]
    assert translate_ports(seen, bases[1]) == STATE
    assert translate_nexus(REQUEST.nexus, bases[1]) == REQUEST.requester == B


def test_unit_attentions_are_inferred_from_a_state_change() -> None:
    assert infer_unit_attentions(STATE, STATE) == ((), frozenset())
    preempted = replace(STATE, registrations={A: Registration(1)}, holder=A)
    assert infer_unit_attentions(STATE, preempted) == (((B, AscAscq.REGISTRATIONS_PREEMPTED),), frozenset({B}))
    released = replace(STATE, reservation_type=None, holder=None)
    attentions, lost = infer_unit_attentions(STATE, released)
    assert set(attentions) == {(A, AscAscq.RESERVATIONS_RELEASED), (B, AscAscq.RESERVATIONS_RELEASED)} and not lost
    reserved = PersistentReservation(holder=A)
    gone = ((A, AscAscq.RESERVATIONS_PREEMPTED),)
    assert infer_unit_attentions(reserved, reserved) == ((), frozenset())
    for after in (PersistentReservation(), PersistentReservation(holder=B)):
        assert infer_unit_attentions(reserved, after) == (gone, frozenset({A}))
