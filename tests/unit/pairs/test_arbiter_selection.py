"""Who is appointed to say which array of a stretched pair goes on."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from storage_model.pair.states import PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.pair.timeouts import ARBITER_MAX_FAILED_POLLS
from target.failover.arbiter_selection import ArbiterSelection


@dataclass
class Witness:
    is_usable: bool
    is_usable_by_peer: bool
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
        self.record = SimpleNamespace(committed=SimpleNamespace(arbiter=self.arbiter))
        replica = SimpleNamespace(is_leader=True, state=PairState.PAIR, is_connected=True, record=self.record)
        replicas = SimpleNamespace(values=lambda: [replica], is_partitioned=None)
        self.appointment = ArbiterSelection(cast(Any, replicas), cast(Any, None), self.witness, cast(Any, None))

    def look(self) -> str:
        """Who is to be appointed now."""
        return self.appointment._choose_arbiter()


def test_the_witness_when_both_have_found_it() -> None:
    """One that has not could not ask it, if the other array were lost at once."""
    group = Group(Witness(is_usable=False, is_usable_by_peer=True))
    assert [group.look() for _ in range(3)] == ["", "", ""]
    group.witness.is_usable = True
    assert group.look() == "register 1"


@pytest.mark.parametrize("here", [True, False])
def test_as_without_a_witness_if_one_of_both_does_not_find_it_for_long(here: bool) -> None:
    group = Group(Witness(here, not here))
    assert [group.look() for _ in range(ARBITER_MAX_FAILED_POLLS + 1)] == [""] * ARBITER_MAX_FAILED_POLLS + [
        "p-vol:register 1"
    ]


def test_the_p_vol_where_nobody_finds_a_witness() -> None:
    group = Group(Witness(is_usable=False, is_usable_by_peer=False))
    assert [group.look() for _ in range(ARBITER_MAX_FAILED_POLLS)] == [""] * ARBITER_MAX_FAILED_POLLS
    assert is_p_vol_arbiter(group.look())
    lost = Group(Witness(is_usable=False, is_usable_by_peer=False), arbiter="register 1")
    assert is_p_vol_arbiter(lost.look()), "at once, where it was there before"


def test_one_that_stands_stays() -> None:
    for witness in (
        Witness(is_usable=True, is_usable_by_peer=True),
        Witness(is_usable=True, is_usable_by_peer=False),
        Witness(is_usable=False, is_usable_by_peer=True),
    ):
        assert Group(witness, arbiter="register 0").look() == ""
