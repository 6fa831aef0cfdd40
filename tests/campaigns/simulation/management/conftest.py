"""The simulated installation, for the tests that run scenarios on it."""

import multiprocessing
from collections.abc import Callable, Iterator

import pytest

from tests.campaigns.simulation.management.catalog_scenarios import Scenario
from tests.campaigns.simulation.management.sweep import run_in_lab


@pytest.fixture(scope="session")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Scenario], None]]:
    """A function that runs a scenario on a fresh copy of one installation. Raises CellFailed."""
    directory = str(tmp_path_factory.mktemp("lab"))
    with multiprocessing.get_context("spawn").Pool(1) as pool:  # unlike this process, its worker can fork
        yield lambda scenario: pool.apply(run_in_lab, (directory, scenario))
