"""Who is appointed to say which array of a stretched pair goes on."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from storage_model.arbitration import names_p_vol
from storage_model.pair_state import PairState
from target.pairs.appointment import LOOKS_IN_VAIN, Appointment


@dataclass
class Witness:
    here: bool
    there: bool
    drawn: int = 0

    def new_register(self) -> str:
        self.drawn += 1
        return f"register {self.drawn}"


@dataclass
class Group:
    """One pair in PAIR, whose arrays are connected."""

    witness: Witness
    arbiter: str = ""
    appointed: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.record = SimpleNamespace(decided=SimpleNamespace(arbiter=self.arbiter))
        half = SimpleNamespace(leads=True, state=PairState.PAIR, connected=True, record=self.record)
        halves = SimpleNamespace(values=lambda: [half], parted=None)
        self.appointment = Appointment(cast(Any, halves), cast(Any, None), self.witness, cast(Any, None))

    def look(self) -> str:
        """Who is to be appointed now."""
        return self.appointment._wanted()


def test_the_witness_when_both_have_found_it() -> None:
    """One that has not could not ask it, if the other array were lost at once."""
    group = Group(Witness(here=False, there=True))
    assert [group.look() for _ in range(3)] == ["", "", ""]
    group.witness.here = True
    assert group.look() == "register 1"


@pytest.mark.parametrize("here", [True, False])
def test_as_without_a_witness_if_one_of_both_does_not_find_it_for_long(here: bool) -> None:
    group = Group(Witness(here, not here))
    assert [group.look() for _ in range(LOOKS_IN_VAIN + 1)] == [""] * LOOKS_IN_VAIN + ["p-vol:register 1"]


def test_the_p_vol_where_nobody_finds_a_witness() -> None:
    group = Group(Witness(here=False, there=False))
    assert [group.look() for _ in range(LOOKS_IN_VAIN)] == [""] * LOOKS_IN_VAIN
    assert names_p_vol(group.look())
    lost = Group(Witness(here=False, there=False), arbiter="register 1")
    assert names_p_vol(lost.look()), "at once, where it was there before"


def test_one_that_stands_stays() -> None:
    for witness in (Witness(here=True, there=True), Witness(here=True, there=False), Witness(here=False, there=True)):
        assert Group(witness, arbiter="register 0").look() == ""
