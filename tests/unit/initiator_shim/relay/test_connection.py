"""The relay's socket layer: backpressure, splicing, and the receive buffer that all connections share."""

import asyncio
import logging
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from initiator_shim.arbitration import Decision
from initiator_shim.relay.connection import RelayedConnection
from initiator_shim.relay.relay import ArbitrationNeeded, Event, LoginStarted
from initiator_shim.relay.splice import SplicePipe
from storage_model.options.address import Address
from storage_model.process.input_throttle import InputThrottle
from storage_model.protocol.pair_cdb import SHARED_SHIM, SHIM_LOGIN_KEY
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    DataOutPdu,
    LoginResponsePdu,
    LoginStatus,
    NopInPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
)
from storage_model.standards.iscsi_stream import EncodablePdu
from storage_model.volume import Buffer
from target.testing.harness.waiting import wait_until
from tests.support.relay_bench import HOST_NAME, RESERVE_6, TARGET, login_request, login_response, wire

LOGIN_SUCCESS = login_response({"TargetPortalGroupTag": "1"})
SEGMENT = 1 << 18
STREAM_BYTES = 64 << 20
MEMORY_MAX = 1 << 20  # bytes in user space, excluding the kernel's socket buffers


class CountingSplicePipe(SplicePipe):
    moved = 0

    def splice(self, source: int, target: int, count: int, left_over: Callable[[bytes], None]) -> int:
        moved = super().splice(source, target, count, left_over)
        self.moved += moved
        return moved


@dataclass
class Portal:
    """A fake portal that connects to the array and leaves arbitration decisions to the test."""

    array: Address = field(default_factory=lambda: Address("127.0.0.1", 0))
    receive_buffer: memoryview = field(default_factory=lambda: memoryview(bytearray(1 << 16)))
    splice_pipe: CountingSplicePipe = field(default_factory=lambda: CountingSplicePipe())
    reply_throttle: InputThrottle = field(default_factory=InputThrottle)
    is_quorum_only: bool = False
    connections: list[RelayedConnection] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    dialling: set[asyncio.Task[None]] = field(default_factory=set)
    closed: int = 0
    refusal: str = ""

    def accept(self) -> asyncio.BaseProtocol:
        self.connections.append(RelayedConnection(self))
        return self.connections[-1].host_side

    def admit(self, connection: RelayedConnection) -> None:
        """Admit every connection."""

    def admit_session(self, connection: RelayedConnection) -> str:
        return self.refusal

    def may_log(self, connection: RelayedConnection) -> bool:
        return True

    def handle(self, connection: RelayedConnection, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, LoginStarted):
            self.dialling.add(asyncio.create_task(connection.connect_array(self.array, 5.0)))

    def connection_closed(self, connection: RelayedConnection) -> None:
        self.closed += 1


