"""A change of mode has deleted the old pair, and the operator abandons the new one."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

from target.management.reconcile.reconciler import Reconciler
from tests.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    Scenario,
    expect_loss,
    fill,
    find_advice,
    has_data,
    list_kinds,
)
from tests.simulation.management.world import World


async def abandon_at_the_primary(world: World) -> None:
    await fill(world, "log", GOOD_DATA)

    # The link fails after both sites have deleted the old pair, and before the primary has ordered the new one.
    with patch.object(Reconciler, "_concludes", return_value=False):
        await world.pairvol("volume set log --active-active --force")
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(SETTLE_SECONDS)

    await expect_loss(world, "volume set log --local", "each site keeps its own")
    await world.must("volume set log --local --force")
    await fill(world, "log", NEW_DATA)

    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(3 * SETTLE_SECONDS)
    assert await has_data(world, "log", NEW_DATA)


async def remove_the_old_replica(world: World) -> None:
    await abandon_at_the_primary(world)

    assert "as a local volume, run at paris" in (await world.pairvol("health")).output
    await world.must(await find_advice(world, "volume remove"), "paris")

    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", NEW_DATA)
    assert not await list_kinds(world, "berlin")


async def replicate_after_all(world: World) -> None:
    await abandon_at_the_primary(world)

    await world.must(f"{await find_advice(world, 'volume set log --active-active')} --force")

    await world.must("pair wait log in-sync")
    assert await has_data(world, "log", NEW_DATA, "paris")


def test_advice_removes_only_the_hidden_replica(simulate: Callable[[Scenario], None]) -> None:
    simulate(remove_the_old_replica)


def test_new_pair_can_still_be_created_with_the_later_writes(simulate: Callable[[Scenario], None]) -> None:
    simulate(replicate_after_all)
