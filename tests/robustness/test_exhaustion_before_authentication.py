"""Connections that never log in (seen in StarWind and Microsoft targets) are limited in number, memory and time.

They must not block a valid login or disturb an existing session. Discovery sessions, and guests with their own CHAP
account, must not use up the hosts' sessions either.
"""

import asyncio
import gc
import os
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import (
    LoginResponsePdu,
    LoginStatus,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.chap import ChapAccount
from target.iscsi.events import Limits
from target.iscsi.portal import IscsiPortal
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.testing.harness.waiting import wait_until
from target.volumes.memory_volume import MemoryVolume
from tests.robustness.chap_array import CHAP, chap_array
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.chap_login import SECRET, USER, control
from tests.support.iscsi_driver import IQN, TARGET
from tests.support.raw_initiator import RUDE, RawInitiator

pytestmark = pytest.mark.sample("none")

CAP = 4
LIMITS = Limits(login_connections=6, login_connections_per_address=CAP, login_timeout=30)
GUEST_RULE = AccessRule("iqn.2026-11.org.example:guest*", chap=ChapAccount("guest", Secret(b"a guest has its own")))
GUEST = ChapCredentials("guest", Secret(b"a guest has its own"))
HOST = ChapCredentials(USER, Secret(SECRET))
NAMES = {"InitiatorName": RUDE, "TargetName": IQN, "SessionType": "Normal"}


def portal_with(limits: Limits, access: AccessControl | None = None) -> IscsiPortal:
    unit = LogicalUnit(0, MemoryVolume(1 << 20, 512), UnitIdentity("30095-0"))
    return IscsiPortal(TARGET, DeviceServer({0: unit}), limits, access)


@pytest.fixture
async def portal() -> AsyncIterator[IscsiPortal]:
    portal = portal_with(LIMITS)
    await portal.start("127.0.0.1:0")
    yield portal
    async with asyncio.timeout(5):
        await portal.stop()


def address(portal: IscsiPortal, host: str = "127.0.0.1") -> tuple[str, int]:
    return host, int(portal.addresses[0].rpartition(":")[2])


class ConnectionSet(AsyncExitStack):
    """A set of connections to the portal, each from a chosen source address, that are closed together."""

    def __init__(self, portal: IscsiPortal) -> None:
        super().__init__()
        self._portal = portal
        self.members: list[RawInitiator] = []

    async def join(self, source: str = "127.0.0.1") -> RawInitiator:
        """Open one more connection and wait until the portal has accepted it."""
        reader, writer = await asyncio.open_connection(*address(self._portal), local_addr=(source, 0))
        member = RawInitiator(reader, writer)
        self.push_async_callback(member.close)
        self.members.append(member)
        await wait_until(lambda: any(s.peer == member.name for s in self._portal._connections), within=5, what="accept")
        return member


async def assert_serving(initiator: RawInitiator) -> None:
    for _ in range(2):  # the first command may get the power-on unit attention
        initiator.command(ScsiCommandPdu(cdb=bytes(16)))
        response = await initiator.expect(ScsiResponsePdu)
    assert response.status == 0


# Connection limits


@pytest.mark.sample("all")
async def test_oldest_silent_connection_is_evicted_at_the_per_address_limit(portal: IscsiPortal) -> None:
    async with ConnectionSet(portal) as clients:
        for _ in range(CAP + 2):
            await clients.join()
        for member in clients.members[:2]:
            assert await member.hung_up() == []
        assert len(portal._connection_limits.pending_logins) == CAP


async def test_connections_from_one_address_do_not_evict_another_address(portal: IscsiPortal) -> None:
    async with ConnectionSet(portal) as clients:
        other = await clients.join("127.0.0.2")
        for _ in range(2 * CAP):
            await clients.join()
        await other.log_in(IQN)
        await assert_serving(other)


async def test_address_with_most_connections_is_evicted_at_the_total_limit(portal: IscsiPortal) -> None:
    async with ConnectionSet(portal) as clients:
        first = [await clients.join() for _ in range(CAP)]
        others = [await clients.join(f"127.0.0.{host}") for host in (2, 3, 4)]
        assert await first[0].hung_up() == []
        assert len(portal._connection_limits.pending_logins) == LIMITS.login_connections
        for index, member in enumerate((*others, *first[1:])):
            member.send(member.login_request(NAMES, isid=bytes((0, 0, 0, 0, 0, index))))
            assert (await member.expect(LoginResponsePdu)).status == 0


async def test_session_is_not_evicted_by_silent_connections(portal: IscsiPortal) -> None:
    """Sessions are counted separately from pending logins."""
    async with ConnectionSet(portal) as clients:
        session = await clients.join()
        await session.log_in(IQN)
        for _ in range(5 * CAP):
            await clients.join()
            await assert_serving(session)


async def test_new_login_succeeds_despite_many_silent_connections(portal: IscsiPortal) -> None:
    async with ConnectionSet(portal) as clients:
        for number in range(3):
            for _ in range(2 * CAP):
                await clients.join()
            newcomer = await clients.join()
            newcomer.send(newcomer.login_request(NAMES, isid=bytes((0, 0, 0, 0, 1, number))))
            assert (await newcomer.expect(LoginResponsePdu)).status == 0


async def test_silent_connections_are_evicted_before_a_login_in_progress(portal: IscsiPortal) -> None:
    async with ConnectionSet(portal) as clients:
        honest = await clients.join()
        honest.send(honest.login_request(NAMES, transit=False, nsg=0))
        assert (await honest.expect(LoginResponsePdu)).status == 0
        for _ in range(3 * CAP):
            await clients.join()
        honest.send(honest.login_request({}))
        assert (await honest.expect(LoginResponsePdu)).transit


async def test_login_and_disconnect_free_their_pending_login_slots(portal: IscsiPortal) -> None:
    for _ in range(3):
        async with ConnectionSet(portal) as clients:
            members = [await clients.join() for _ in range(CAP)]
            assert len(portal._connection_limits.pending_logins) == CAP
            await members[0].log_in(IQN)
            assert len(portal._connection_limits.pending_logins) == CAP - 1
        await wait_until(lambda: not portal._connections, within=5, what="all connections to close")
        assert len(portal._connection_limits.pending_logins) == 0 and not portal.logged_in


async def test_discovery_sessions_are_evicted_and_do_not_block_hosts() -> None:
    """Discovery sessions need no secret and may stay open indefinitely."""
    limits = Limits(connections=2, discovery_sessions=6, discovery_sessions_per_address=CAP)
    portal = portal_with(limits, AccessControl([GUEST_RULE, *control().rules], os.urandom))
    await portal.start("127.0.0.1:0")
    async with ConnectionSet(portal) as clients:
        for _ in range(3 * CAP):
            client = await clients.join()
            client.send(client.login_request({"InitiatorName": RUDE, "SessionType": "Discovery"}))
            assert (await client.expect(LoginResponsePdu)).status == 0
        for client in clients.members[:-CAP]:
            assert await client.hung_up() == []
        for client in clients.members[-CAP:]:
            client.send(TextRequestPdu(itt=2, cmd_sn=1, data=format_text({"SendTargets": "All"})))
            await client.expect(TextResponsePdu)
        await (await log_in(portal, HOST)).logout()
    await portal.stop()


@pytest.mark.parametrize("names", ["guest", "guest-{}"], ids=["one name", "invented names"])
async def test_a_guest_does_not_take_all_sessions(names: str, caplog: pytest.LogCaptureFixture) -> None:
    """Another CHAP account must still be able to log in from the same address."""
    portal = portal_with(Limits(connections=256), AccessControl([GUEST_RULE, *control().rules], os.urandom))
    await portal.start("127.0.0.1:0")
    most = 64 if names == "guest" else 128
    sessions = [await log_in(portal, GUEST, names.format(number), number) for number in range(most)]
    with pytest.raises(LoginRefused) as refused:
        await log_in(portal, GUEST, names.format("more"), 999)
    assert refused.value.status == LoginStatus.OUT_OF_RESOURCES
    reason = "has {} sessions, and" if "{" in names else "the limit of {} sessions per initiator is reached"
    assert reason.format(len(sessions)) in caplog.text
    await (await log_in(portal, HOST)).logout()
    await sessions.pop().logout()
    sessions.append(await log_in(portal, GUEST, names.format("again"), 1000))
    for session in sessions:
        session.close()
    await portal.stop()


async def log_in(portal: IscsiPortal, chap: ChapCredentials, name: str = "host", number: int = 0) -> IscsiSession:
    name = f"iqn.2026-11.org.example:{name}"
    isid = b"\x80" + number.to_bytes(5)
    return await IscsiSession.connect(*address(portal), IQN, name, isid, chap=chap)


# Time and memory


async def test_silent_and_slow_connections_end_with_the_login_timeout() -> None:
    """The timeout covers the whole login, so sending single bytes does not extend it."""
    portal = portal_with(Limits(login_timeout=0.5))
    await portal.start("127.0.0.1:0")
    async with ConnectionSet(portal) as clients:
        silent = await clients.join()
        slow = await clients.join()
        request = iter(slow.login_request(NAMES).encode_bhs() + bytes(1 << 16))

        def over_after_another_byte() -> bool:
            slow.send_bytes(bytes((next(request),)))
            return not portal._connections

        await wait_until(over_after_another_byte, within=5, what="the end of both")
        assert await silent.hung_up() == await slow.hung_up() == []
    await portal.stop()


async def test_unfinished_login_uses_less_than_48_kib() -> None:
    count = 100
    portal = portal_with(Limits(login_connections_per_address=count + 1), control())
    await portal.start("127.0.0.1:0")
    async with ConnectionSet(portal) as clients:
        await clients.join()
        gc.collect()
        tracemalloc.start()
        try:
            before = _target_bytes()
            for _ in range(count):
                member = await clients.join()
                # A header with the maximum data segment length, and all the data except the last byte.
                member.send_bytes(member.login_request({}, data=bytes(8192)).encode_bhs() + bytes(8191))
            await wait_until(lambda: _waiting_segments(portal) == count, within=10, what="all that was sent")
            after = _target_bytes()
        finally:
            tracemalloc.stop()
    await portal.stop()
    assert (after - before) / count < 48 << 10


def _target_bytes() -> int:
    """Return the traced bytes that were not allocated in this file. They include asyncio's share."""
    gc.collect()
    here = tracemalloc.Filter(False, __file__)
    return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces([here]).traces)


