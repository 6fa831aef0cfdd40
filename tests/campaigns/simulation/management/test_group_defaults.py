"""The mode of a volume that joins a group, and the logins that a node of that group gets."""

import re
from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.steps import Scenario, query
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

type Simulate = Callable[[Scenario], None]


async def add_without_a_mode(world: World) -> None:
    for arguments, mode in (
        ("a 1M --group db", "active/active"),
        ("b 16M --group db --quorum", "active/active"),
        ("c 16M --group shop --quorum", "active/passive"),
        ("d 1M --group shop", "active/passive"),
        ("d 1M --group shop", "active/passive"),
        ("e 1M --group new --local", "local"),
        ("f 1M --group new", "local"),
    ):
        assert (await query(world, f"volume add {arguments}"))["mode"] == mode


def test_volume_takes_the_mode_of_an_existing_group(simulate: Simulate) -> None:
    simulate(add_without_a_mode)


async def add_on_joined_sites(world: World) -> None:
    before = await query(world, "volume list")
    for arguments in ("app 1M", "app 1M --dry-run", "app 1M --force", "app 1M --group misspelt"):
        reply = await world.pairvol(f"volume add {arguments}")
        assert reply.status == 2, reply
        assert "needs a mode, because berlin is joined to paris" in reply.error
        assert re.findall(r"--[a-z-]+", reply.error) == ["--active-active", "--active-passive", "--local"]
    assert await query(world, "volume list") == before

    await world.must("volume add app 1M --local")
    assert not (await query(world, "volume add app 1M"))["is_changed"]
    assert "exists at berlin with mode active/passive" in (await world.pairvol("volume add log 1M")).error


def test_new_volume_on_joined_sites_needs_a_mode_but_a_repetition_does_not(simulate: Simulate) -> None:
    simulate(add_on_joined_sites)


async def replicate_by_an_option(world: World) -> None:
    for local, arguments in (
        ("a 16M --quorum", "a --quorum"),
        ("b 16M --quorum", "b --quorum --group new"),
        ("c 1M", "c --auto-failover"),
    ):
        await world.must(f"volume add {local} --local")
        assert (await query(world, f"volume add {arguments}"))["mode"] == "active/passive"


def test_option_that_implies_a_mode_replicates_an_existing_local_volume(simulate: Simulate) -> None:
    simulate(replicate_by_an_option)


async def add_node(world: World) -> None:
    await world.must("volume add quorum 16M --quorum")
    await world.must("host add iqn.2026-11.org.example:node --near berlin --volume quorum db")


def test_commands_for_a_node_change_only_their_own_records(simulate: Simulate) -> None:
    simulate(add_node)
