"""Selection of the arbiter that decides which array of an active/active pair takes over."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.pair.timeouts import ARBITER_MAX_FAILED_POLLS
from target.replication.failover.arbiter_selection import ArbiterSelection

pytestmark = pytest.mark.sample("one case")


@dataclass
class Witness:
    is_usable: bool
    is_usable_by_peer: bool
    registers_created: int = 0

    @property
    def is_configured(self) -> bool:
        return True

    def new_register(self) -> str:
        self.registers_created += 1
        return f"register {self.registers_created}"


@dataclass
class Group:
    """One pair in PAIR, whose arrays are connected."""

    witness: Witness
    arbiter: str = ""
    selected: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.record = SimpleNamespace(committed=SimpleNamespace(arbiter=self.arbiter))
        replica = SimpleNamespace(is_leader=True, is_failover_mirror=True, is_connected=True, record=self.record)
        replicas = SimpleNamespace(members=[replica], is_partitioned=None)
        self.selection = ArbiterSelection(cast(Any, replicas), cast(Any, None), self.witness, cast(Any, None))

    def poll(self) -> str:
        """Poll once and return the arbiter to propose, or "" for no change."""
        return self.selection._choose_arbiter()


def test_witness_is_selected_once_both_arrays_reach_it() -> None:
    """An array that has not reached the witness could not take over if its peer failed right away."""
    group = Group(Witness(is_usable=False, is_usable_by_peer=True))
    assert [group.poll() for _ in range(3)] == ["", "", ""]
    group.witness.is_usable = True
    assert group.poll() == "register 1"


@pytest.mark.parametrize("here", [True, False])
def test_p_vol_is_selected_after_failed_polls_if_one_array_lacks_witness(here: bool) -> None:
    group = Group(Witness(here, not here))
    assert [group.poll() for _ in range(ARBITER_MAX_FAILED_POLLS + 1)] == [""] * ARBITER_MAX_FAILED_POLLS + [
        "p-vol:register 1"
    ]


def test_p_vol_is_selected_if_neither_array_reaches_witness() -> None:
    group = Group(Witness(is_usable=False, is_usable_by_peer=False))
    assert [group.poll() for _ in range(ARBITER_MAX_FAILED_POLLS)] == [""] * ARBITER_MAX_FAILED_POLLS
    assert is_p_vol_arbiter(group.poll())
    lost = Group(Witness(is_usable=False, is_usable_by_peer=False), arbiter="register 1")
    assert is_p_vol_arbiter(lost.poll()), "without delay if the witness was the arbiter"


def test_witness_stays_arbiter_while_either_array_reaches_it() -> None:
    for witness in (
        Witness(is_usable=True, is_usable_by_peer=True),
        Witness(is_usable=True, is_usable_by_peer=False),
        Witness(is_usable=False, is_usable_by_peer=True),
    ):
        assert Group(witness, arbiter="register 0").poll() == ""
