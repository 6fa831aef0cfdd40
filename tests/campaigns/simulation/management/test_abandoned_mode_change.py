"""A change of mode has deleted the old pair, and the operator abandons the new one."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from target.management.reconcile.reconciler import Reconciler
from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    Scenario,
    expect_loss,
    fill,
    find_advice,
    has_data,
)
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")


async def interrupt_the_change(world: World) -> None:
    """Cut the link after both sites have deleted the old pair, and before the primary has ordered the new one."""
    await fill(world, "log", GOOD_DATA)
    with patch.object(Reconciler, "_concludes", return_value=False):
        await world.pairvol("volume set log --active-active --force")
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(SETTLE_SECONDS)


async def abandon_at_the_primary(world: World) -> None:
    await interrupt_the_change(world)

    await expect_loss(world, "volume set log --local", "each site keeps its own")
    await world.must("volume set log --local --force")
    await fill(world, "log", NEW_DATA)

    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(3 * SETTLE_SECONDS)
    assert await has_data(world, "log", NEW_DATA)


async def serve_the_old_replica(world: World) -> None:
    advice = await find_advice(world, "volume set log --local", "paris")
    await expect_loss(world, advice, "lacks all writes since its pair was deleted", "paris")
    await world.must(f"{advice} --force", "paris")

    assert await has_data(world, "log", GOOD_DATA, "paris")


async def abandon_at_both_sites(world: World) -> None:
    await abandon_at_the_primary(world)

    await serve_the_old_replica(world)

    assert await has_data(world, "log", NEW_DATA)


async def abandon_without_the_primary(world: World) -> None:
    await interrupt_the_change(world)

    await serve_the_old_replica(world)


async def follow_outdated_advice(world: World) -> None:
    await interrupt_the_change(world)
    advice = await find_advice(world, "volume set log --local", "paris")
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(3 * SETTLE_SECONDS)

    for site in ("berlin", "paris"):
        assert (await world.pairvol(advice, site)).status != 0
        assert await has_data(world, "log", GOOD_DATA, site)


async def replicate_after_all(world: World) -> None:
    await abandon_at_the_primary(world)

    await world.must(f"{await find_advice(world, 'volume set log --active-active')} --force")

    await world.must("pair wait log in-sync")
    assert await has_data(world, "log", NEW_DATA, "paris")


async def abandon_after_the_new_pair_is_ordered(world: World) -> None:
    await fill(world, "log", GOOD_DATA)
    with patch.object(Reconciler, "_create_pair", return_value=True):
        await world.pairvol("volume set log --active-active --force")
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(SETTLE_SECONDS)

    # The new pair would overwrite whatever hosts write to the old replica.
    await world.pairvol("volume set log --local --force", "paris")
    volume = world.sites["paris"].array.volumes["log"]
    assert volume.config.pending is not None or volume.control is None


@pytest.mark.parametrize("scenario", [abandon_at_both_sites, abandon_without_the_primary])
def test_old_replica_is_served_again_after_a_confirmation(
    simulate: Callable[[Scenario], None], scenario: Scenario
) -> None:
    simulate(scenario)


def test_new_pair_can_still_be_created_with_the_later_writes(simulate: Callable[[Scenario], None]) -> None:
    simulate(replicate_after_all)


def test_advice_changes_nothing_once_the_new_pair_exists(simulate: Callable[[Scenario], None]) -> None:
    simulate(follow_outdated_advice)


def test_old_replica_is_not_served_as_a_part_of_the_ordered_pair(simulate: Callable[[Scenario], None]) -> None:
    simulate(abandon_after_the_new_pair_is_ordered)
