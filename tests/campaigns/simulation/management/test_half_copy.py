"""The data of a copy that never finished is neither backed up nor preferred until an operator accepts it."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    Scenario,
    back_up,
    expect_loss,
    expect_refusal,
    fill,
    has_data,
    kill,
    list_kinds,
    list_points,
    query,
)
from tests.campaigns.simulation.management.world import START_SECONDS, World

pytestmark = pytest.mark.sample("none")


async def _take_over_half_copy(world: World, mode: str) -> None:
    """Back up solo, lose berlin during the copy to a new store at paris, and take over there."""
    await back_up(world, "solo")
    await fill(world, "solo", NEW_DATA)
    await world.must(f"volume set solo {mode}")
    await world.must("pair throttle solo 64K")
    await world.must("volume move solo --site paris --no-wait --force")
    await asyncio.sleep(START_SECONDS)
    await kill(world, "berlin")
    await world.must("pair takeover solo --force --incomplete", "paris")
    await world.sites["paris"].stop()
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await _expect_half_copy(world, "paris")


async def _expect_half_copy(world: World, *sites: str) -> None:
    """Check that health names exactly ``sites``, and that the first of them preserves no data."""
    findings = (await query(world, "health", sites[0]))["findings"]
    assert {each["site"] for each in findings if each["kind"] == "inconsistent"} == set(sites), findings
    for line in (
        "backup run solo",
        "snapshot create solo now",
        "volume set solo --local --force",
        "cci pairsplit -S solo --force",
    ):
        await expect_refusal(world, line, "a copy that never finished", sites[0])
    assert len(await list_points(world, "solo")) == 1


async def half_copy_is_backed_up_only_after_its_restore(world: World) -> None:
    await _take_over_half_copy(world, "--active-active")
    await world.must("backup restore solo latest --force", "paris")
    await world.must("backup run solo", "paris")
    assert await has_data(world, "solo", GOOD_DATA, "paris") and "inconsistent" not in await list_kinds(world, "paris")


async def half_copy_loses_its_pair_only_after_it_is_accepted(world: World) -> None:
    await _take_over_half_copy(world, "--active-passive")
    await expect_loss(world, "volume remove solo", "a copy that never finished", "paris")
    with patch("target.cli.commands.cci.pairs.check_can_delete"):  # as on a host that reaches only the portal
        assert "never finished" in (await world.pairvol("cci pairsplit -S solo --force", "paris")).error

    await world.must("volume accept solo", "paris")
    assert "never finished" not in await world.must("volume remove solo --dry-run", "paris")
    await world.must("cci pairsplit -S solo --force", "paris")


async def half_copy_does_not_overwrite_the_complete_replica_that_returns(world: World) -> None:
    await _take_over_half_copy(world, "--active-active")
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await _expect_half_copy(world, "paris")
    await expect_refusal(world, "cci pairsplit -S solo --force", "at paris is from a copy that never", "berlin")

    await world.must("pair resync solo --from berlin --force --wait")
    await asyncio.sleep(START_SECONDS)
    await world.must("backup run solo")
    assert await has_data(world, "solo", NEW_DATA, "paris")
    assert "inconsistent" not in await list_kinds(world, "paris")


async def half_copy_is_not_backed_up_from_either_site_until_it_is_accepted(world: World) -> None:
    await _take_over_half_copy(world, "--active-passive")
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair resync solo --from paris --force --wait")
    await world.must("pair swap solo")
    await asyncio.sleep(START_SECONDS)
    await _expect_half_copy(world, "berlin", "paris")

    await world.must("volume accept solo")
    await world.must("backup run solo")
    assert "held as the last point before a break" in (await list_points(world, "solo")).values()


async def _delete_pair_at_complete_site(world: World) -> None:
    await _take_over_half_copy(world, "--active-passive")
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await kill(world, "paris")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("cci pairsplit -S solo --force")
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)

    assert {"not_created", "inconsistent"} <= await list_kinds(world, "paris")
    await expect_refusal(world, "snapshot create solo now", "a copy that never finished", "paris")


async def half_copy_outlasts_its_pair_until_it_is_accepted(world: World) -> None:
    await _delete_pair_at_complete_site(world)
    for site, option in (("paris", "-vl"), ("berlin", "-vr"), ("berlin", "-nocopy")):
        assert "never finished" in (await world.pairvol(f"cci paircreate solo {option} --overwrite", site)).error
    assert "inconsistent" in await list_kinds(world, "berlin")

    await world.must("volume accept solo", "paris")
    await world.must("cci paircreate solo --overwrite", "paris")
    await asyncio.sleep(SETTLE_SECONDS)
    assert "inconsistent" not in await list_kinds(world, "paris")


async def half_copy_outlasts_its_pair_until_it_is_overwritten(world: World) -> None:
    await _delete_pair_at_complete_site(world)
    await world.must("cci paircreate solo --overwrite")
    await asyncio.sleep(SETTLE_SECONDS)
    assert "inconsistent" not in await list_kinds(world, "paris")


async def new_volume_with_the_name_of_a_half_copy_is_consistent(world: World) -> None:
    await _take_over_half_copy(world, "--active-passive")
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair resync solo --from paris --force --wait")
    await world.must("volume remove solo --erase --force")

    await world.must("volume add solo 1M --active-passive")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("snapshot create solo now")


@pytest.mark.parametrize(
    "scenario",
    [
        half_copy_is_backed_up_only_after_its_restore,
        half_copy_loses_its_pair_only_after_it_is_accepted,
        half_copy_does_not_overwrite_the_complete_replica_that_returns,
        half_copy_is_not_backed_up_from_either_site_until_it_is_accepted,
        half_copy_outlasts_its_pair_until_it_is_accepted,
        half_copy_outlasts_its_pair_until_it_is_overwritten,
        new_volume_with_the_name_of_a_half_copy_is_consistent,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
