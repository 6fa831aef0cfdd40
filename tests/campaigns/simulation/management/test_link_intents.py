"""The intents of the link's commands if a test connection fails. The sweep covers crashes and link cuts."""

import asyncio
import json
from collections.abc import Callable

import pytest

from target.configuration.site_record import Setup
from target.state.site_files import SiteFiles
from tests.campaigns.simulation.management.catalog_scenarios import Scenario
from tests.campaigns.simulation.management.cell import SETTLE_SECONDS
from tests.campaigns.simulation.management.world import MACHINES, VAULT, World

pytestmark = pytest.mark.sample("none")


def _load_setups(world: World) -> list[Setup]:
    setups = [SiteFiles(site.disk.root).load_record().setup for site in world.sites.values()]
    return [setup for setup in setups if setup is not None]


async def _count_rekey_findings(world: World) -> list[int]:
    replies = [await world.pairvol("health --json", site) for site in ("berlin", "paris")]
    reports = [json.loads(reply.output)["findings"] for reply in replies]
    return [sum("rekey link has not finished" in each["text"] for each in findings) for findings in reports]


async def move_to_an_unreachable_address_is_undone(world: World) -> None:
    before = _load_setups(world)
    world.set_connected("berlin", VAULT, is_connected=False)

    reply = await world.pairvol(f"site set paris --link-address {MACHINES[VAULT]}")
    assert "the address was not changed" in reply.error, reply
    assert _load_setups(world) == before
    await world.must("site reconnect")


async def rekey_completes_once_a_test_connection_works(world: World) -> None:
    address = _load_setups(world)[1].link_address
    listener = world.network.listeners.pop(address)
    reply = await world.pairvol("site rekey link")
    assert "the old credentials are still accepted" in reply.error, reply
    assert await _count_rekey_findings(world) == [0, 0]  # so far, it looks like a command that is still running

    unfinished = _load_setups(world)
    await asyncio.sleep(SETTLE_SECONDS)
    assert _load_setups(world) == unfinished
    assert await _count_rekey_findings(world) == [1, 1]

    world.network.listeners[address] = listener
    await asyncio.sleep(SETTLE_SECONDS)
    berlin, paris = _load_setups(world)
    assert berlin.peer and berlin.peer.certificates == (paris.key_pair.certificate,)
    assert paris.peer and paris.peer.certificates == (berlin.key_pair.certificate,)
    assert await _count_rekey_findings(world) == [0, 0]


@pytest.mark.parametrize(
    "scenario", [move_to_an_unreachable_address_is_undone, rekey_completes_once_a_test_connection_works]
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
