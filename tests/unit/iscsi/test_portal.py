"""The iSCSI portal on a loopback socket, with a fake SCSI layer that records calls."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.process.tcp import LOOPBACK_CONGESTION_CONTROL
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    LoginStatus,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopOutPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import format_text, parse_pairs
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from target.iscsi.events import Limits
from target.iscsi.portal import IscsiPortal
from target.iscsi.transport import PortalConnection
from target.scsi.unit.activity import ArrayActivity
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.iscsi_driver import INITIATOR, IQN, NAMES, TARGET, good
from tests.support.portal_client import PortalClient, read_command

pytestmark = pytest.mark.sample("one case")

# operation codes of the fake SCSI layer
WAIT = b"\xc0"
FAIL = b"\xc1"
SESSIONS_MAX = 8


class FakeScsiPort:
    def __init__(self) -> None:
        self.activity = ArrayActivity()
        self.log: list[str] = []
        self.waiting: dict[int, tuple[ScsiTask, asyncio.Future[None]]] = {}

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> None:
        """Disable the fast path."""

    def register_stalled(self, tasks: Sequence[ScsiTask]) -> Callable[[], None]:
        raise AssertionError("there is no disk that could hang")

    async def begin(self, task: ScsiTask) -> TaskOutcome:
        if task.cdb[:1] == FAIL:
            raise AssertionError("a bug")
        if task.cdb[:1] == WAIT:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.waiting[task.tag] = (task, future)
            await future
        return good(task)

    async def manage_tasks(
        self, nexus: ITNexus, function: TaskFunction, lun: int, referenced_tag: int
    ) -> TaskFunctionResponse:
        self.log.append(function.name)
        await self._abort()
        return TaskFunctionResponse.COMPLETE

    async def _abort(self) -> None:
        for task, future in self.waiting.values():
            task.is_aborted = True
            if not future.done():
                future.set_result(None)
        await asyncio.sleep(0)
        self.waiting.clear()

    def nexus_established(self, nexus: ITNexus, mask: LunMask | None = None) -> None:
        self.log.append(f"established {nexus.isid[-1]}")

    def set_lun_mask(self, nexus: ITNexus, mask: LunMask | None) -> None:
        raise AssertionError("no access rules here")

    async def nexus_lost(self, nexus: ITNexus, *, logged_out: bool = False) -> None:
        await self._abort()
        self.log.append(f"lost {nexus.isid[-1]}")


type Connect = Callable[[], Awaitable[PortalClient]]


@pytest.fixture
def scsi() -> FakeScsiPort:
    return FakeScsiPort()


@pytest.fixture
async def portal(scsi: FakeScsiPort) -> AsyncIterator[IscsiPortal]:
    portal = IscsiPortal(TARGET, scsi, Limits(connections=SESSIONS_MAX))
    await portal.start("127.0.0.1:0")
    yield portal
    async with asyncio.timeout(5):
        await portal.stop()


@pytest.fixture
async def connect(portal: IscsiPortal) -> AsyncIterator[Connect]:
    clients: list[PortalClient] = []

    async def connect() -> PortalClient:
        clients.append(await PortalClient.connect(portal.addresses[0]))
        return clients[-1]

    yield connect
    for client in clients:
        client.writer.close()


async def test_fast_command_overtakes_a_waiting_command(connect: Connect, scsi: FakeScsiPort) -> None:
    client = await connect()
    assert (await client.login()).status == LoginStatus.SUCCESS
    client.send(read_command(1, 1, WAIT), read_command(2, 2))
    fast = await client.receive()
    assert isinstance(fast, DataInPdu) and fast.itt == 2
    scsi.waiting[1][1].set_result(None)
    slow = await client.receive()
    assert isinstance(slow, DataInPdu) and slow.itt == 1 and slow.status_present


async def test_logout_loses_the_nexus_before_it_is_answered(connect: Connect, scsi: FakeScsiPort) -> None:
    client = await connect()
    await client.login()
    client.send(read_command(1, 1, WAIT), LogoutRequestPdu(itt=2, cmd_sn=2))
    response = await client.receive()
    assert isinstance(response, LogoutResponsePdu) and scsi.log == ["established 1", "lost 1"]
    assert await client.closed_after_the_rest()


async def test_reinstatement_ends_the_older_session_first(connect: Connect, scsi: FakeScsiPort) -> None:
    older = await connect()
    newer = await connect()
    other = await connect()
    first = await older.login()
    assert (await other.login(isid=bytes(6))).status == LoginStatus.SUCCESS
    older.send(read_command(1, 1, WAIT))
    second = await newer.login()
    assert second.status == LoginStatus.SUCCESS and second.tsih not in (0, first.tsih)
    assert scsi.log == ["established 1", "established 0", "lost 1", "established 1"]
    assert await older.closed_after_the_rest()
    other.send(read_command(1, 1))
    assert isinstance(await other.receive(), DataInPdu)


async def test_login_with_nonzero_tsih_is_rejected(connect: Connect) -> None:
    one = await connect()
    two = await connect()
    three = await connect()
    tsih = (await one.login()).tsih
    assert (await two.login(tsih=tsih)).status == LoginStatus.TOO_MANY_CONNECTIONS
    assert (await three.login(tsih=tsih + 1)).status == LoginStatus.SESSION_DOES_NOT_EXIST
    assert await two.closed_after_the_rest() and await three.closed_after_the_rest()


async def test_lost_connection_is_a_lost_nexus(connect: Connect, scsi: FakeScsiPort, portal: IscsiPortal) -> None:
    client = await connect()
    await client.login()
    (connection,) = portal._connections
    client.writer.close()
    async with asyncio.timeout(5):
        await connection.closed.wait()
    assert scsi.log == ["established 1", "lost 1"] and len(portal.sessions) == 0


async def test_task_management_response_comes_after_the_aborted_command(connect: Connect, scsi: FakeScsiPort) -> None:
    client = await connect()
    await client.login()
    client.send(read_command(1, 1, WAIT), read_command(4, 2))
    assert isinstance(await client.receive(), DataInPdu)  # the second command overtakes the first, which is in flight
    client.send(TaskManagementRequestPdu(function=5, itt=2, cmd_sn=3))
    response = await client.receive()  # and no SCSI Response before it
    assert isinstance(response, TaskManagementResponsePdu) and response.response == 0
    assert response.max_cmd_sn - response.exp_cmd_sn == Limits().queue_depth - 1
    client.send(TaskManagementRequestPdu(function=7, itt=3, cmd_sn=3))
    assert isinstance(await client.receive(), TaskManagementResponsePdu)
    assert await client.closed_after_the_rest()
    assert scsi.log[1:3] == ["LOGICAL_UNIT_RESET", "TARGET_COLD_RESET"]


async def test_nothing_is_received_after_a_cold_reset(
    connect: Connect, scsi: FakeScsiPort, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command sent right after the TARGET COLD RESET response belongs to the initiator's next session."""
    client = await connect()
    await client.login()
    at_once = b"".join(bytes(part) for part in encode_pdu(NopOutPdu(immediate=True, itt=2, cmd_sn=2)))

    async def nothing_to_abort() -> None:
        pass

    def receive_into(_: PortalConnection, buffer: memoryview) -> int:
        buffer[: len(at_once)] = at_once
        return len(at_once)

    monkeypatch.setattr(scsi, "_abort", nothing_to_abort)
    monkeypatch.setattr(PortalConnection, "_receive_into", receive_into)
    client.send(TaskManagementRequestPdu(function=7, itt=1, cmd_sn=1))
    assert isinstance(await client.receive(), TaskManagementResponsePdu)
    assert await client.closed()


