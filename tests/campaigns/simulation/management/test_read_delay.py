"""The note of ``volume add`` on reads that wait for a distant site, in virtual time."""

import re
from collections.abc import Callable
from functools import partial
from unittest.mock import patch

import pytest

from tests.campaigns.simulation.management.steps import Scenario
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

type Simulate = Callable[[Scenario], None]


async def add_volume(world: World, options: str, round_trip_seconds: float) -> str:
    with patch.object(world.network, "_delay", return_value=round_trip_seconds / 2):
        await world.sites["paris"].stop()  # the new connection has only known this distance
        await world.sites["paris"].start_and_wait()
        return await world.must(f"volume add app 1M {options}")


async def expect_note(world: World) -> None:
    await world.must("volume add quorum 16M --quorum --group shop")
    output = await add_volume(world, "--active-passive --group shop", 0.002)
    assert re.search(r"round trip of 2\.\d ms", output) and "lease" not in output


def test_distant_volume_gets_a_note_that_advises_no_lease(simulate: Simulate) -> None:
    simulate(expect_note)


async def expect_no_note(options: str, round_trip_seconds: float, world: World) -> None:
    assert "round trip" not in await add_volume(world, options, round_trip_seconds)


@pytest.mark.parametrize(
    ("options", "round_trip_seconds"),
    [("--active-active", 0.0002), ("--active-active --reads lease --force", 0.002), ("--active-passive", 0.002)],
)
def test_volume_whose_reads_do_not_wait_gets_none(simulate: Simulate, options: str, round_trip_seconds: float) -> None:
    simulate(partial(expect_no_note, options, round_trip_seconds))
