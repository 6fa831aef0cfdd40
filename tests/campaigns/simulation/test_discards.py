"""Discards that skip holes, while the arrays lose power in turn."""

import asyncio

import pytest

from tests.campaigns.simulation.active_active import ActiveActiveCluster
from tests.campaigns.simulation.features import DATA, Features
from tests.campaigns.simulation.world import run_seed

pytestmark = pytest.mark.suite("campaigns")

FEATURES = Features((DATA,), is_active_active=True, has_shims=False, has_snapshots=True)


async def cut_power_in_turn(cluster: ActiveActiveCluster) -> None:
    for array in cluster.sites.random.sample(cluster.sites.arrays, 2):
        await asyncio.sleep(2.0)
        cluster.sites.kill(array, power=True)
        await asyncio.sleep(0.5)
        array.start()
        await asyncio.sleep(4.0)
        await cluster.wait_until_protected("the pair is not protected again after a power cut")


@pytest.mark.slow
def test_discards_survive_power_cuts() -> None:
    results = [run_seed(seed, features=FEATURES, script=cut_power_in_turn) for seed in (1, 3)]
    assert not [violation for result in results for violation in result.violations]
    for outcome in ("hole skipped in PAIR", "power cut after a skipped hole", "discard checked"):
        assert any(result.outcomes[outcome] for result in results), outcome
