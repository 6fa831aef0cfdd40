"""The replica at a replaced site shows no LUN until it has the WWID of its pair."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from unittest.mock import Mock, patch

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.named_commands import build_command
from storage_model.options.token import JoinToken
from storage_model.pair.timeouts import FIRST_CONTACT_SECONDS
from storage_model.standards.scsi_task import ScsiStatus
from target.management.setup import commands, exchange
from target.management.setup.commands import SiteOptions
from target.replication.control.group import PairGroup
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.steps import GOOD_DATA, SETTLE_SECONDS, Scenario, fill, has_data, log_in
from tests.campaigns.simulation.management.world import ADDRESSES, World

pytestmark = pytest.mark.sample("none")


async def observe(world: World, site: str, lun: int, seen: set[tuple[bool, bytes | None]], seconds: float) -> None:
    """For ``seconds``, note whether REPORT LUNS lists ``lun``, and its page 80h. None stands for an error."""

    async def run() -> None:
        session = await log_in(world, site, None)

        async def send(name: str, **fields: int) -> bytes | None:
            command = build_command(name, read=256, **fields)
            outcome = await execute_with_ua_retry(session, lun, command.cdb, b"", 256, 5.0)
            return bytes(outcome.data_in) if outcome.status == ScsiStatus.GOOD else None

        deadline = world.loop.time() + seconds
        while world.loop.time() < deadline:
            luns = await send("REPORT LUNS") or b""
            seen.add((lun in luns[9::8], await send("INQUIRY", page_code=0x80)))
            await asyncio.sleep(0.05)
        await session.logout()

    await Process("host", world.network.machine("host"), world.loop).start(run())


async def replace_paris(world: World) -> None:
    """Destroy paris, and join a new site with its name and address. The new array is not started."""
    paris = world.sites["paris"]
    setup = paris.array.config.setup
    options = SiteOptions("paris", ADDRESSES["paris"], link_port=setup.link_address[1])
    await paris.stop()
    paris.disk.replace_contents({})
    await asyncio.sleep(SETTLE_SECONDS)

    def send_request(_: JoinToken, request: dict[str, object]) -> Awaitable[dict[str, object]]:
        return world.sites["berlin"].process.start(world.sites["berlin"].joins._handle(request, Mock()))

    token = JoinToken.decode(re.search(r"\bpv1\S+", await world.must("site replace paris --force"))[0])
    joining = commands.join(paris.disk.root, options, token, {})
    with patch.object(exchange, "send_request", send_request):
        assert (await Process("paris", paris.machine, world.loop).start(joining))["status"] == "joined"


async def replaced_site_shows_only_the_wwid_of_the_pair(name: str, world: World) -> None:
    await world.must("pair swap db")
    await fill(world, name, GOOD_DATA)
    lun = world.sites["berlin"].array.volumes[name].config.lun
    original: set[tuple[bool, bytes | None]] = set()
    await observe(world, "berlin", lun, original, 0.1)
    await replace_paris(world)

    # First the link is down beyond the hold of a starting array, and then only the handshake of the pair is slow.
    seen: set[tuple[bool, bytes | None]] = set()
    world.set_connected("berlin", "paris", is_connected=False)
    world.sites["paris"].start()
    await asyncio.sleep(1.0)
    await observe(world, "paris", lun, seen, 2 * FIRST_CONTACT_SECONDS)

    handle_status = PairGroup.handle_status

    async def handle_slowly(*arguments: object) -> None:
        await asyncio.sleep(0.3)
        await handle_status(*arguments)

    assert seen == {(False, None)}
    with patch.object(PairGroup, "handle_status", handle_slowly):
        world.set_connected("berlin", "paris", is_connected=True)
        await observe(world, "paris", lun, seen, SETTLE_SECONDS)
    assert {page for _, page in seen} == {None, *(page for _, page in original)} and original <= seen

    await world.must(f"pair wait {name} in-sync")
    assert await has_data(world, name, GOOD_DATA, "paris")


@pytest.mark.parametrize("name", ["db", "log"])
def test_replaced_site_shows_only_the_wwid_of_the_pair(simulate: Callable[[Scenario], None], name: str) -> None:
    simulate(partial(replaced_site_shows_only_the_wwid_of_the_pair, name))


async def site_that_restarts_alone_shows_its_luns(world: World) -> None:
    lun = world.sites["paris"].array.volumes["db"].config.lun
    seen: set[tuple[bool, bytes | None]] = set()
    await observe(world, "paris", lun, seen, 0.1)

    await world.sites["paris"].stop()
    world.set_connected("berlin", "paris", is_connected=False)
    world.sites["paris"].start()
    await asyncio.sleep(1.0)
    await observe(world, "paris", lun, seen, 2 * FIRST_CONTACT_SECONDS)
    assert [is_listed and page is not None for is_listed, page in seen] == [True]


def test_site_that_restarts_alone_shows_its_luns(simulate: Callable[[Scenario], None]) -> None:
    simulate(site_that_restarts_alone_shows_its_luns)
