"""Interrupted commands, after which an operator acts before the repair. A stored intent must respect that.

Each scenario asserts its expectations. ``python -m tests.campaigns.simulation.management.scenarios [MUTANT]`` runs
them.
"""

import asyncio
import json
import sys
from collections.abc import Callable
from contextvars import Context
from pathlib import Path
from tempfile import TemporaryDirectory

from target.management.commands.restore import MAX_OUTAGE_SECONDS
from tests.campaigns.simulation.management.cell import SETTLE_SECONDS, CellFailed, Lab
from tests.campaigns.simulation.management.mutants import apply_mutant
from tests.campaigns.simulation.management.world import World


def _kill_when(world: World, site: str, condition: Callable[[], bool]) -> None:
    """Kill the array of ``site`` after the first durable step at which ``condition`` holds."""

    def check() -> None:
        if condition():
            world.on_step = lambda: None
            world.loop.call_soon(world.sites[site].freeze(loses_power=False), context=Context())

    world.on_step = check


async def _restart(world: World, site: str) -> None:
    world.sites[site].start()
    await asyncio.sleep(SETTLE_SECONDS)


async def _describe_log(world: World, site: str) -> dict[str, object]:
    """Return the volume ``log`` as ``pairvol health`` and ``pairvol volume list`` show it at ``site``."""
    merged: dict[str, object] = {}
    for command in ("health", "volume list"):
        volumes = json.loads((await world.pairvol(f"{command} --json", site)).output)["volumes"]
        merged |= next(each for each in volumes if each["name"] == "log")
    return merged


async def restore_does_not_swap_after_a_failover(world: World) -> None:
    await world.must("snapshot create log first --site paris")
    replica = world.sites["paris"].array.volumes.list_controls(["log"])[0].replica
    _kill_when(world, "berlin", lambda: replica.record.pending_restore is not None)
    await world.must("snapshot restore log first --force", "paris")
    await asyncio.sleep(MAX_OUTAGE_SECONDS + SETTLE_SECONDS)
    await _restart(world, "berlin")
    volume = await _describe_log(world, "paris")
    assert (volume["pair_state"], volume["primary"]) == ("in sync", "paris"), f"paris must stay the primary: {volume}"


async def _lose_source_of_volume_set(world: World) -> None:
    """Kill berlin when both sites have deleted the old pair, and berlin has stored the order for the new one."""
    catalog = world.sites["berlin"].disk.root / "secrets" / "catalog.json"
    _kill_when(world, "berlin", lambda: b'"should_overwrite":true' in catalog.read_bytes())
    assert (await world.pairvol("volume set log --active-active --force")).status
    await asyncio.sleep(SETTLE_SECONDS)


async def volume_set_is_abandoned_by_a_later_one(world: World) -> None:
    await _lose_source_of_volume_set(world)
    refusal = await world.pairvol("volume set log --local", "paris")
    assert "lacks all writes" in refusal.error, refusal
    await world.must("volume set log --local --force", "paris")
    await _restart(world, "berlin")
    await _check_local_at_both_sites(world)


async def volume_set_does_not_overwrite_a_replica_that_serves_again(world: World) -> None:
    await _lose_source_of_volume_set(world)
    await world.must("volume add log 1M --local", "paris")
    await _restart(world, "berlin")
    health = await world.pairvol("health", "paris")
    assert "so that is not overwritten" in health.output, f"the replica must be kept: {health}"
    await world.must("volume set log --local --force")
    await asyncio.sleep(SETTLE_SECONDS)
    await _check_local_at_both_sites(world)


async def _check_local_at_both_sites(world: World) -> None:
    """Check that each site has kept its own ``log``, and that both are healthy after following health's advice."""
    for site in world.sites:
        volume = await _describe_log(world, site)
        assert (volume["mode"], volume["pending"]) == ("local", ""), volume

        # The two volumes are now different disks, but both have the LUN of their former pair.
        health = await world.pairvol("health", site)
        assert f"LUN 1 belongs to both log at {site} and" in health.output, health
        assert "run at paris: pairvol volume remove log" in health.output, health

    await world.must("volume remove log --force", "paris")
    await asyncio.sleep(SETTLE_SECONDS)
    assert (await _describe_log(world, "berlin"))["mode"] == "local"
    for site in world.sites:
        await world.must("health", site)


SCENARIOS = (
    restore_does_not_swap_after_a_failover,
    volume_set_is_abandoned_by_a_later_one,
    volume_set_does_not_overwrite_a_replica_that_serves_again,
)


def main(mutant: str | None = None) -> int:
    """Print the name and the cause of each scenario that fails, and return their number."""
    failures = 0
    with TemporaryDirectory(prefix="pairvol-interrupt-") as directory:
        lab = Lab(Path(directory))
        for scenario in SCENARIOS:
            try:
                with apply_mutant(mutant):
                    lab.run_scenario(scenario)
            except CellFailed as error:
                print(f"{scenario.__name__}: {error}")
                failures += 1
    return failures


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
