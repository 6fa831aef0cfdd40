"""Scripted fault sequences for a stretched pair cause no violation."""

import pytest

from tests.simulation.stories import LosesWrites, PowerFailsInTurn, ResumeAfterWitnessDataLoss
from tests.simulation.stretched import run_world


@pytest.mark.parametrize("seed", [0, 2])
def test_array_does_not_enroll_at_witness_over_link_that_only_seems_up(seed: int) -> None:
    assert run_world(ResumeAfterWitnessDataLoss(seed)).violations == []


@pytest.mark.parametrize("seed", range(4))
def test_failed_flush_causes_no_stale_read_and_mirroring_resumes(seed: int) -> None:
    world = LosesWrites(seed)
    world.think = 0.03
    assert run_world(world).violations == []


def test_startup_grace_period_ends_once_array_has_connected_to_peer() -> None:
    assert run_world(PowerFailsInTurn(0)).violations == []
