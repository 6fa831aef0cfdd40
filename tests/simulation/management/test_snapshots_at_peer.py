"""The snapshot commands with ``--site``, on the simulated installation."""

from collections.abc import Callable
from dataclasses import replace
from unittest.mock import patch

from target.assembly.command_table import PEER_STEPS
from tests.simulation.management.steps import Scenario, list_snapshots
from tests.simulation.management.world import World


async def _create_at_older_peer(world: World) -> None:
    with patch.dict(PEER_STEPS, {"snapshot.create": replace(PEER_STEPS["snapshot.create"], needs_lock=True)}):
        await world.must("snapshot create db nightly --site paris")
    assert (await list_snapshots(world, "paris")).count("nightly") == 1


def test_snapshot_is_taken_at_a_peer_whose_release_requires_the_lock(simulate: Callable[[Scenario], None]) -> None:
    simulate(_create_at_older_peer)
