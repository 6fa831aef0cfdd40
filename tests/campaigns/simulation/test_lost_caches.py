"""A host that never flushes loses no write when page caches are lost, and its runs reach each durable path."""

from collections import Counter
from dataclasses import replace
from itertools import islice

import pytest

from tests.campaigns.simulation.features import DATA, LOG, Command, Features, Loss, Scenario, draw_features
from tests.campaigns.simulation.world import run_seed

pytestmark = pytest.mark.sample("none")

ACTIVE_PASSIVE = Features((DATA,), has_shims=False, scenario=Scenario.LOST_CACHES, unreplicated=(LOG,))
ACTIVE_ACTIVE = replace(ACTIVE_PASSIVE, is_active_active=True)


@pytest.mark.parametrize("features", [ACTIVE_PASSIVE, ACTIVE_ACTIVE], ids=["active-passive", "active-active"])
@pytest.mark.parametrize("loss", Loss)
def test_lost_cache_takes_no_acknowledged_write(loss: Loss, features: Features) -> None:
    result = run_seed(0, features=replace(features, losses=(loss,)))

    assert not result.violations
    assert result.checked and result.faults[loss.value]


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_seeds_reach_each_command_and_each_way_to_make_it_durable() -> None:
    missing = {
        *(f"unflushed {command.value}" for command in Command),
        *(loss.value for loss in Loss),
        "flushes slow",
        "cache turned on",
        "cache turned off",
        "cached piece of a long write",
        "forwarded write flushed in parallel",
        "forwarded command flushed in parallel",
        "flush on the event loop",
        "flush on the event loop unfinished",
        "power lost after flush on the event loop",
        "flush skipped by a disk",
        "flush skipped by a pair",
    }

    for seed in islice((seed for seed in range(10_000) if draw_features(seed).losses), 100):
        result = run_seed(seed)
        assert not result.violations, f"seed {seed}"
        missing -= set(result.outcomes + result.faults)
        if not missing:
            break
    assert not missing


def test_seeds_have_the_cache_off_on_and_switched() -> None:
    drawn = [draw_features(seed) for seed in range(400)]
    settings = Counter((each.has_write_cache, each.switches_cache) for each in drawn if not each.scenario)

    assert len(settings) == 4
    assert settings.most_common(1)[0][0] == (False, False)