@dataclass
class End:
    """The host's or the array's end of a connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def receive(self, length: int) -> bytes:
        async with asyncio.timeout(20):
            return await self.reader.readexactly(length)


@dataclass
class Relayed:
    portal: Portal
    port: int = 0
    arriving: asyncio.Queue[End] = field(default_factory=asyncio.Queue)
    ends: list[End] = field(default_factory=list)

    async def arrived(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.ends.append(End(reader, writer))
        self.arriving.put_nowait(self.ends[-1])

    async def log_in(
        self, answer: LoginResponsePdu = LOGIN_SUCCESS, expected: LoginResponsePdu = LOGIN_SUCCESS
    ) -> tuple[End, End, RelayedConnection]:
        """Log in and return the host's end, the array's end and the relayed connection.

        The array sends ``answer``, and the host must receive ``expected``.
        """
        host = End(*await asyncio.open_connection("127.0.0.1", self.port, limit=1 << 16))
        self.ends.append(host)
        keys = {"InitiatorName": HOST_NAME, "TargetName": TARGET}
        await host.send(wire(login_request(keys)))
        array = await self.arriving.get()
        login = wire(login_request(keys | {SHIM_LOGIN_KEY: SHARED_SHIM}))
        assert await array.receive(len(login)) == login
        await array.send(wire(answer))
        assert await host.receive(len(wire(expected))) == wire(expected)
        return host, array, self.portal.connections[-1]


@pytest.fixture
async def relayed() -> AsyncIterator[Relayed]:
    made = Relayed(Portal())
    listening = await asyncio.start_server(made.arrived, "127.0.0.1", 0, limit=1 << 16)
    made.portal.array = Address(*listening.sockets[0].getsockname())
    shim = await asyncio.get_running_loop().create_server(made.portal.accept, "127.0.0.1", 0)
    made.port = shim.sockets[0].getsockname()[1]
    yield made
    for connection in made.portal.connections:
        connection.close("the test ends")
    for end in made.ends:
        end.writer.transport.abort()
    for server in (shim, listening):
        server.close()
        await server.wait_closed()
    for end in made.ends:
        with suppress(OSError):
            await end.writer.wait_closed()
    made.portal.splice_pipe.close()


def written_but_not_sent(connection: RelayedConnection) -> int:
    sides = (connection.host_side, connection._array_side)
    return sum(side.transport.get_write_buffer_size() for side in sides if side.transport is not None)


async def test_login_over_the_session_limit_fails_with_out_of_resources(
    relayed: Relayed, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    relayed.portal.refusal = "all is taken"
    answer = login_response({"TargetPortalGroupTag": "1"}, stat_sn=3, tsih=9)
    refusal = replace(answer, transit=False, csg=0, nsg=0, tsih=0, status=LoginStatus.OUT_OF_RESOURCES, data=b"")
    _, array, _ = await relayed.log_in(answer, refusal)
    assert await array.reader.read() == b"", "the array's session ends"
    assert await relayed.ends[0].reader.read() == b""
    assert "login refused with status 0302h: all is taken" in caplog.text


@pytest.mark.parametrize("from_array", [True, False], ids=["array to host", "host to array"])
async def test_slow_reader_applies_backpressure_to_the_sender(relayed: Relayed, from_array: bool) -> None:
    host, array, connection = await relayed.log_in()
    source, sink = (array, host) if from_array else (host, array)
    pdu = DataInPdu(itt=1, data=bytes(range(256)) * (SEGMENT // 256))
    whole = wire(pdu if from_array else DataOutPdu(itt=1, data=pdu.data)) * (STREAM_BYTES // SEGMENT)
    sending = asyncio.create_task(source.send(whole))
    side = connection.host_side if from_array else connection._array_side
    await wait_until(lambda: side.is_full, what="the slow side is full")
    assert 0 < written_but_not_sent(connection) < MEMORY_MAX
    assert not sending.done()
    assert await sink.receive(len(whole)) == whole
    assert written_but_not_sent(connection) < MEMORY_MAX
    await sending


@pytest.mark.parametrize("from_array", [True, False], ids=["array to host", "host to array"])
async def test_long_segments_are_spliced_and_the_stream_is_unchanged(relayed: Relayed, from_array: bool) -> None:
    host, array, _ = await relayed.log_in()
    source, sink = (array, host) if from_array else (host, array)
    rng = random.Random(5)
    pdus: list[EncodablePdu] = []
    for number in range(300):
        data = rng.randbytes(rng.choice((0, 4, 4096, 40_001, SEGMENT, 1 << 20)))
        pdus.append(DataInPdu(itt=number, data=data) if from_array else DataOutPdu(itt=number, data=data))
    whole = wire(*pdus)
    sending = asyncio.create_task(source.send(whole))
    assert await sink.receive(len(whole)) == whole
    await sending
    assert relayed.portal.splice_pipe.moved > len(whole) // 2


async def test_reserve_response_is_intercepted_after_spliced_segments(relayed: Relayed) -> None:
    host, array, connection = await relayed.log_in()
    reserve = wire(ScsiCommandPdu(itt=7, cdb=RESERVE_6))
    await host.send(reserve)
    await array.receive(len(reserve))
    before = wire(*(DataInPdu(itt=1, data=bytes((number,)) * SEGMENT) for number in range(16)))
    trailing = wire(DataInPdu(itt=1, data=bytes(SEGMENT)))
    sending = asyncio.create_task(array.send(before + wire(ScsiResponsePdu(itt=7)) + trailing))
    assert await host.receive(len(before)) == before
    assert relayed.portal.splice_pipe.moved
    await wait_until(lambda: connection.relay.is_holding, what="the response is held")
    moved = relayed.portal.splice_pipe.moved
    await sending
    await wait_until(lambda: len(connection.relay._backlog) == len(trailing), what="the PDUs after the held response")
    assert relayed.portal.splice_pipe.moved == moved
    connection.on_decision(7, Decision(has_won=False, epoch=1, reason="a test"))
    assert await host.receive(48 + len(trailing)) == wire(ScsiResponsePdu(itt=7, status=0x18)) + trailing


class Backlog(asyncio.Transport):
    """A transport whose write buffer is never empty."""

    def __init__(self, peer: socket.socket) -> None:
        super().__init__({"socket": peer})
        self.written: list[bytes] = []

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 1

    def write(self, data: Buffer) -> None:
        self.written.append(bytes(data))


async def test_write_does_not_overtake_buffered_data() -> None:
    ours, theirs = socket.socketpair()
    portal = Portal()
    with ours, theirs:
        theirs.setblocking(False)
        side = RelayedConnection(portal)._array_side
        side.transport = backlog = Backlog(ours)
        side.descriptor = ours.fileno()
        side.write([b"be", b"hind"])
        assert backlog.written == [b"behind"]
        with pytest.raises(BlockingIOError):
            theirs.recv(1)
    portal.splice_pipe.close()


async def test_shared_receive_buffer_does_not_mix_up_connections(relayed: Relayed) -> None:
    ends = [await relayed.log_in() for _ in range(4)]
    streams = [wire(DataInPdu(itt=number, data=bytes((number,)) * SEGMENT)) * 32 for number in range(4)]
    senders = [asyncio.create_task(array.send(stream)) for (_, array, _), stream in zip(ends, streams, strict=True)]
    await wait_until(lambda: all(connection.host_side.is_full for *_, connection in ends), what="all hosts are full")
    received = await asyncio.gather(*(host.receive(len(streams[0])) for host, *_ in ends))
    assert received == streams
    await asyncio.gather(*senders)


async def test_both_sockets_have_tcp_nodelay(relayed: Relayed) -> None:
    """Nagle's algorithm would delay a command until the previous one is acknowledged."""
    _, _, connection = await relayed.log_in()
    for side in (connection.host_side, connection._array_side):
        assert side.transport is not None
        assert side.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_full_backlog_pauses_the_array_until_the_decision(relayed: Relayed) -> None:
    host, array, connection = await relayed.log_in()
    reserve = wire(ScsiCommandPdu(itt=7, cdb=RESERVE_6))
    await host.send(reserve)
    await array.receive(len(reserve))
    trailing = wire(DataInPdu(itt=1, data=bytes(SEGMENT))) * (STREAM_BYTES // SEGMENT)
    sending = asyncio.create_task(array.send(wire(ScsiResponsePdu(itt=7)) + trailing))
    transport = connection._array_side.transport
    assert transport is not None
    await wait_until(lambda: not transport.is_reading(), what="the limit")
    assert len(connection.relay._backlog) < 2 * MEMORY_MAX
    assert not sending.done()
    connection.on_decision(7, Decision(has_won=False, epoch=1, reason="a test"))
    assert await host.receive(48 + len(trailing)) == wire(ScsiResponsePdu(itt=7, status=0x18)) + trailing
    await sending


async def test_protocol_error_after_a_held_response_closes_the_connection(relayed: Relayed) -> None:
    host, array, connection = await relayed.log_in()
    await host.send(wire(ScsiCommandPdu(itt=7, cdb=RESERVE_6), ScsiCommandPdu(itt=8, cdb=RESERVE_6)))
    await array.receive(96)
    last = wire(NopInPdu(ttt=1))
    await array.send(wire(ScsiResponsePdu(itt=7)) + last + wire(DataInPdu(itt=8, status_present=True)))
    await wait_until(lambda: relayed.portal.events[1:], what="the RESERVE's GOOD")
    assert isinstance(relayed.portal.events[1], ArbitrationNeeded)
    await wait_until(lambda: len(connection.relay._backlog) == 96, what="the PDUs after the held response")
    connection.on_decision(7, Decision(has_won=True, epoch=1, reason="a test"))
    assert await host.receive(96) == wire(ScsiResponsePdu(itt=7)) + last
    assert await host.reader.read() == b""
    assert relayed.portal.closed == 1
