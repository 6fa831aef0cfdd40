"""``backup hold`` keeps a recovery point at the vault until ``backup release``."""

from collections.abc import Callable
from unittest.mock import patch

import pytest

from tests.campaigns.simulation.management.steps import Scenario, back_up, expect_loss, expect_refusal, list_points
from tests.campaigns.simulation.management.world import VAULT, World

pytestmark = pytest.mark.sample("none")


async def hold_up_to_the_limit(world: World) -> None:
    await back_up(world, "log")
    await world.must("backup run log")
    before = await list_points(world, "log")
    first, second = before

    with patch("target.backup.commands.vault_policy.MAX_HOLDS", 1):
        await world.must(f"backup hold log {first}", VAULT)
        await world.must(f"backup hold log {first}", VAULT)  # a repetition does not count
        await expect_refusal(world, f"backup hold log {second}", "first run pairvol backup release", VAULT)

    held = await list_points(world, "log")
    assert held[first] != before[first] and held[second] == before[second]

    await expect_loss(world, f"backup release log {first}", "may expire", VAULT)
    await world.must(f"backup release log {first} --force", VAULT)
    assert await list_points(world, "log") == before


async def run_beyond_the_limit(world: World) -> None:
    await back_up(world, "log")
    with patch("target.backup.model.policy.MAX_HOLDS", 1):
        await world.must("backup run log")
        *_, held = before = await list_points(world, "log")
        await expect_loss(world, "backup run log", "can expire like a scheduled one")
        assert await list_points(world, "log") == before

        await world.must(f"backup release log {held} --force", VAULT)
        await world.must("backup run log")
        await world.must("backup run log --accept snapshots:log")


def test_manual_point_without_a_hold_needs_a_confirmation(simulate: Callable[[Scenario], None]) -> None:
    simulate(run_beyond_the_limit)


def test_point_is_held_until_its_release_and_holds_are_limited(simulate: Callable[[Scenario], None]) -> None:
    simulate(hold_up_to_the_limit)
