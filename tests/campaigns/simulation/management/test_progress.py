"""The progress that commands show for a large volume with little data, in virtual time."""

import asyncio
import re
from collections.abc import Callable

import pytest

from target.management.commands.status_document import build_status
from tests.campaigns.simulation.management.steps import GOOD_DATA, SIZE_BYTES, Scenario, fill
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

_HALF_SECONDS = 8
"""The time for half of the data at the rate limit."""


async def _add_thin_volume(world: World) -> None:
    await world.must("volume add thin 64M --active-passive")
    await fill(world, "thin", GOOD_DATA)
    await world.must("pair throttle thin 64K")


async def _expect_half_done(world: World, site: str, *commands: str) -> None:
    for command in commands:
        output = (await world.pairvol(command, site)).output
        percentages = re.findall(r"(\d+) ?%", output)
        assert percentages and all(25 <= int(each) <= 75 for each in percentages), output


async def _expect_half_copied(world: World) -> None:
    await asyncio.sleep(_HALF_SECONDS)
    for name, site in world.sites.items():
        await _expect_half_done(world, name, "status", "health", "volume list", "job list")
        (pair,) = (each for each in build_status(site.array)["pairs"] if each["volume"] == "thin")
        assert 25 <= pair["work_percent"] <= 75 and pair["copy_percent"] >= 98, pair


async def resync_counts_the_changed_regions(world: World) -> None:
    await _add_thin_volume(world)
    await world.must("pair split thin")
    await fill(world, "thin", b"n" * SIZE_BYTES)
    await world.must("pair resync thin")
    await _expect_half_copied(world)


async def full_copy_counts_no_holes(world: World) -> None:
    await _add_thin_volume(world)
    await world.must("volume move thin --site paris --no-wait --force")
    await _expect_half_copied(world)


async def verify_counts_no_holes(world: World) -> None:
    await _add_thin_volume(world)
    await world.must("volume verify thin --no-wait")
    await asyncio.sleep(_HALF_SECONDS)
    await _expect_half_done(world, "berlin", "status -v thin", "job list")
    assert re.search(r"about [4-9] s", await world.must("job list"))


async def backup_counts_no_holes(world: World) -> None:
    await _add_thin_volume(world)
    await world.must("volume add second 64M --active-passive --group thin")
    await fill(world, "second", b"s" * SIZE_BYTES)
    await world.must(f"backup add thin {await world.start_vault()} --every 52w --rate 64K")
    await asyncio.sleep(_HALF_SECONDS)
    assert "sending, 1.0 MiB of 2.0 MiB" in await world.must("status")


@pytest.mark.parametrize(
    "scenario",
    [resync_counts_the_changed_regions, full_copy_counts_no_holes, verify_counts_no_holes, backup_counts_no_holes],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
