"""How a connection of the remote-copy link sends and receives: when a request leaves, and what is held back."""

import asyncio
import contextlib
import socket
import time
from asyncio.trsock import TransportSocket
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.waiting import wait_until
from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, Hello
from storage_model.protocol.link_frames import HEADER_LENGTH, Frame, FrameStream, FrameType
from storage_model.volume import Buffer
from target.link import connection, transport
from target.link.connection import LinkConnection
from target.link.interface import LinkDown
from target.link.protocol import LinkProtocol
from target.runtime.loop_handoff import HandoffLoop
from target.runtime.socket_writing import send_now
from tests.support.handoff_loop import Disk, run, visit
from tests.support.link_ends import ENDS, MEBIBYTE, End, certificates, two_ends


class Writes:
    """What went straight into sockets: of each system call, the frames."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[list[FrameType]] = []
        monkeypatch.setattr(connection, "send_now", self._watched)

    def _watched(self, sock: TransportSocket, descriptor: int, buffers: list[Buffer]) -> list[Buffer]:
        data = b"".join(bytes(buffer) for buffer in buffers)
        self.calls.append([frame.type for frame in FrameStream().receive_data(data)])
        return send_now(sock, descriptor, [*buffers])


def write_frame(payload: bytes = b"data") -> Frame:
    return Frame(FrameType.WRITE, payload=payload)


async def test_request_that_is_alone_leaves_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, _):
        writes = Writes(monkeypatch)
        answer = a.transport.request(write_frame())
        assert writes.calls == [[FrameType.WRITE]]  # before the loop has run
        await answer
        assert writes.calls == [[FrameType.WRITE], [FrameType.ANSWER]]


async def test_burst_leaves_in_a_few_system_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits for the first one to be answered, and with much to send, nobody for the end of the turn with it."""
    async with two_ends() as (a, b):
        b.let.clear()
        writes = Writes(monkeypatch)
        answers = [a.transport.request(write_frame()) for _ in range(20)]
        assert writes.calls == [[FrameType.WRITE] * count for count in (1, 8, 8)]
        await wait_until(lambda: len(b.handled) == 20, what="all of them")
        assert writes.calls == [[FrameType.WRITE] * count for count in (1, 8, 8, 3)]
        writes.calls.clear()
        b.let.set()
        await asyncio.gather(*answers)
        assert writes.calls == [[FrameType.ANSWER] * count for count in (8, 8, 4)]


async def test_long_payload_leaves_at_once_though_others_are_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other array writes it while this one reads the next."""
    monkeypatch.setattr(connection, "_LARGE_PAYLOAD_BYTES", 100)
    async with two_ends() as (a, _):
        writes = Writes(monkeypatch)
        answers = [a.transport.request(write_frame(bytes(length))) for length in (101, 101, 100)]
        assert writes.calls == [[FrameType.WRITE], [FrameType.WRITE]]  # before the loop has run
        await asyncio.gather(*answers)


async def test_what_is_answered_in_one_receive_leaves_together(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, b):
        writes = Writes(monkeypatch)
        b.stream.pause_reading()
        answers = [a.transport.request(write_frame()) for _ in range(7)]
        await wait_until(lambda: len(writes.calls) == 2, what="all sent")
        b.stream.resume_reading()
        await asyncio.gather(*answers)
        assert writes.calls[2:] == [[FrameType.ANSWER] * 7]


async def test_writes_that_are_done_at_once_share_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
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
async def test_more_than_the_socket_takes_arrives_whole_and_in_order(with_tls: bool, tmp_path: Path) -> None:
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        for end in (a, b):
            end.stream.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)
        payloads = [bytes([number]) * (MEBIBYTE + number) if number % 3 else bytes([number]) for number in range(20)]
        answers = await asyncio.gather(*(a.transport.request(write_frame(payload)) for payload in payloads))
        assert [answer.payload for answer in answers] == payloads == b.handled
        assert not a.connection._unsent and not b.connection._unsent


async def test_little_of_what_waits_for_the_socket_is_copied() -> None:
    async with two_ends() as (a, b):
        b.stream.pause_reading()
        payload = bytes(8 * MEBIBYTE)
        answer = a.transport.request(write_frame(payload))
        assert 0 < a.stream.get_write_buffer_size() <= 64 << 10
        assert any(isinstance(one, memoryview) and one.obj is payload for one in a.connection._unsent)
        later = a.transport.request(write_frame(b"later"))
        b.stream.resume_reading()
        assert (await answer).payload == payload and (await later).payload == b"later"


async def test_what_waits_for_the_socket_still_leaves_when_this_end_hangs_up() -> None:
    async with two_ends() as (a, b):
        b.stream.pause_reading()
        answer = a.transport.request(write_frame(bytes(8 * MEBIBYTE)))
        assert a.connection._unsent
        a.connection.disconnect("the test does")
        b.stream.resume_reading()
        await wait_until(lambda: b.handled == [bytes(8 * MEBIBYTE)], what="the request")
        with pytest.raises(Exception, match="the test does"):
            await answer


@pytest.mark.parametrize("length", [100, 100_000])
async def test_with_too_many_handlers_nothing_is_read(length: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither by the event loop nor in the same turn of it."""
    monkeypatch.setattr(connection, "_MAX_HANDLERS", 4)
    async with two_ends() as (a, b):
        b.let.clear()
        b.transport.receive_buffer = memoryview(bytearray(1024))
        b.stream.pause_reading()
        answers = [a.transport.request(write_frame(bytes(length))) for _ in range(60)]
        await asyncio.sleep(0)
        b.stream.resume_reading()
        await wait_until(lambda: not b.stream.is_reading() and bool(b.handled), what="a pause")
        for _ in range(20):
            await asyncio.sleep(0)
        assert 4 < len(b.handled) <= 4 + 1024 // (HEADER_LENGTH + 100)
        b.let.set()
        assert [len(answer.payload) for answer in await asyncio.gather(*answers)] == [length] * 60
        assert b.stream.is_reading()


