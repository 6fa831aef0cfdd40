"""``--dry-run`` predicts the refusal of every command, also in states for which its invocation is not meant."""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from tests.campaigns.simulation.management.catalog_scenarios import OTHER, Scenario
from tests.campaigns.simulation.management.contract import CHECKED
from tests.campaigns.simulation.management.world import VAULT, World

pytestmark = pytest.mark.sample("none")

_SETTLE_SECONDS = 12.0

REFUSED = (
    ("berlin", "volume add new 13T --active-passive", "volume new exceeds 12.0 TiB"),
    ("berlin", "volume add new 12T --active-active --group db", "group db exceeds 12.0 TiB"),
    ("berlin", "volume grow db 13T", "the limit for a paired volume"),
    ("berlin", "volume add new 1M --local --lun 3", "an exported snapshot"),
    ("paris", "volume add new 1M --active-passive --lun 3", "an exported snapshot"),
    ("paris", "volume set solo --group shop", "volume solo exists only at berlin"),
)


async def _check_refusals(world: World) -> None:
    await world.must(f"host add {OTHER} --volume db")
    await world.must("snapshot create log first")
    await world.must(f"snapshot export log first --host {OTHER}")
    for site, line, text in REFUSED:
        planned = await world.pairvol(f"{line} --dry-run", site)
        assert text in planned.error and planned == await world.pairvol(line, site), f"{line}: {planned}"


def test_dry_run_has_the_refusal_of_its_command(simulate: Callable[[Scenario], None]) -> None:
    simulate(_check_refusals)


async def healthy(world: World) -> None:
    pass


async def partitioned(world: World) -> None:
    world.set_connected("berlin", "paris", is_connected=False)


async def split(world: World) -> None:
    for name in ("db", "log"):
        await world.must(f"pair split {name} --force")


async def stores_missing(world: World) -> None:
    berlin = world.sites["berlin"]
    await berlin.stop()
    for name in ("log", "solo"):
        (berlin.disk.root / f"{name}.img").unlink()
    berlin.start()


async def _join_offline_group(world: World) -> None:
    await world.must("volume add spare 1M --active-passive")
    await stores_missing(world)
    await asyncio.sleep(_SETTLE_SECONDS)

    for site in world.sites:
        for line in ("volume add wal 1M --active-passive --group log", "volume set spare --group log"):
            planned = await world.pairvol(f"{line} --dry-run", site)
            assert "group log is offline at berlin" in planned.error, f"{site}: {line}: {planned}"
            assert planned == await world.pairvol(line, site)

    await world.must("volume add wal 1M --active-passive --group spare")


def test_only_an_offline_group_refuses_new_members(simulate: Callable[[Scenario], None]) -> None:
    simulate(_join_offline_group)


async def _walk(state: Scenario, seed: int, world: World) -> None:
    """Run all invocations in a random order and at random sites, so that each meets the results of the others."""
    token = await world.start_vault()
    for line in (f"backup add log {token} --every 52w", "snapshot create log first", f"host add {OTHER} --volume db"):
        await world.must(line)
    await state(world)
    await asyncio.sleep(_SETTLE_SECONDS)

    random = Random(seed)
    shuffled = random.sample(CHECKED, len(CHECKED))
    disagreements = []
    for invocation in sorted(shuffled, key=lambda each: each.command.endswith(" remove")):  # they would end the state
        site = invocation.site
        if site != VAULT and invocation.command != "site set":  # its addresses are those of berlin
            site = random.choice(list(world.sites))
        line = invocation.line.format(token=token, point="latest").replace(" --force", "") + " --force --json"
        planned, done = [json.loads((await world.pairvol(each, site)).output) for each in (f"{line} --dry-run", line)]
        if planned.get("code") != done.get("code"):
            disagreements.append(f"{site}: {line}: the dry run gave {planned}, but the command {done}")
        await asyncio.sleep(1.0)
    assert not disagreements, "\n".join(disagreements)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("state", [healthy, partitioned, split, stores_missing])
def test_dry_run_agrees_with_each_command(simulate: Callable[[Scenario], None], state: Scenario) -> None:
    simulate(partial(_walk, state, len(state.__name__)))
