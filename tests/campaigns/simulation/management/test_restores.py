"""The scenarios of a restore in place, on the simulated installation."""

from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.restore_scenarios import SCENARIOS
from tests.campaigns.simulation.management.steps import Scenario

pytestmark = pytest.mark.sample("none")


def _as_parameter(scenario: Scenario) -> object:
    name = scenario.__name__
    return pytest.param(scenario, id=name, marks=[pytest.mark.slow] if name.startswith("interrupted") else [])


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("scenario", list(map(_as_parameter, SCENARIOS)))
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
