"""The scenarios of the catalog and of groups, on the simulated installation."""

from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.catalog_scenarios import SCENARIOS, Scenario

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.__name__)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
