"""I/O of one replication link connection: send batching, flow control and receive buffers."""

import asyncio
import contextlib
import socket
import ssl
import time
from asyncio.trsock import TransportSocket
from itertools import chain
from pathlib import Path

import pytest

from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, Hello
from storage_model.protocol.link_frames import HEADER_LENGTH, Frame, FrameStream, FrameType
from storage_model.volume import Buffer
from target.replication.link import connection, transport
from target.replication.link.connection import LinkConnection
from target.replication.link.interface import LinkDown
from target.replication.link.protocol import LinkProtocol
from target.runtime.loop_handoff import HandoffLoop
from target.runtime.socket_writing import send_now
from target.testing.harness.waiting import wait_until
from tests.support.handoff_loop import Disk, call_blocking, run
from tests.support.link_ends import ENDS, MEBIBYTE, End, certificates, two_ends

pytestmark = pytest.mark.sample("one case")

_PERIODIC = (FrameType.PING, FrameType.DELAY_PROBE, FrameType.DELAY_REPLY)
"""The frames that the link sends by itself, and so during a test on a busy machine."""


class Writes:
    """Recorder of direct socket writes; ``calls`` holds the frame types of each system call."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[list[FrameType]] = []
        monkeypatch.setattr(connection, "send_now", self._watched)

    def _watched(self, sock: TransportSocket, descriptor: int, buffers: list[Buffer]) -> list[Buffer]:
        data = b"".join(bytes(buffer) for buffer in buffers)
        if types := [frame.type for frame in FrameStream().receive_data(data) if frame.type not in _PERIODIC]:
            self.calls.append(types)
        return send_now(sock, descriptor, [*buffers])


def write_frame(payload: bytes = b"data") -> Frame:
    return Frame(FrameType.WRITE, payload=payload)


async def test_single_request_is_sent_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, _):
        writes = Writes(monkeypatch)
        answer = a.transport.request(write_frame())
        assert writes.calls == [[FrameType.WRITE]]  # before the loop has run
        await answer
        assert writes.calls == [[FrameType.WRITE], [FrameType.ANSWER]]


async def test_many_requests_are_batched_into_few_system_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first request is sent at once, and each full batch without waiting for the end of the loop iteration."""
    async with two_ends() as (a, b):
        b.released.clear()
        writes = Writes(monkeypatch)
        answers = [a.transport.request(write_frame()) for _ in range(20)]
        assert writes.calls == [[FrameType.WRITE] * count for count in (1, 8, 8)]
        await wait_until(lambda: len(b.handled) == 20, what="all of them")
        assert writes.calls == [[FrameType.WRITE] * count for count in (1, 8, 8, 3)]
        writes.calls.clear()
        b.released.set()
        await asyncio.gather(*answers)
        assert writes.calls == [[FrameType.ANSWER] * count for count in (8, 8, 4)]


