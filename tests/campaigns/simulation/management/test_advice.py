"""The scenarios of the advice during a recovery, on the simulated installation."""

from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.advice_scenarios import SCENARIOS
from tests.campaigns.simulation.management.steps import Scenario

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.__name__)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