async def test_abort_without_status_frees_the_window_of_a_write_that_waits_for_data(
    connect: Connect, portal: IscsiPortal
) -> None:
    writer = await connect()
    await writer.login()
    write = ScsiCommandPdu(itt=1, write=True, expected_data_transfer_length=4096, cmd_sn=1)
    writer.send(write)
    assert (await writer.receive()).opcode == 0x31
    portal.abort_queued([connection.nexus for connection in portal.logged_in], 0, has_status=False)
    writer.send(NopOutPdu(immediate=True, itt=9, cmd_sn=2))
    nop = await writer.receive()
    assert nop.opcode == 0x20 and getattr(nop, "max_cmd_sn", 0) == 1 + Limits().queue_depth


async def test_discovery_reports_the_address_that_was_reached(connect: Connect, portal: IscsiPortal) -> None:
    client = await connect()
    pairs = {"InitiatorName": INITIATOR, "SessionType": "Discovery"}
    assert (await client.login(data=format_text(pairs))).tsih != 0
    client.send(TextRequestPdu(itt=2, cmd_sn=1, data=format_text({"SendTargets": "All"})))
    response = await client.receive()
    assert isinstance(response, TextResponsePdu)
    assert parse_pairs(response.data) == [("TargetName", IQN), ("TargetAddress", f"{portal.addresses[0]},1")]