async def test_large_payload_is_sent_immediately_despite_requests_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer can then write one payload while this array reads the next."""
    monkeypatch.setattr(connection, "_LARGE_PAYLOAD_BYTES", 100)
    async with two_ends() as (a, _):
        writes = Writes(monkeypatch)
        answers = [a.transport.request(write_frame(bytes(length))) for length in (101, 101, 100)]
        assert writes.calls == [[FrameType.WRITE], [FrameType.WRITE]]  # before the loop has run
        await asyncio.gather(*answers)


async def test_answers_to_one_receive_are_sent_together(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, b):
        writes = Writes(monkeypatch)
        b.stream.pause_reading()
        answers = [a.transport.request(write_frame()) for _ in range(7)]
        await wait_until(lambda: len(writes.calls) == 2, what="all sent")
        b.stream.resume_reading()
        await asyncio.gather(*answers)
        assert writes.calls[2:] == [[FrameType.ANSWER] * 7]


async def test_synchronously_completed_writes_share_one_answer_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, b):
        writes = Writes(monkeypatch)
        b.writes_now = 6
        b.stream.pause_reading()
        answers = [a.transport.request(write_frame()) for _ in range(7)]
        await wait_until(lambda: len(writes.calls) == 2, what="all sent")
        b.stream.resume_reading()
        assert [reply.flags for reply in await asyncio.gather(*answers)] == [0] * 7
        assert writes.calls[2:] == [[FrameType.ANSWERS, FrameType.ANSWER]]
        assert len(b.handled) == 1


@pytest.mark.parametrize("with_tls", [False, True])
async def test_data_beyond_the_socket_buffer_arrives_intact_and_in_order(with_tls: bool, tmp_path: Path) -> None:
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        for end in (a, b):
            end.stream.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)
        payloads = [bytes([number]) * (MEBIBYTE + number) if number % 3 else bytes([number]) for number in range(20)]
        answers = await asyncio.gather(*(a.transport.request(write_frame(payload)) for payload in payloads))
        assert [answer.payload for answer in answers] == payloads == b.handled
        assert not a.connection._unsent and not b.connection._unsent


async def test_at_most_64_kib_of_unsent_data_is_copied() -> None:
    async with two_ends() as (a, b):
        b.stream.pause_reading()
        payload = bytes(8 * MEBIBYTE)
        answer = a.transport.request(write_frame(payload))
        assert 0 < a.stream.get_write_buffer_size() <= 64 << 10
        assert any(isinstance(one, memoryview) and one.obj is payload for one in a.connection._unsent)
        later = a.transport.request(write_frame(b"later"))
        b.stream.resume_reading()
        assert (await answer).payload == payload and (await later).payload == b"later"


@pytest.mark.parametrize("with_tls", [False, True])
async def test_unsent_data_is_delivered_after_local_disconnect(with_tls: bool, tmp_path: Path) -> None:
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        b.stream.pause_reading()
        answer = a.transport.request(write_frame(bytes(8 * MEBIBYTE)))
        assert a.connection._unsent
        a.connection.disconnect("the test does")
        b.stream.resume_reading()
        await wait_until(lambda: b.handled == [bytes(8 * MEBIBYTE)], what="the request")
        with pytest.raises(Exception, match="the test does"):
            await answer


@pytest.mark.parametrize("length", [100, 100_000])
async def test_handler_limit_pauses_reading(length: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers both reads by the event loop and further reads within the same loop iteration."""
    monkeypatch.setattr(connection, "_MAX_HANDLERS", 4)
    monkeypatch.setattr(transport, "RECEIVE_BUFFER_BYTES", 1024)
    async with two_ends() as (a, b):
        b.released.clear()
        b.stream.pause_reading()
        answers = [a.transport.request(write_frame(bytes(length))) for _ in range(60)]
        await asyncio.sleep(0)
        b.stream.resume_reading()
        await wait_until(lambda: not b.stream.is_reading() and bool(b.handled), what="a pause")
        for _ in range(20):
            await asyncio.sleep(0)
        assert 4 < len(b.handled) <= 4 + 1024 // (HEADER_LENGTH + 100)
        b.released.set()
        assert [len(answer.payload) for answer in await asyncio.gather(*answers)] == [length] * 60
        assert b.stream.is_reading()


async def test_queued_requests_do_not_count_against_the_handler_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """They wait for answers, so pausing the receiver would deadlock."""
    monkeypatch.setattr(connection, "_MAX_HANDLERS", 4)
    monkeypatch.setattr(transport, "_FORWARD_INFLIGHT_LIMITS", (2, MEBIBYTE))
    answers: list[Frame | LinkDown] = []
    async with two_ends() as (a, b):
        b.released.clear()
        for _ in range(20):
            a.transport.send_request(Frame(FrameType.FORWARD_WRITES, payload=b"data"), answers.append)
        b.transport.send(Frame(FrameType.PORT_GROUPS))
        await wait_until(lambda: len(b.handled) == 2 and a.handled, what="a frame of the other end")
        b.released.set()
        await wait_until(lambda: len(answers) == 20, what="the answers")
        assert all(isinstance(answer, Frame) for answer in answers)


