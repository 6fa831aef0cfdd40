"""Sites with one target name give different disks different LUNs, in virtual time."""

import asyncio
from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    SETTLE_SECONDS,
    Scenario,
    expect_refusal,
    fill,
    has_data,
    query,
)
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

_HOST = "iqn.2026-11.org.example:backup"


async def _add(world: World, name: str, site: str, options: str = "") -> int:
    return int((await query(world, f"volume add {name} 1M --local {options}", site))["lun"])


async def _export(world: World, name: str, site: str) -> int:
    await world.must(f"snapshot create {name} nightly", site)
    export = await query(world, f"snapshot export {name} nightly --host {_HOST}", site)
    return int(export["luns"][0]["lun"])


async def disconnected_sites_choose_different_luns(world: World) -> None:
    await world.must(f"host add {_HOST}")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)

    for site, luns in ("berlin", (254, 252)), ("paris", (253, 251)):
        assert (await _add(world, f"at-{site}", site), await _export(world, f"at-{site}", site)) == luns


async def lun_of_the_other_site_is_refused(world: World) -> None:
    await world.must(f"host add {_HOST}")
    lun = await _add(world, "mail", "paris")
    await expect_refusal(world, f"volume add new 1M --local --lun {lun}", "belongs to volume mail at paris")

    lun = await _export(world, "mail", "paris")
    await expect_refusal(world, f"volume add new 1M --local --lun {lun}", "belongs to an exported snapshot at paris")


async def namesakes_differ_until_they_are_paired_at_the_lun_of_the_data(world: World) -> None:
    await _add(world, "mail", "berlin", "--lun 9")
    await fill(world, "mail", GOOD_DATA)
    assert await _add(world, "mail", "paris") != 9

    assert (await query(world, "volume set mail --active-active", "paris"))["lun"] == 9
    assert await has_data(world, "mail", GOOD_DATA, "paris")


async def lun_that_both_sites_assigned_is_a_conflict_until_one_volume_is_added_again(world: World) -> None:
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await _add(world, "mail", "berlin", "--lun 9")
    await _add(world, "news", "paris", "--lun 9")
    await fill(world, "mail", GOOD_DATA)
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)

    for site in world.sites:
        (finding,) = (await query(world, "health", site))["findings"]
        assert finding["kind"] == "conflict" and "LUN 9 belongs to both" in finding["text"]
        assert "pairvol volume remove mail" in [fix["command"] for fix in finding["fixes"]]

    await world.must("volume remove mail")
    await world.must(f"volume add mail --local --file {world.sites['berlin'].disk.root / 'mail.img'}")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("health")
    assert await has_data(world, "mail", GOOD_DATA, "berlin")


@pytest.mark.parametrize(
    "scenario",
    [
        disconnected_sites_choose_different_luns,
        lun_of_the_other_site_is_refused,
        lun_that_both_sites_assigned_is_a_conflict_until_one_volume_is_added_again,
        namesakes_differ_until_they_are_paired_at_the_lun_of_the_data,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
