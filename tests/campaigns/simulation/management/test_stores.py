"""Stores that open late or have moved, in virtual time."""

from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.steps import Scenario
from tests.campaigns.simulation.management.store_scenarios import SCENARIOS

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.__name__)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