@pytest.mark.parametrize("with_tls", [False, True])
async def test_handler_byte_limit_pauses_reading(
    with_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading must resume as soon as enough handlers finish, without help from the link's timer."""
    monkeypatch.setattr(connection, "_MAX_HANDLER_BYTES", 3 * MEBIBYTE)
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        b.released.clear()
        answers = [a.transport.request(write_frame(bytes(MEBIBYTE))) for _ in range(20)]
        await wait_until(lambda: not b.stream.is_reading(), what="a pause")
        assert len(b.handled) == 4 and b.transport.handler_bytes == 4 * MEBIBYTE
        monkeypatch.setattr(LinkConnection, "_on_timer", lambda connection: None)
        b.released.set()
        assert [len(answer.payload) for answer in await asyncio.gather(*answers)] == [MEBIBYTE] * 20
        await wait_until(b.stream.is_reading, what="the end of the last handler")
        assert not b.transport.handler_bytes


@pytest.mark.parametrize("with_tls", [False, True])
async def test_large_payload_bypasses_the_receive_buffer(
    with_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the part that arrives together with the header is copied."""
    monkeypatch.setattr(transport, "RECEIVE_BUFFER_BYTES", 10_000)
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, _):
        copied = 0
        received = LinkProtocol.receive_data

        def count(link: LinkProtocol, data: Buffer, now: float) -> object:
            nonlocal copied
            copied += len(data)
            return received(link, data, now)

        monkeypatch.setattr(LinkProtocol, "receive_data", count)
        answer = await a.transport.request(write_frame(bytes(MEBIBYTE)))
        assert answer.payload == bytes(MEBIBYTE)
        assert copied < 2 * 10_000 + 4096


async def test_close_without_hello_logs_a_hint_to_check_the_peer_address(caplog: pytest.LogCaptureFixture) -> None:
    """The usual cause is that the address points to the peer's iSCSI portal."""
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    end = End(ENDS[0])
    async with server:
        await end.transport.start(("127.0.0.1", 0), server.sockets[0].getsockname()[:2])
        await wait_until(
            lambda: "check that remote_copy.peer is the peer's remote_copy.listen" in caplog.text,
            what="advice in the log",
        )
        await end.transport.stop()


def test_unauthenticated_client_gets_no_payload_buffer() -> None:
    link = LinkProtocol(Hello(ENDS[0], ENDS[1], ()), 0)
    frame = Frame(FrameType.HELLO, payload=bytes(MAX_HELLO_LENGTH))
    assert link.receive_data(bytes(frame.encode()[0]), 0) == [] and link.payload_buffer() is None
    peer = LinkProtocol(Hello(ENDS[0], ENDS[1], ()), 0)
    hello = b"".join(map(bytes, Hello(ENDS[1], ENDS[0], ()).to_frame().encode()))
    assert len(peer.receive_data(hello + bytes(Frame(FrameType.ACCEPT).encode()[0]), 0)) == 1
    peer.receive_data(bytes(write_frame(bytes(MEBIBYTE)).encode()[0]), 0)
    space = peer.payload_buffer()
    assert space is not None and len(space) == MEBIBYTE
    space[:] = bytes(MEBIBYTE)
    peer.payload_received(MEBIBYTE)
    assert len(peer.receive_data(b"", 0)) == 1


async def test_send_that_exceeds_the_socket_buffer_completes() -> None:
    async with two_ends() as (a, _):
        payload = bytes(8 * MEBIBYTE)
        async with asyncio.timeout(20):
            answer = await a.transport.request(write_frame(payload))
        assert answer.payload == payload


async def test_disconnect_sends_unsent_data_exactly_once() -> None:
    """The socket may accept all remaining data during the disconnect."""
    async with two_ends() as (a, b):
        b.stream.pause_reading()
        await wait_until(lambda: not b.stream.is_reading(), what="nothing is read")
        count = 0
        while not a.connection._unsent:
            _ = a.transport.request(write_frame(bytes((count,)) * 200_000))
            count += 1
            await asyncio.sleep(0)
        reader = b.stream.get_extra_info("socket")._sock.dup()
        with reader:
            received = take(reader)  # before the sender's loop sees that the socket is writable
            a.connection.disconnect("the test does")
            async with asyncio.timeout(20):
                while (piece := take(reader)) or len(received) < count * 200_000:
                    received += piece
                    await asyncio.sleep(0)
        b.stream.abort()
    writes = [frame for frame in FrameStream().receive_data(received) if frame.type is FrameType.WRITE]
    assert [bytes(frame.payload) for frame in writes] == [bytes((number,)) * 200_000 for number in range(count)]


def take(sock: socket.socket) -> bytes:
    """Return all data that can be read without blocking."""
    taken = bytearray()
    with contextlib.suppress(BlockingIOError):
        while piece := sock.recv(1 << 20):
            taken += piece
    return bytes(taken)


class Waiting:
    """A connection with three requests in flight and a fake clock."""

    def __init__(self, connection: LinkConnection, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        self.connection = connection
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        for _ in range(3):
            connection.send_request(Frame(FrameType.WRITE, payload=b"x"), lambda answer: None)
        self.requests = list(connection._in_flight)

    def report_progress(self, request: int, length_bytes: int) -> None:
        self.connection._dispatch_frame(Frame(FrameType.PING, request=request, length_bytes=length_bytes))

    def waits_for(self) -> list[float]:
        return [self.now - since for _, since, _ in self.connection._in_flight.values()]


async def test_receive_progress_resets_the_request_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, b):
        b.released.clear()  # the peer receives the requests but does not answer
        with monkeypatch.context() as patch:
            waiting = Waiting(a.connection, patch)
            _, second, _ = waiting.requests
            waiting.now += 9
            waiting.report_progress(second, 100)
            assert waiting.waits_for() == [9, 0, 0]  # the first was fully received, so its handler may be stalled
            waiting.now += 9
            waiting.report_progress(second, 100)
            assert waiting.waits_for() == [18, 9, 9]  # no progress: the peer is not reading
            waiting.report_progress(second, 200)
            assert waiting.waits_for() == [18, 0, 0]


def test_ping_reports_receive_progress() -> None:
    one, other = (LinkProtocol(Hello(serial, ENDS[serial == ENDS[0]], ()), 0.0) for serial in ENDS)
    for _ in range(2):
        one.receive_data(b"".join(map(bytes, other.data_to_send(0.0))), 0.0)
        other.receive_data(b"".join(map(bytes, one.data_to_send(0.0))), 0.0)
    one.send(Frame(FrameType.WRITE, request=7, payload=bytes(MEBIBYTE)))
    data = b"".join(map(bytes, one.data_to_send(0.0)))
    for received in (4096, 200_000):
        other.receive_data(data[:received], 0.5) if received == 4096 else other.receive_data(data[4096:received], 0.5)
        other.handle_deadline(0.5)
        (ping,) = one.receive_data(b"".join(map(bytes, other.data_to_send(0.5))), 0.5)
        assert isinstance(ping, Frame) and (ping.type, ping.request) == (FrameType.PING, 7)
        assert received - HEADER_LENGTH <= ping.length_bytes <= received
    other.receive_data(data[200_000:], 0.6)
    other.handle_deadline(2.0)
    assert one.receive_data(b"".join(map(bytes, other.data_to_send(2.0))), 2.0) == []  # no frame is partly received


@pytest.mark.parametrize("kind", [FrameType.FORWARD, FrameType.FORWARD_WRITES])
@pytest.mark.parametrize("queued", [0, 3])
def test_forwarded_write_on_a_stalled_disk_blocks_no_other_frame(kind: FrameType, queued: int) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk = Disk()
        data = b"x" * MEBIBYTE
        written: list[bytes] = []
        async with two_ends() as (a, b):
            answer = b.received

            async def received(frame: Frame) -> None:
                if frame.type is kind:
                    call_blocking(loop, disk.write, "")
                    written.append(bytes(frame.payload))
                await answer(frame)

            b.transport.on_frame = received
            held = asyncio.ensure_future(a.transport.request(Frame(kind, payload=data)))
            others = [a.transport.request(Frame(FrameType.READY)) for _ in range(queued)]  # in the same receive
            async with asyncio.timeout(5):
                await asyncio.gather(*others)
                for length in (0, 100, MEBIBYTE):
                    payload = b"y" * length
                    assert (await a.transport.request(Frame(FrameType.READY, payload=payload))).payload == payload
                assert not held.done()
                disk.released.set()
                await held
            assert written == [data]

    run(main)


@pytest.mark.parametrize("has_tls", [False, True])
def test_answer_whose_callback_stalls_keeps_its_payload_and_blocks_no_other_frame(
    has_tls: bool, tmp_path: Path
) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk = Disk()
        data = b"x" * MEBIBYTE
        written = asyncio.Future[bytes]()

        def write(reply: Frame | LinkDown) -> None:
            call_blocking(loop, disk.write, "")
            written.set_result(bytes(reply.payload) if isinstance(reply, Frame) else b"")

        async with two_ends(certificates(tmp_path) if has_tls else None) as (a, _), asyncio.timeout(5):
            a.transport.send_request(Frame(FrameType.READY, payload=data), write)
            for length in (0, 100, MEBIBYTE):
                payload = b"y" * length
                assert (await a.transport.request(Frame(FrameType.READY, payload=payload))).payload == payload
            disk.released.set()
            assert await written == data

    run(main)


@pytest.mark.parametrize("data", [[], [b"\0"]], ids=["alone", "after-data"])
async def test_tls_close_notify_ends_the_connection(tmp_path: Path, data: list[bytes]) -> None:
    """OpenSSL ignores all later bytes, which would otherwise accumulate."""
    async with two_ends(certificates(tmp_path)) as (a, b):
        sender = a.connection._tls
        receiver = b.connection
        assert sender is not None
        records = sender.encrypt(data)
        with pytest.raises(ssl.SSLWantReadError):
            sender._session.unwrap()
        a.stream.write(records + sender.encrypt())
        await receiver.closed
        assert receiver.close_reason.startswith("TLS:")


async def test_frames_do_not_overtake_those_behind_a_blocked_handler() -> None:
    """The handler may have replaced ``on_handoff``, as a command does that an answer restarts."""
    async with two_ends() as (_, b):
        order = []

        def receive(*numbers: int) -> None:
            frames = (Frame(FrameType.WRITE, request=number).encode() for number in numbers)
            data = b"".join(chain.from_iterable(frames))
            b.connection.get_buffer(-1)[: len(data)] = data
            b.connection.buffer_updated(len(data))

        def write_now(frame: Frame) -> bool:
            order.append(frame.request)
            if frame.request == 1:
                receive(3)  # the thread that has taken over the loop
            return True

        b.transport.write_now = write_now
        receive(1, 2)
        assert order == [1, 2, 3]
