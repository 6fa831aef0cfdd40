"""The persistent reservation state machine (SPC-4 5.13): invariants under random requests, and edge cases."""

import json
from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import (
    MAXIMUM_REGISTRATIONS,
    PersistentReservation,
    Registration,
    ReservationChange,
    ReservationType,
)
from tests.support.campaigns import examples

PORTS = (1, 2)
A = ITNexus("iqn.2026-11.org.example:ä", b"\x80\0\0\0\0\x01")
A_OTHER_PORT = replace(A, target_port=2)
A_OTHER_ISID = replace(A, isid=b"\x80\0\0\0\0\x02")
B = ITNexus("iqn.2026-11.org.example:b", b"\x80\0\0\0\0\x01")
NEXUSES = [A, A_OTHER_PORT, A_OTHER_ISID, B]
KEYS = (1, 2, (1 << 64) - 1)
RO = (5, 6)
AR = (7, 8)

nexuses = st.sampled_from(NEXUSES)
keys = st.sampled_from((0, *KEYS))
types = st.sampled_from((0, *ReservationType, 0xF))
scopes = st.sampled_from((0, 0, 0, 1))
usually = st.sampled_from((True, True, True, False))


class PersistentReservations(RuleBasedStateMachine):
    """Random requests in which any field may be wrong. ``_request`` checks the rules that apply to all of them."""

    @initialize()
    def start(self) -> None:
        self.state = PersistentReservation()

    def _request(self, nexus: ITNexus, key: int, change: ReservationChange | None, *, ignore_key: bool = False) -> None:
        old = self.state
        registered = old.registrations.get(nexus)
        if change is None:
            return
        new = change.state
        if not ignore_key:
            assert (registered.key if registered else 0) == key, "a wrong key must cause a conflict"
        assert nexus not in {notified for notified, _ in change.attentions}, "the requester gets no unit attention"
        assert {notified for notified, _ in change.attentions} <= set(old.registrations), (
            "only registrants are notified"
        )
        assert change.preempted <= set(old.registrations)
        lost = set(old.registrations) - set(new.registrations) - {nexus}
        notified = {notified for notified, _ in change.attentions}
        assert lost <= notified | {n for n in lost if self._same_port(n, nexus)}, "removed registrants are notified"
        self.state = new

    @staticmethod
    def _same_port(one: ITNexus, other: ITNexus) -> bool:
        """Return whether both have the same initiator port, so that ALL_TG_PT unregisters them together."""
        return (one.initiator_name, one.isid) == (other.initiator_name, other.isid)

    def _key(self, nexus: ITNexus, key: int, right: bool) -> int:
        registered = self.state.registrations.get(nexus)
        return (registered.key if registered else 0) if right else key

    @rule(
        nexus=nexuses,
        key=keys,
        right=usually,
        new=keys,
        ignore=st.booleans(),
        aptpl=st.booleans(),
        every_port=st.booleans(),
        named=st.none() | st.lists(nexuses, max_size=3),
    )
    def register(self, nexus, key, right, new, ignore, aptpl, every_port, named) -> None:
        key = self._key(nexus, key, right)
        old = self.state
        lookup = None if named is None else lambda: named
        ports = PORTS if every_port else None
        try:
            change = old.register(nexus, key, new, aptpl=aptpl, ignore_key=ignore, ports=ports, named=lookup)
        except CheckCondition:
            assert named is not None, "only SPEC_I_PT can be refused here"
            return
        self._request(nexus, key, change, ignore_key=ignore)
        if change is not None and new:
            assert self.state.registrations[nexus].key == new
            if named is not None:
                assert all(self.state.registrations[other].key == new for other in named)
            assert (self.state.reservation_type, self.state.holder) == (old.reservation_type, old.holder)
            assert self.state.aptpl is aptpl and self.state.generation == old.generation + 1
        if change is not None and not new:
            assert nexus not in self.state.registrations

    @rule(nexus=nexuses, key=keys, right=usually, scope=scopes, kind=types)
    def reserve(self, nexus, key, right, scope, kind) -> None:
        key = self._key(nexus, key, right)
        old = self.state
        try:
            change = old.reserve(nexus, key, scope, kind)
        except CheckCondition:
            assert old.reservation_type is None and (scope or kind not in list(ReservationType))
            return
        self._request(nexus, key, change)
        if change is not None:
            assert self.state.is_holder(nexus) and self.state.reservation_type == kind
            assert self.state.registrations == old.registrations and self.state.generation == old.generation
            assert old.reservation_type in (None, kind)

    @rule(nexus=nexuses, key=keys, right=usually, scope=scopes, kind=types)
    def release(self, nexus, key, right, scope, kind) -> None:
        key = self._key(nexus, key, right)
        old = self.state
        try:
            change = old.release(nexus, key, scope, kind)
        except CheckCondition:
            assert old.is_holder(nexus) and (scope or kind != old.reservation_type)
            return
        self._request(nexus, key, change)
        if change is not None:
            assert self.state.registrations == old.registrations and self.state.generation == old.generation
            assert (self.state.reservation_type is None) is (old.reservation_type is None or old.is_holder(nexus))

    @rule(nexus=nexuses, key=keys, right=usually)
    def clear(self, nexus, key, right) -> None:
        key = self._key(nexus, key, right)
        change = self.state.clear(nexus, key)
        aptpl = self.state.aptpl
        self._request(nexus, key, change)
        if change is not None:
            generation = self.state.generation
            assert self.state == PersistentReservation(generation=generation, aptpl=aptpl)

    @rule(nexus=nexuses, key=keys, right=usually, victim=keys, scope=scopes, kind=types)
    def preempt(self, nexus, key, right, victim, scope, kind) -> None:
        key = self._key(nexus, key, right)
        old = self.state
        try:
            change = old.preempt(nexus, key, victim, scope, kind)
        except CheckCondition:
            assert old.reservation_type is not None and (not victim or scope or kind not in list(ReservationType))
            return
        self._request(nexus, key, change)
        if change is None:
            return
        assert self.state.generation == old.generation + 1
        for other, made in old.registrations.items():
            stays = other in self.state.registrations
            if victim and made.key != victim:
                assert stays
            elif other != nexus:
                assert not stays
        if nexus in self.state.registrations and old.reservation_type is not None and old.holder in change.preempted:
            assert self.state.is_holder(nexus) and self.state.reservation_type == kind

    @rule(nexus=nexuses, key=keys, right=usually, new=keys, unregister=st.booleans(), to=nexuses)
    def move(self, nexus, key, right, new, unregister, to) -> None:
        key = self._key(nexus, key, right)
        old = self.state
        try:
            change = old.move(nexus, key, new, aptpl=False, unregister=unregister, named=lambda: [to])
        except CheckCondition:
            assert old.reservation_type is None or not new or self._same_port(nexus, to)
            return
        self._request(nexus, key, change)
        if change is not None:
            assert old.is_holder(nexus) and old.reservation_type not in AR
            assert self.state.holder == to and self.state.registrations[to] == Registration(new)
            assert (nexus in self.state.registrations) is not unregister
            assert self.state.reservation_type is old.reservation_type

    @invariant()
    def state_is_valid(self) -> None:
        state = self.state
        state.validate()
        holders = [nexus for nexus in {*NEXUSES, *state.registrations} if state.is_holder(nexus)]
        if state.reservation_type is None:
            assert not holders and state.holder is None
        elif state.reservation_type in AR:
            assert set(holders) == set(state.registrations) and holders
        else:
            assert holders == [state.holder] and state.holder in state.registrations

    @invariant()
    def state_round_trips(self) -> None:
        again = PersistentReservation.decode(self.state.encode())
        assert again == self.state and list(again.registrations) == list(self.state.registrations)


