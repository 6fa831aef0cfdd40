"""A host that was given a group gets its later volumes, and no other host does."""

import asyncio
import json
from collections.abc import Callable
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from target.management.reconcile.shared_catalog import SharedCatalog
from tests.campaigns.simulation.management.steps import SETTLE_SECONDS, Scenario
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:granted"


async def list_volumes(world: World) -> list[str]:
    """Return the names of the host's volumes at berlin and at paris."""
    await asyncio.sleep(SETTLE_SECONDS)
    sites = json.loads(await world.must("host list --json"))["sites"]
    return [" ".join(host["volumes"]) for site in sites for host in site["hosts"] if host["name"] == HOST]


async def grant(world: World, options: str = "--group shop", mode: str = "--active-active") -> str:
    await world.must(f"volume add one 1M {mode} --group shop")
    return await world.must(f"host add {HOST} {options}")


async def replicated_group_covers_added_and_moved_volumes(world: World) -> None:
    assert "later volumes of: shop" in await grant(world, "--volume shop")
    assert f"give two to {HOST}" in await world.must("volume add two 1M --group shop --dry-run", "paris")
    assert f"hosts of group shop: {HOST}" in await world.must("volume add two 1M --group shop", "paris")
    await world.must("volume add three 1M --active-active")
    assert f"hosts of group shop: {HOST}" in await world.must("volume set three --group shop")
    assert f"hosts of group shop: {HOST}" in await world.must("volume set solo --active-active --group shop --force")
    assert await list_volumes(world) == ["one solo three two"] * 2
    assert "later ones of shop" in await world.must("host list", "paris")

    await world.must("volume set three --group other")
    await world.must("volume add four 1M --group other")
    assert await list_volumes(world) == ["one solo three two"] * 2


async def local_group_covers_only_its_own_site(world: World) -> None:
    await grant(world, mode="--local")
    await world.must("volume add far 1M --local --group shop", "paris")
    await world.must(f"host set {HOST} --volume far")
    await world.must("volume add farther 1M --group shop", "paris")
    assert HOST in await world.must("volume add two 1M --group shop")
    await world.must("volume set solo --group shop")
    assert await list_volumes(world) == ["one solo two", "far"]


async def interrupted_addition_is_reported_and_its_repetition_completes_it(world: World) -> None:
    await grant(world, mode="--local")
    with patch.object(SharedCatalog, "change", side_effect=UserError("the disk is full", fix="")):
        assert (await world.pairvol("volume add two 1M --group shop")).status == 2
    assert await list_volumes(world) == ["one", ""]
    assert "volume add has not finished" in (await world.pairvol("health")).output

    assert HOST in await world.must("volume add two 1M --group shop")
    assert await list_volumes(world) == ["one two", ""]


async def grant_outlasts_a_restart_and_a_change_of_mode(world: World) -> None:
    await grant(world, mode="--local")
    await world.must("volume set shop --active-passive --force")
    for site in world.sites.values():
        await site.stop()
        await site.start_and_wait()
        await asyncio.sleep(SETTLE_SECONDS)
    await world.must("volume add two 1M --group shop", "paris")
    assert await list_volumes(world) == ["one two"] * 2


async def grant_of_volumes_covers_no_other(world: World) -> None:
    await grant(world, "--volume one db")
    await world.must("volume add two 1M --group shop")
    await world.must("volume add wal 1M --group db")
    assert await list_volumes(world) == ["db one"] * 2


async def volume_that_was_taken_stays_so(world: World) -> None:
    await grant(world)
    await world.must("volume add two 1M --group shop")
    await world.must(f"host remove {HOST} --volume two")
    for line in ("volume add two 1M --group shop", "volume set two --group shop", f"host set {HOST}"):
        await world.must(line)
    await world.must("volume add three 1M --group shop")
    assert await list_volumes(world) == ["one three"] * 2


async def revocation_ends_the_grant_even_without_the_peer(world: World) -> None:
    await grant(world)
    for revocation in ("--group shop", "--volume shop", "--volume one"):
        await world.must(f"host set {HOST} --group shop")
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(SETTLE_SECONDS)
        await world.must(f"host remove {HOST} {revocation} --force")
        await world.must(f"host set {HOST} --volume one")
        world.set_connected("berlin", "paris", is_connected=True)
        await asyncio.sleep(3 * SETTLE_SECONDS)

        await world.must("volume add two 1M --group shop", "paris")
        assert await list_volumes(world) == ["one"] * 2, revocation
        await world.must("volume remove two --erase")


async def new_group_of_the_same_name_is_not_covered(world: World) -> None:
    await grant(world, "--group shop --volume db")
    await world.must("volume remove one --force")
    await world.must("volume set db --group shop")
    await world.must("volume add two 1M --group shop")
    assert await list_volumes(world) == ["db"] * 2


@pytest.mark.parametrize(
    "scenario",
    [
        replicated_group_covers_added_and_moved_volumes,
        local_group_covers_only_its_own_site,
        interrupted_addition_is_reported_and_its_repetition_completes_it,
        grant_outlasts_a_restart_and_a_change_of_mode,
        grant_of_volumes_covers_no_other,
        volume_that_was_taken_stays_so,
        revocation_ends_the_grant_even_without_the_peer,
        new_group_of_the_same_name_is_not_covered,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