async def test_a_bug_ends_one_session_without_a_traceback(connect: Connect, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pairvol.iscsi")
    one = await connect()
    two = await connect()
    await one.login()
    await two.login(isid=bytes(6))
    one.send(read_command(1, 1, FAIL))
    assert await one.closed_after_the_rest()
    two.send(read_command(1, 1))
    assert isinstance(await two.receive(), DataInPdu)
    (record,) = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert "internal error" in record.getMessage() and record.exc_info is None


async def test_non_iscsi_input_logs_one_warning(connect: Connect, caplog: pytest.LogCaptureFixture) -> None:
    client = await connect()
    # As a PDU header, the request announces 188 bytes of additional headers, for which the portal waits.
    client.writer.write(b"GET / HTTP/1.1\r\nHost: example\r\nAccept: */*\r\n\r\n" + bytes(256))
    assert await client.closed_after_the_rest()
    (record,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert "connection dropped" in record.getMessage() and "data segment of" in record.getMessage()


async def test_silent_connections_end_at_the_login_deadline(
    connect: Connect, portal: IscsiPortal, caplog: pytest.LogCaptureFixture
) -> None:
    portal.limits = replace(portal.limits, login_timeout=0.2)
    client = await connect()
    assert await client.closed_after_the_rest()
    assert "login not finished within 0.2 s" in caplog.text


async def test_one_client_may_use_at_most_half_of_the_sessions(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    clients = [await connect() for _ in range(SESSIONS_MAX // 2)]
    for index, client in enumerate(clients):
        await client.logged_in(data=format_text({**NAMES, "InitiatorName": f"{INITIATOR}-{index}"}))
    another = await connect()
    assert (await another.login(isid=bytes(5) + b"\xff")).status == LoginStatus.OUT_OF_RESOURCES
    assert await another.closed_after_the_rest()
    assert "status 0302h: 127.0.0.1 has 4 sessions, and 4 are reserved for other clients" in caplog.text
    clients[0].send(read_command(1, 1))
    assert isinstance(await clients[0].receive(), DataInPdu)


async def test_reads_beyond_the_data_in_limit_all_complete(connect: Connect, portal: IscsiPortal) -> None:
    portal.limits = replace(portal.limits, data_in_bytes=1 << 20)
    client = await connect()
    await client.login()
    count = 120
    size = 65536
    client.send(*(replace(read_command(itt, 1 + itt), expected_data_transfer_length=size) for itt in range(count)))
    received = 0
    while received < count * size:
        pdu = await client.receive()
        assert isinstance(pdu, DataInPdu | ScsiResponsePdu)
        received += len(pdu.data)
    assert received == count * size


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.1:x", "127.0.0.1:70000", "192.0.2.1:0"])
async def test_bad_portal_address_is_a_user_error(address: str, portal: IscsiPortal) -> None:
    with pytest.raises(UserError, match="portal"):
        await portal.start(address)


async def test_port_in_use_is_a_user_error(portal: IscsiPortal) -> None:
    address = portal.addresses[0]
    with pytest.raises(UserError, match=f"^portal {address}: cannot listen: Address already in use; choose"):
        await portal.start(address)


@pytest.mark.system  # needs an IPv6 loopback address
async def test_portal_listens_on_ipv6(portal: IscsiPortal) -> None:
    bound = await portal.start("[::1]:0")
    assert bound.startswith("[::1]:")


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
async def test_only_a_loopback_portal_overrides_congestion_control(host: str) -> None:
    portal = IscsiPortal(TARGET, FakeScsiPort())
    _, _, port = (await portal.start(f"{host}:0")).rpartition(":")
    client = await PortalClient.connect(f"127.0.0.1:{port}")
    await client.logged_in()
    (connection,) = portal._connections
    chosen = connection._transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
    with socket.socket() as new:
        system_default = new.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
    assert chosen.rstrip(b"\0") == (
        LOOPBACK_CONGESTION_CONTROL if host == "127.0.0.1" else system_default.rstrip(b"\0")
    )
    client.writer.close()
    await portal.stop()