PersistentReservations.TestCase.settings = settings(examples(60), stateful_step_count=40)
TestPersistentReservations = PersistentReservations.TestCase


def registered(*made: tuple[ITNexus, int]) -> PersistentReservation:
    return PersistentReservation({nexus: Registration(key) for nexus, key in made})


def reserved(kind: int, holder: ITNexus, *made: tuple[ITNexus, int]) -> PersistentReservation:
    state = registered(*made)
    change = state.reserve(holder, state.registrations[holder].key, 0, kind)
    assert change is not None
    return change.state


@pytest.mark.parametrize("kind", list(ReservationType))
def test_sharing_the_holders_key_does_not_make_a_nexus_the_holder(kind):
    """SPC-4 5.13.10: the holder is an I_T nexus; multiple nexuses may have one key (5.13.1)."""
    state = reserved(kind, A, (A, 7), (A_OTHER_PORT, 7), (A_OTHER_ISID, 7))
    for other in (A_OTHER_PORT, A_OTHER_ISID):
        assert state.is_holder(other) is (kind in AR)
        assert state.grants_access(other) is (kind in RO + AR)
        assert (state.reserve(other, 7, 0, kind) is not None) is (kind in AR)


def test_registration_over_the_limit_is_rejected():
    """SPC-4 5.13.7. A list of initiator ports is registered completely or not at all (6.16.3)."""
    many = [(ITNexus("iqn.2026-11.org.example:many", n.to_bytes(6, "big")), 1) for n in range(MAXIMUM_REGISTRATIONS)]
    state = registered(*many[:-1])
    assert state.register(A, 0, 5) is not None
    for request in (
        lambda: state.register(A, 0, 5, named=lambda: [B]),
        lambda: state.register(A, 0, 5, ports=PORTS),
        lambda: registered(*many).register(A, 0, 5, ignore_key=True),
    ):
        with pytest.raises(CheckCondition) as refused:
            request()
        assert (refused.value.sense_key, refused.value.asc_ascq) == (5, 0x5504)
    full = reserved(1, many[0][0], *many)
    assert full.register(many[3][0], 1, 9) is not None  # a registered nexus may still change its key
    with pytest.raises(CheckCondition):
        full.move(many[0][0], 1, 5, aptpl=False, unregister=False, named=lambda: [A])
    moved = full.move(many[0][0], 1, 5, aptpl=False, unregister=True, named=lambda: [A])
    assert moved is not None and len(moved.state.registrations) == MAXIMUM_REGISTRATIONS