async def test_answers_are_read_however_many_requests_wait_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are no handlers: it is the answers that they wait for."""
    monkeypatch.setattr(connection, "_MAX_HANDLERS", 4)
    monkeypatch.setattr(transport, "_FORWARD_INFLIGHT_LIMITS", (2, MEBIBYTE))
    heard: list[Frame | LinkDown] = []
    async with two_ends() as (a, b):
        b.let.clear()
        for _ in range(20):
            a.transport.send_request(Frame(FrameType.FORWARD_WRITES, payload=b"data"), heard.append)
        b.transport.send(Frame(FrameType.PORT_GROUPS))
        await wait_until(lambda: len(b.handled) == 2 and a.handled, what="a frame of the other end")
        b.let.set()
        await wait_until(lambda: len(heard) == 20, what="the answers")
        assert all(isinstance(answer, Frame) for answer in heard)


@pytest.mark.parametrize("with_tls", [False, True])
async def test_with_too_many_bytes_in_handlers_nothing_is_read(
    with_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And it is read again as soon as enough of them have ended, not when a timer of the link looks."""
    monkeypatch.setattr(connection, "_MAX_HANDLER_BYTES", 3 * MEBIBYTE)
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        b.let.clear()
        answers = [a.transport.request(write_frame(bytes(MEBIBYTE))) for _ in range(20)]
        await wait_until(lambda: not b.stream.is_reading(), what="a pause")
        assert len(b.handled) == 4 and b.transport.handler_bytes == 4 * MEBIBYTE
        monkeypatch.setattr(LinkConnection, "_on_timer", lambda connection: None)
        b.let.set()
        assert [len(answer.payload) for answer in await asyncio.gather(*answers)] == [MEBIBYTE] * 20
        await wait_until(b.stream.is_reading, what="the end of the last handler")
        assert not b.transport.handler_bytes


