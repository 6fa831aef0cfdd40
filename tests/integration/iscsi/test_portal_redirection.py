"""Moving a portal group to another array: hosts get a logout request, and their next login is redirected."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.standards.iscsi_pdu import AsyncEvent, AsyncMessagePdu
from target.testing.harness.waiting import wait_until
from tests.support.array_process import STOP_SECONDS, ArrayProcess, running_array
from tests.support.cdbs import read_cdb
from tests.support.client_tools import run_tool
from tests.support.raw_initiator import RawInitiator
from tests.support.shims import shim

pytestmark = pytest.mark.sample("none")

type RequireTool = Callable[[str], str]
IQN = "iqn.2026-11.org.example:both"
CONFIG = f'[array]\niqn = "{IQN}"\nportals = ["127.0.0.1:0"]\n[[volumes]]\nname = "v"\nsize = "4MiB"\n'
END_SECONDS = 10.0


async def end_of(session: IscsiSession) -> str:
    """Wait for the session to end and return the reason."""
    async with asyncio.timeout(END_SECONDS):
        return str(await session.ended)


@dataclass
class Site:
    """Two arrays with the same IQN. ``move`` redirects the hosts of ``here`` to ``there``."""

    here: ArrayProcess
    there: ArrayProcess
    config: Path

    @property
    def elsewhere(self) -> str:
        return self.there.urls[0].split("/")[2]

    async def move(self) -> None:
        self.config.write_text(CONFIG + f'[[portal_groups]]\ntag = 1\nredirect = "{self.elsewhere}"\n')
        os.kill(self.here.process.pid, signal.SIGHUP)
        await wait_until(lambda: "configuration reloaded" in self.here.log, what="the reload")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    config = tmp_path / "here.toml"
    config.write_text(CONFIG)
    arguments = ("--portal", "127.0.0.1:0", "--volume", "4MiB", "--iqn", IQN)
    async with (
        running_array(tmp_path, "--config", str(config), name="here") as here,
        running_array(tmp_path, *arguments, name="there") as there,
    ):
        yield Site(here, there, config)


async def test_initiator_logs_out_on_request_and_follows_the_redirect(site: Site) -> None:
    session = await site.here.connect()
    await site.move()
    assert "logged out at the target's request" in await end_of(session)
    again = await site.here.connect()
    host, _, port = site.elsewhere.rpartition(":")
    assert "logged in as" in site.there.log
    await wait_until(lambda: f"login redirected to {host}:{port}" in site.here.log)
    await again.logout()
    assert "WARNING" not in site.here.log


async def test_iscsi_ls_and_iscsi_inq_follow_the_redirect(site: Site, require_tool: RequireTool) -> None:
    await site.move()
    host, port = site.here.address
    output = await run_tool(require_tool("iscsi-ls"), f"iscsi://{host}:{port}")
    assert f"Target:{site.here.iqn} Portal:{site.elsewhere},1" in output and f"{port},1" not in output
    assert "Vendor:PAIRVOL" in await run_tool(require_tool("iscsi-inq"), site.here.urls[0])
    assert "libiscsi:iscsi-inq,i," in site.there.log


async def test_qemu_follows_the_redirect_during_io(site: Site, require_tool: RequireTool) -> None:
    """libiscsi honours the request, is redirected at its new login, and QEMU sees no error."""
    commands = ("write -P 1 0 64k", "sleep 1500", "write -P 2 0 64k", "read -P 2 0 64k")
    arguments = [argument for command in commands for argument in ("-c", command)]
    qemu = asyncio.create_task(run_tool(require_tool("qemu-io"), "-f", "raw", *arguments, site.here.urls[0]))
    try:
        await wait_until(lambda: "logged in as" in site.here.log, what="QEMU's login")
        await site.move()
        output = await qemu
    finally:
        qemu.cancel()
        with suppress(asyncio.CancelledError):
            await qemu
    assert "Pattern verification failed" not in output and "error" not in output.lower(), output
    session = await site.there.connect()
    assert (await session.execute(0, read_cdb(0), data_in_length=512)).data_in == b"\x02" * 512
    await session.logout()
    assert "did not log out in time" not in site.here.log


async def test_sigterm_requests_a_logout_from_hosts(site: Site) -> None:
    session = await site.there.connect()
    assert await site.there.end_by(signal.SIGTERM) < STOP_SECONDS
    assert "logged out at the target's request" in await end_of(session)


async def test_sigint_drops_sessions_without_waiting(site: Site) -> None:
    session = await site.there.connect()
    assert await site.there.end_by(signal.SIGINT) < STOP_SECONDS
    assert "the target is dropping the connection" in await end_of(session)


async def test_host_that_ignores_the_logout_request_delays_shutdown_by_one_second(site: Site) -> None:
    async with RawInitiator.connection(site.there.address) as unresponsive:
        await unresponsive.log_in(site.there.iqn)
        assert 0.9 < await site.there.end_by(signal.SIGTERM) < STOP_SECONDS
        request, *_ = [pdu for pdu in await unresponsive.hung_up() if isinstance(pdu, AsyncMessagePdu)]
        assert (request.async_event, request.parameter3) == (AsyncEvent.LOGOUT_REQUESTED, 1)


async def test_removing_the_redirect_restores_local_logins(site: Site) -> None:
    await site.move()
    site.config.write_text(CONFIG)
    os.kill(site.here.process.pid, signal.SIGHUP)
    await wait_until(lambda: site.here.log.count("configuration reloaded") == 2, what="the second reload")
    session: IscsiSession = await site.here.connect()
    assert "logged in as" in site.here.log and "logged in as" not in site.there.log
    await session.logout()


async def test_shim_relays_and_logs_a_redirect(site: Site, tmp_path: Path) -> None:
    async with shim(tmp_path, site.here.address[1]) as running:
        await site.move()
        host = await running.host()
        assert "logged in as" in site.there.log
        redirected = "login redirected to another address"  # either side may disconnect first
        await wait_until(lambda: redirected in running.log, what="the reason in the shim's log")
        assert "login rejected" not in running.log
        await host.logout()
