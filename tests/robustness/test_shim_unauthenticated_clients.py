"""Unauthenticated clients and guest accounts can neither lock a host out of the shim nor flood its log.

Every local user can reach the shim's port.
"""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession, discover
from initiator_shim.portal import CONNECTION_LIMITS
from storage_model.options.secret import Secret
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS
from storage_model.standards.iscsi_pdu import LoginResponsePdu, TextRequestPdu, TextResponsePdu
from storage_model.standards.iscsi_text import format_text
from target.testing.harness.waiting import wait_until
from tests.robustness.chap_array import chap_array, secret_file
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.chap_login import SECRET, USER
from tests.support.raw_initiator import RUDE, RawInitiator
from tests.support.shims import ShimUnderTest, plain_array, shim

SESSIONS_MAX = CONNECTION_LIMITS.sessions
LOGINS_MAX, LOGINS_PER_ADDRESS_MAX = CONNECTION_LIMITS.logins
_, DISCOVERY_SESSIONS_PER_ADDRESS_MAX = CONNECTION_LIMITS.discovery_sessions
GUEST = "iqn.2026-11.org.example:guest"
GUEST_SECRET = b"a guest has its own"


async def connect(running: ShimUnderTest, stack: AsyncExitStack) -> asyncio.StreamReader:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
    stack.callback(writer.close)  # holds the writer, which closes its connection when it is collected
    return reader


async def test_silent_connections_are_evicted_and_sessions_survive(tmp_path: Path) -> None:
    async with plain_array(tmp_path) as array, shim(tmp_path, array) as running, AsyncExitStack() as stack:
        first = await running.host()
        silent = [await connect(running, stack) for _ in range(2 * LOGINS_MAX)]
        await wait_until(lambda: sum(reader.at_eof() for reader in silent) == 2 * LOGINS_MAX - LOGINS_PER_ADDRESS_MAX)
        assert all(reader.at_eof() for reader in silent[:LOGINS_MAX]), "the oldest are evicted"
        await (await running.host("second", 2)).logout()
        assert (await first.execute(0, TEST_UNIT_READY)).status == 0
        first.close()


@pytest.mark.slow
async def test_discovery_sessions_are_evicted_and_do_not_block_hosts(tmp_path: Path) -> None:
    async with plain_array(tmp_path) as array, shim(tmp_path, array) as running, AsyncExitStack() as stack:
        clients = []
        for _ in range(SESSIONS_MAX + 1):
            client = await stack.enter_async_context(RawInitiator.connection(("127.0.0.1", running.port)))
            client.send(client.login_request({"InitiatorName": RUDE, "SessionType": "Discovery"}))
            assert (await client.expect(LoginResponsePdu)).status == 0
            clients.append(client)
        await (await running.host()).logout()
        for client in clients[:-DISCOVERY_SESSIONS_PER_ADDRESS_MAX]:
            assert await client.hung_up() == []
        for client in clients[-DISCOVERY_SESSIONS_PER_ADDRESS_MAX:]:
            client.send(TextRequestPdu(itt=2, cmd_sn=1, data=format_text({"SendTargets": "All"})))
            await client.expect(TextResponsePdu)
        assert await discover("127.0.0.1", running.port)


class Guest:
    """A client that opens as many sessions as it can. ``{}`` in ``names`` is replaced by the session number."""

    def __init__(self, running: ShimUnderTest, names: str, chap: ChapCredentials | None = None) -> None:
        self._running = running
        self._names = names
        self._chap = chap
        self.sessions = 0

    async def take_all(self, stack: AsyncExitStack) -> None:
        where = "127.0.0.1", self._running.port, self._running.iqn
        while self.sessions < SESSIONS_MAX:
            name = self._names.format(self.sessions)
            isid = b"\x80" + self.sessions.to_bytes(5)
            stack.callback((await IscsiSession.connect(*where, name, isid, chap=self._chap)).close)
            self.sessions += 1


async def test_a_guest_does_not_take_all_sessions(tmp_path: Path) -> None:
    async with plain_array(tmp_path) as array, shim(tmp_path, array) as running, AsyncExitStack() as stack:
        guest = Guest(running, GUEST)
        with pytest.raises(LoginRefused, match="0302h"):
            await guest.take_all(stack)
        assert guest.sessions == SESSIONS_MAX // 4
        await (await running.host()).logout()
        assert "login refused with status 0302h: the limit of 64 sessions per initiator is reached" in running.log


@pytest.mark.slow
async def test_a_guest_that_invents_names_does_not_take_all_sessions(tmp_path: Path) -> None:
    secret_file(tmp_path / "guest.secret", GUEST_SECRET)
    rules = (
        f"initiator={GUEST}*,chap-user=guest,chap-secret-file=guest.secret",
        f"chap-user={USER},chap-secret-file=host.secret",
    )
    host = ChapCredentials(USER, Secret(SECRET))
    arguments = "--chap-user", USER, "--chap-secret-file", str(tmp_path / "host.secret")
    async with (
        chap_array(tmp_path, *rules) as array,
        shim(tmp_path, array.process.address[1], *arguments) as running,
        AsyncExitStack() as stack,
    ):
        guest = Guest(running, GUEST + "-{}", ChapCredentials("guest", Secret(GUEST_SECRET)))
        with pytest.raises(LoginRefused, match="0302h"):
            await guest.take_all(stack)
        assert guest.sessions == SESSIONS_MAX // 2
        name = "iqn.2026-11.org.example:host"
        session = await IscsiSession.connect("127.0.0.1", running.port, running.iqn, name, chap=host)
        await session.logout()
        assert (
            "127.0.0.1 with the CHAP user guest has 128 sessions, and 128 are reserved for other clients" in running.log
        )


async def test_repeated_port_probes_do_not_flood_the_log(tmp_path: Path) -> None:
    burst, _ = PRE_LOGIN_LOG_BURSTS
    async with plain_array(tmp_path) as array, shim(tmp_path, array) as running:
        for _ in range(3 * burst):
            _, writer = await asyncio.open_connection("127.0.0.1", running.port)
            writer.close()
            await writer.wait_closed()
        await (await running.host()).logout()
        await wait_until(lambda: "logged out" in running.log, what="lines about a host")
        assert running.log.count("a host at 127.0.0.1") <= burst + 10