def test_initiator_port_list_is_not_parsed_if_the_request_conflicts():
    """RESERVATION CONFLICT takes precedence over an error in the parameter list (SAM-5 5.3.3)."""

    def fault() -> list[ITNexus]:
        raise AssertionError("the list was looked at")

    assert registered((B, 1)).register(A, 9, 5, named=fault) is None
    assert registered((A, 1)).register(A, 2, 5, named=fault) is None
    assert reserved(1, B, (A, 1), (B, 2)).move(A, 1, 5, aptpl=False, unregister=False, named=fault) is None


def test_all_target_ports_registers_on_every_port_or_none():
    """SPC-4 6.16.3: as if the request had arrived through each port. Here, one port already has another key."""
    state = registered((A_OTHER_PORT, 2))
    assert state.register(A, 0, 5, ports=PORTS) is None
    change = state.register(A, 0, 5, ports=PORTS, ignore_key=True)
    assert change is not None
    assert {nexus: made.key for nexus, made in change.state.registrations.items()} == {A: 5, A_OTHER_PORT: 5}
    gone = change.state.register(A, 5, 0, ports=PORTS)
    assert gone is not None and not gone.state.registrations


def test_the_generation_wraps():
    """SPC-4 6.15.2: a 32-bit wrapping counter."""
    change = PersistentReservation(generation=0xFFFFFFFF).register(A, 0, 5)
    assert change is not None and change.state.generation == 0


_A, _B = (json.loads(ITNexus(name, bytes(6)).encode()) for name in ("iqn.a", "iqn.b"))
_KEY = {"key": 5, "all_target_ports": False}


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [
        ({"reservation_type": 2}, "Invalid enum value"),
        ({"reservation_type": 1}, "the holder is not registered"),
        ({"holder": _A}, "cannot coexist"),
        ({"reservation_type": 1, "holder": _B}, "the holder is not registered"),
        ({"reservation_type": 7, "registrations": []}, "no I_T nexus is registered"),
        ({"registrations": [[_A, _KEY | {"key": 0}]]}, "must be nonzero"),
        ({"registrations": [[_A, _KEY | {"key": 1 << 64}]]}, "fit in eight bytes"),
        ({"registrations": [[_A | {"isid": "8x"}, _KEY]]}, "base64"),
        ({"registrations": [[_A, {"key": 5}]]}, "missing required field"),
        ({"registrations": [[_A]]}, "length 2"),
    ],
)
def test_invalid_persisted_state_is_rejected(wrong: dict[str, object], problem: str) -> None:
    good = json.loads(PersistentReservation().encode()) | {"registrations": [[_A, _KEY]]}
    with pytest.raises(ValueError, match=problem):
        PersistentReservation.decode(json.dumps(good | wrong))
