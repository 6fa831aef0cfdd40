"""Pairs whose P-VOLs were at one array continue at one array after a partition."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from storage_model.pair.states import PairState
from target.replication.failover.tiebreak import PartitionClaims
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import sleep
from tests.support.two_sites.pairs import ActiveActive
from tests.support.two_sites.witness import Witness


@dataclass
class Arrays:
    """Two ungrouped pairs. Each has an in-memory link of its own; ``link`` is the one that the claims see."""

    witness: Witness = field(default_factory=Witness)
    pairs: list[ActiveActive] = field(default_factory=list)
    link: Any = field(default_factory=lambda: SimpleNamespace(is_up=True))


@pytest.fixture
async def arrays() -> AsyncIterator[Arrays]:
    arrays = Arrays()
    arrays.pairs = first, second = [ActiveActive(arrays.witness) for _ in range(2)]
    controls: dict[str, dict[str, Any]] = {site.serial: {} for site in (first.a, first.b)}
    for array, other in zip(first.arrays, second.arrays, strict=True):
        witness = arrays.witness.client_for(array)
        array.claims = other.claims = PartitionClaims(witness, controls[array.serial], arrays.link, sleep)
    for number, pair in enumerate(arrays.pairs):
        await pair.start()
        await pair.mirror()
        for site in (pair.a, pair.b):
            controls[site.serial][str(number)] = site.control
    yield arrays
    for pair in arrays.pairs:
        await pair.stop()


async def test_array_that_wins_one_pair_has_won_the_others_before_it_loses_the_witness(arrays: Arrays) -> None:
    first, second = arrays.pairs
    arrays.link.is_up = False
    arrays.witness.set_reachable_from(first.a)
    first.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(first.a.replica), what="A's win")
    arrays.witness.set_reachable_from(first.b)
    second.wire.cut()
    await wait_until(lambda: second.b.replica.state is PairState.PSUE, what="B's result")
    assert not failover_state.is_standalone(second.b.replica)
    await wait_until(lambda: failover_state.is_standalone(second.a.replica), what="A's takeover of the second pair")


async def test_tiebreak_of_one_pair_leaves_other_registers_unused_while_the_link_is_up(arrays: Arrays) -> None:
    first, _ = arrays.pairs
    arrays.witness.set_reachable_from(first.a)
    first.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(first.a.replica), what="A's win")
    assert list(arrays.witness.registers) == [first.a.replica.record.committed.arbiter]
