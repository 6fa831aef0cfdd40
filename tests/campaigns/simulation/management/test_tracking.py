"""The scenarios of changed block tracking, on the simulated installation."""

from collections.abc import Callable
from functools import partial

import pytest

from target.replication.replica.extent_lock import ExtentLock
from target.snapshots.change_tracker import ChangeTracker
from tests.campaigns.simulation.management import tracking_scenarios as scenarios
from tests.campaigns.simulation.management.cell import CellFailed
from tests.campaigns.simulation.management.mutants import Mutant
from tests.campaigns.simulation.management.tracking_scenarios import SCENARIOS, Scenario
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

_MUTANTS = {
    "write-in-flight-untracked": (
        Mutant(ExtentLock, "list_locked", lambda lock: [], "the point is not exact"),
        scenarios.write_in_flight_at_the_snapshot_point_stays_marked,
    ),
    "inherited-base-never-compared": (
        Mutant(ChangeTracker, "is_comparison_pending", False, "the point is not exact"),
        scenarios.damage_that_the_former_primary_has_sent_is_corrected_without_a_command,
    ),
}
"""Each mutant, with a scenario in which it loses one changed region at a failover."""


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)


async def _run_with_mutant(name: str, world: World) -> None:
    mutant, scenario = _MUTANTS[name]
    with mutant.applied():
        await scenario(world)


@pytest.mark.parametrize("name", _MUTANTS)
def test_mutant_that_loses_one_region_is_caught(simulate: Callable[[Scenario], None], name: str) -> None:
    mutant, _ = _MUTANTS[name]
    with pytest.raises(CellFailed, match=mutant.problem):
        simulate(partial(_run_with_mutant, name))