def _waiting_segments(portal: IscsiPortal) -> int:
    streams = [serving._connection._stream for serving in portal._connections if serving._connection is not None]
    return sum(stream._segment is not None and stream._filled == 8191 for stream in streams)


async def test_unread_login_responses_are_bounded(portal: IscsiPortal) -> None:
    """The limit on requests per login also limits the responses."""
    async with ConnectionSet(portal) as clients:
        member = await clients.join()
        member.pause()
        keys = {f"{'K' * 60}{index:02}": "" for index in range(60)}
        requests = [member.login_request(NAMES | keys, transit=False, nsg=0)]
        requests += [member.login_request({}, transit=False, nsg=0)] * 200
        member.send(*requests)
        (serving,) = portal._connections
        await wait_until(
            lambda: not portal._connections or serving._transport.is_closing(), within=5, what="the connection to close"
        )
        assert serving._transport.get_write_buffer_size() < 64 << 10


# Array process


@pytest.mark.slow
async def test_array_process_keeps_serving_during_a_connection_flood(tmp_path: Path) -> None:
    """Two floods, each of three times the per-address limit, affect neither a session nor a new login."""
    limits = Limits()
    async with chap_array(tmp_path, CHAP) as array, AsyncExitStack() as stack:
        session = await array.log_in("iqn.2026-11.org.example:early")
        await session.execute(0, TEST_UNIT_READY)
        status = Path(f"/proc/{array.process.process.pid}/status")
        resident = _resident(status)
        for _ in range(2):
            for _ in range(3 * limits.login_connections_per_address):
                await stack.enter_async_context(RawInitiator.connection(array.process.address))
            assert (await session.execute(0, TEST_UNIT_READY)).status == 0
            await array.log_in_and_out()
        assert "evicted because too many connections have not logged in" in array.process.log
        assert _resident(status) - resident < 16 << 20
        await session.logout()


def _resident(status: Path) -> int:
    (line,) = [line for line in status.read_text().splitlines() if line.startswith("VmRSS:")]
    return int(line.split()[1]) << 10