@pytest.mark.parametrize("with_tls", [False, True])
async def test_long_payload_is_not_received_by_way_of_the_buffer(
    with_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """But for what came together with its header."""
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        copied = 0
        received = LinkProtocol.receive_data

        def count(link: LinkProtocol, data: Buffer, now: float) -> object:
            nonlocal copied
            copied += len(data)
            return received(link, data, now)

        monkeypatch.setattr(LinkProtocol, "receive_data", count)
        b.transport.receive_buffer = memoryview(bytearray(10_000))
        answer = await a.transport.request(write_frame(bytes(MEBIBYTE)))
        assert answer.payload == bytes(MEBIBYTE)
        assert copied < 10_000 + a.transport.receive_buffer.nbytes + 4096


async def test_who_hangs_up_without_a_word_may_be_no_array(caplog: pytest.LogCaptureFixture) -> None:
    """The port of its iSCSI portal, as a rule."""
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    end = End(ENDS[0])
    async with server:
        await end.transport.start(("127.0.0.1", 0), server.sockets[0].getsockname()[:2])
        await wait_until(
            lambda: "is remote_copy.peer what remote_copy.listen is there?" in caplog.text, what="advice in the log"
        )
        await end.transport.stop()


def test_stranger_gets_no_memory_for_what_it_announces() -> None:
    link = LinkProtocol(Hello(ENDS[0], ENDS[1], ()), 0)
    frame = Frame(FrameType.HELLO, payload=bytes(MAX_HELLO_LENGTH))
    assert link.receive_data(bytes(frame.encode()[0]), 0) == [] and link.payload_buffer() is None
    peer = LinkProtocol(Hello(ENDS[0], ENDS[1], ()), 0)
    hello = b"".join(map(bytes, Hello(ENDS[1], ENDS[0], ()).to_frame().encode()))
    assert len(peer.receive_data(hello, 0)) == 1
    peer.receive_data(bytes(write_frame(bytes(MEBIBYTE)).encode()[0]), 0)
    space = peer.payload_buffer()
    assert space is not None and len(space) == MEBIBYTE
    space[:] = bytes(MEBIBYTE)
    assert len(peer.payload_received(MEBIBYTE, 0)) == 1


def writelines_of_312(self: Any, buffers: Iterable[Buffer]) -> None:
    """Python 3.12.0 to 3.12.8 do it so, and never tell the protocol to pause or to go on."""
    data = b"".join(buffers)
    if not self._buffer:
        with contextlib.suppress(BlockingIOError):
            data = data[self._sock.send(data) :]
    self._buffer.extend(data)
    if self._buffer:
        self._loop._add_writer(self._sock_fd, self._write_ready)


def writelines_of_3129(self: Any, buffers: Iterable[Buffer]) -> None:
    """Python 3.12.9 and later do it so: they try to send at once, behind what waits already."""
    self._buffer.extend(b"".join(buffers))
    self._write_ready()
    if self._buffer:
        self._loop._add_writer(self._sock_fd, self._write_ready)
        self._maybe_pause_protocol()


async def test_a_full_socket_is_waited_for_with_every_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("asyncio.selector_events._SelectorSocketTransport.writelines", writelines_of_312)
    async with two_ends() as (a, _):
        payload = bytes(8 * MEBIBYTE)
        async with asyncio.timeout(20):
            answer = await a.transport.request(write_frame(payload))
        assert answer.payload == payload


async def test_hanging_up_sends_what_was_held_back_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The socket may take it all just then."""
    monkeypatch.setattr("asyncio.selector_events._SelectorSocketTransport.writelines", writelines_of_3129)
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
            received = take(reader)  # before the sender's loop has seen that there is room
            a.connection.disconnect("the test does")
            async with asyncio.timeout(20):
                while (piece := take(reader)) or len(received) < count * 200_000:
                    received += piece
                    await asyncio.sleep(0)
        b.stream.abort()
    assert len(received) == count * (HEADER_LENGTH + 200_000)


def take(sock: socket.socket) -> bytes:
    """What is there."""
    taken = bytearray()
    with contextlib.suppress(BlockingIOError):
        while piece := sock.recv(1 << 20):
            taken += piece
    return bytes(taken)


class Waiting:
    """A connection that has asked for several things, and the clock that it looks at."""

    def __init__(self, connection: LinkConnection, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.connection = 1000.0, connection
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        for _ in range(3):
            connection.send_request(Frame(FrameType.WRITE, payload=b"x"), lambda answer: None)
        self.requests = list(connection._in_flight)

    def told(self, request: int, length_bytes: int) -> None:
        self.connection._dispatch_frame(Frame(FrameType.PING, request=request, length_bytes=length_bytes))

    def waits_for(self) -> list[float]:
        return [self.now - since for _, since in self.connection._in_flight.values()]


async def test_a_request_that_is_being_transmitted_is_no_silent_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_ends() as (a, b):
        b.let.clear()  # it has them, and answers nothing
        with monkeypatch.context() as patch:
            waiting = Waiting(a.connection, patch)
            _, second, _ = waiting.requests
            waiting.now += 9
            waiting.told(second, 100)
            assert waiting.waits_for() == [9, 0, 0]  # the first one is there: whoever is asked for it may hang
            waiting.now += 9
            waiting.told(second, 100)
            assert waiting.waits_for() == [18, 9, 9]  # nothing has come since: it does not read
            waiting.told(second, 200)
            assert waiting.waits_for() == [18, 0, 0]


def test_a_ping_tells_what_is_being_received() -> None:
    one, other = (LinkProtocol(Hello(serial, ENDS[serial == ENDS[0]], ()), 0.0) for serial in ENDS)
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
    assert one.receive_data(b"".join(map(bytes, other.data_to_send(2.0))), 2.0) == []  # nothing is coming any more


@pytest.mark.parametrize("kind", [FrameType.FORWARD, FrameType.FORWARD_WRITES])
@pytest.mark.parametrize("behind", [0, 3])
def test_a_forwarded_write_at_a_disk_that_hangs_holds_up_no_other_frame(kind: FrameType, behind: int) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk, data, written = Disk(), b"x" * MEBIBYTE, list[bytes]()
        async with two_ends() as (a, b):
            answer = b.received

            async def received(frame: Frame) -> None:
                if frame.type is kind:
                    visit(loop, disk.write, "")
                    written.append(bytes(frame.payload))
                await answer(frame)

            b.transport.on_frame = received
            held = asyncio.ensure_future(a.transport.request(Frame(kind, payload=data)))
            others = [a.transport.request(Frame(FrameType.READY)) for _ in range(behind)]  # in one receive with its end
            async with asyncio.timeout(5):
                await asyncio.gather(*others)
                for length in (0, 100, MEBIBYTE):
                    payload = b"y" * length
                    assert (await a.transport.request(Frame(FrameType.READY, payload=payload))).payload == payload
                assert not held.done()
                disk.answers.set()
                await held
            assert written == [data]

    run(main)
