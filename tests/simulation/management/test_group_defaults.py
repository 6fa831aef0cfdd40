"""The mode of a volume that joins a group, and the logins that a node of that group gets."""

from collections.abc import Callable

from tests.simulation.management.steps import Scenario, query
from tests.simulation.management.world import World

Simulate = Callable[[Scenario], None]


async def add_without_a_mode(world: World) -> None:
    for arguments, mode in (
        ("a 1M --group db", "active/active"),
        ("b 16M --group db --quorum", "active/active"),
        ("c 16M --group shop --quorum", "active/passive"),
        ("d 1M --group shop", "active/passive"),
        ("d 1M --group shop", "active/passive"),
        ("e 1M --group new", "local"),
        ("f 1M --group new", "local"),
    ):
        assert (await query(world, f"volume add {arguments}"))["mode"] == mode


def test_volume_takes_the_mode_of_an_existing_group(simulate: Simulate) -> None:
    simulate(add_without_a_mode)


async def add_node(world: World) -> None:
    await world.must("volume add quorum 16M --quorum")
    await world.must("host add iqn.2026-11.org.example:node --near berlin --volume quorum db")


def test_commands_for_a_node_change_only_their_own_records(simulate: Simulate) -> None:
    simulate(add_node)
