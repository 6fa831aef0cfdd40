"""The stories of the simulator end well."""

import pytest

from tests.simulation.stories import LosesWrites, PowerFailsInTurn, WakesBesideAnEmptyWitness
from tests.simulation.stretched import run_world


@pytest.mark.parametrize("seed", [0, 2])
def test_no_witness_is_enrolled_over_a_link_that_merely_seems_to_be_up(seed: int) -> None:
    assert run_world(WakesBesideAnEmptyWitness(seed)).violations == []


@pytest.mark.parametrize("seed", range(4))
def test_no_host_reads_a_disk_that_has_lost_writes_and_the_pair_mirrors_again(seed: int) -> None:
    world = LosesWrites(seed)
    world.think = 0.03
    assert run_world(world).violations == []


def test_an_array_has_the_patience_of_its_start_only_until_it_has_met_the_other_one() -> None:
    assert run_world(PowerFailsInTurn(0)).violations == []
