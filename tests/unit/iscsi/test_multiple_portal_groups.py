"""A target with several portal groups on loopback sockets: sessions, redirection and shutdown."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_pdu import (
    AsyncEvent,
    LoginStatus,
    LogoutRequestPdu,
    LogoutResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text, parse_pairs, parse_text
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from target.iscsi.events import Limits
from target.iscsi.portal import IscsiPortal
from target.scsi.unit.activity import ArrayActivity
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.iscsi_driver import INITIATOR, IQN, ISID, TARGET, good
from tests.support.portal_client import CID, PortalClient

pytestmark = pytest.mark.sample("one case")

ELSEWHERE = "192.0.2.7:3260"


class Nexuses:
    """Fake SCSI layer that records established I_T nexuses and received tasks."""

    def __init__(self) -> None:
        self.activity = ArrayActivity()
        self.here: set[ITNexus] = set()
        self.tasks: list[ScsiTask] = []

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> None:
        """Disable the fast path."""

    def register_stalled(self, tasks: Sequence[ScsiTask]) -> Callable[[], None]:
        raise AssertionError("there is no disk that could hang")

    async def begin(self, task: ScsiTask) -> TaskOutcome:
        self.tasks.append(task)
        return good(task)

    async def manage_tasks(
        self, nexus: ITNexus, function: TaskFunction, lun: int, referenced_tag: int
    ) -> TaskFunctionResponse:
        return TaskFunctionResponse.COMPLETE

    def nexus_established(self, nexus: ITNexus, mask: LunMask | None = None) -> None:
        assert nexus not in self.here
        self.here.add(nexus)

    def set_lun_mask(self, nexus: ITNexus, mask: LunMask | None) -> None:
        raise AssertionError("no access rules here")

    async def nexus_lost(self, nexus: ITNexus, *, logged_out: bool = False) -> None:
        self.here.remove(nexus)


type Connect = Callable[[int], Awaitable[PortalClient]]


@pytest.fixture
def scsi() -> Nexuses:
    return Nexuses()


@pytest.fixture
async def portal(scsi: Nexuses) -> AsyncIterator[IscsiPortal]:
    portal = IscsiPortal(TARGET, scsi, Limits(logout_timeout=1))
    for tag in (1, 2):
        await portal.start("127.0.0.1:0", tag)
    yield portal
    async with asyncio.timeout(5):
        await portal.stop()


@pytest.fixture
async def connect(portal: IscsiPortal) -> AsyncIterator[Connect]:
    clients: list[PortalClient] = []

    async def connect(tag: int) -> PortalClient:
        clients.append(await PortalClient.connect(portal.groups[tag].addresses[0]))
        return clients[-1]

    yield connect
    for client in clients:
        client.writer.close()


def nexus(tag: int) -> ITNexus:
    return ITNexus(INITIATOR, ISID, tag)


async def test_one_initiator_port_has_a_session_in_each_group(connect: Connect, scsi: Nexuses) -> None:
    """RFC 7143 §4.4.3: the sessions are different I_T nexuses, so neither reinstates the other."""
    one = await connect(1)
    two = await connect(2)
    assert parse_text((await one.login()).data)["TargetPortalGroupTag"] == "1"
    assert parse_text((await two.login()).data)["TargetPortalGroupTag"] == "2"
    assert scsi.here == {nexus(1), nexus(2)}
    await one.read()
    await two.read()
    assert [task.nexus for task in scsi.tasks] == [nexus(1), nexus(2)]


async def test_a_second_login_to_the_same_group_reinstates(connect: Connect, scsi: Nexuses) -> None:
    one = await (await connect(1)).logged_in()
    two = await (await connect(2)).logged_in()
    again = await (await connect(2)).logged_in()
    assert await two.closed()
    await again.read()
    await one.read()
    assert scsi.here == {nexus(1), nexus(2)}


async def test_tsih_is_valid_only_in_its_portal_group(connect: Connect) -> None:
    tsih = (await (await connect(1)).login()).tsih
    assert (await (await connect(2)).login(tsih=tsih)).status == LoginStatus.SESSION_DOES_NOT_EXIST
    assert (await (await connect(1)).login(tsih=tsih)).status == LoginStatus.TOO_MANY_CONNECTIONS


@pytest.mark.parametrize("tag", [1, 2])
async def test_discovery_lists_the_contacted_group_first(connect: Connect, portal: IscsiPortal, tag: int) -> None:
    client = await (await connect(tag)).logged_in(
        data=format_text({"InitiatorName": INITIATOR, "SessionType": "Discovery"})
    )
    client.send(TextRequestPdu(itt=2, cmd_sn=1, data=format_text({"SendTargets": "All"})))
    response = await client.receive()
    assert isinstance(response, TextResponsePdu)
    other = 3 - tag
    assert parse_pairs(response.data) == [
        ("TargetName", IQN),
        ("TargetAddress", f"{portal.groups[tag].addresses[0]},{tag}"),
        ("TargetAddress", f"{portal.groups[other].addresses[0]},{other}"),
    ]


async def test_redirection_requests_logout_only_in_its_group(
    connect: Connect, portal: IscsiPortal, scsi: Nexuses, caplog: pytest.LogCaptureFixture
) -> None:
    one = await (await connect(1)).logged_in()
    two = await (await connect(2)).logged_in()
    caplog.set_level(logging.INFO, "pairvol.iscsi")
    portal.redirect(2, ELSEWHERE)
    message = await two.message()
    assert (message.async_event, message.parameter3) == (AsyncEvent.LOGOUT_REQUESTED, 1)
    two.send(LogoutRequestPdu(itt=3, cmd_sn=1, cid=CID))
    assert isinstance(await two.receive(), LogoutResponsePdu)
    assert scsi.here == {nexus(1)}
    await one.read()  # group 1 received no async message
    response = await (await connect(2)).login()
    assert response.status == LoginStatus.TARGET_MOVED_TEMPORARILY
    assert parse_text(response.data) == {"TargetAddress": ELSEWHERE}
    assert f"portal group 2: logins are redirected to {ELSEWHERE}" in caplog.text
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_session_that_ignores_logout_request_is_dropped(connect: Connect, portal: IscsiPortal) -> None:
    two = await (await connect(2)).logged_in()
    portal.redirect(2, ELSEWHERE)
    assert (await two.message()).async_event == AsyncEvent.LOGOUT_REQUESTED
    message = await two.message()
    assert (message.async_event, message.parameter1) == (AsyncEvent.CONNECTION_DROPPED, CID)
    assert await two.closed()


async def test_repeated_redirection_has_no_effect(
    connect: Connect, portal: IscsiPortal, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "pairvol.iscsi")
    portal.redirect(2, ELSEWHERE)
    portal.redirect(2, ELSEWHERE)
    assert caplog.text.count("logins are redirected to") == 1
    portal.redirect(2, "")
    two = await (await connect(2)).logged_in()
    portal.redirect(2, "")
    await two.read()


async def test_redirection_ends_a_login_in_progress(connect: Connect, portal: IscsiPortal) -> None:
    two = await connect(2)
    await two.login(transit=False, nsg=0)
    portal.redirect(2, ELSEWHERE)
    assert await two.closed()


async def test_a_graceful_stop_waits_for_logouts(connect: Connect, portal: IscsiPortal, scsi: Nexuses) -> None:
    client = await (await connect(1)).logged_in()
    stop = asyncio.create_task(portal.stop(gracefully=True))
    message = await client.message()
    assert (message.async_event, message.parameter3) == (AsyncEvent.LOGOUT_REQUESTED, 1)
    await client.read()  # commands are served until the logout
    assert not stop.done()
    client.send(LogoutRequestPdu(itt=3, cmd_sn=2, cid=CID))
    assert isinstance(await client.receive(), LogoutResponsePdu)
    async with asyncio.timeout(0.9):
        await stop
    assert scsi.here == set()


async def test_graceful_stop_drops_sessions_after_the_logout_timeout(connect: Connect, portal: IscsiPortal) -> None:
    client = await (await connect(1)).logged_in()
    started = time.monotonic()
    await portal.stop(gracefully=True)
    assert 0.9 < time.monotonic() - started < 1.7
    assert (await client.message()).async_event == AsyncEvent.LOGOUT_REQUESTED
    dropped = (AsyncEvent.CONNECTION_DROPPED, AsyncEvent.ALL_CONNECTIONS_DROPPED)
    assert (await client.message()).async_event in dropped  # the session's and the portal's timeouts coincide
    assert await client.closed()


async def test_immediate_stop_sends_all_connections_dropped(connect: Connect, portal: IscsiPortal) -> None:
    client = await (await connect(1)).logged_in()
    async with asyncio.timeout(0.9):
        await portal.stop()
    assert (await client.message()).async_event == AsyncEvent.ALL_CONNECTIONS_DROPPED
    assert await client.closed()


async def test_the_log_names_nexus_and_group(connect: Connect, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pairvol.iscsi")
    await (await connect(2)).logged_in()
    assert f"logged in as {INITIATOR},i,0x{ISID.hex()} to portal group 2, digests: none" in caplog.text
    await (await connect(1)).logged_in(data=format_text({"InitiatorName": INITIATOR, "SessionType": "Discovery"}))
    assert "logged in for discovery, portal group 1" in caplog.text
