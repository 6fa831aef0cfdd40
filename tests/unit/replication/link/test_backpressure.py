"""Link backpressure: the backlog of unread answers is bounded, and a peer that does read stays connected."""

import asyncio
import socket
from pathlib import Path

import pytest

from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.link import connection
from target.replication.link.connection import MAX_INFLIGHT_READS, AnswerBacklog
from target.replication.link.interface import LinkDown
from target.testing.harness.waiting import wait_until
from tests.support.link_ends import MEBIBYTE, End, certificates, two_ends

pytestmark = pytest.mark.sample("one case")

LIMIT = 2 * MEBIBYTE


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "MAX_BACKLOG_BYTES", LIMIT)


def stop_reading(end: End, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop reading from the socket of ``end``, even if its connection tries to resume."""
    end.stream.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 20_000)
    end.stream.pause_reading()
    monkeypatch.setattr(end.stream, "resume_reading", lambda: None)


def send_write(end: End, length: int) -> asyncio.Future[Frame]:
    return asyncio.ensure_future(end.transport.request(Frame(FrameType.WRITE, payload=bytes(length))))


@pytest.mark.parametrize("with_tls", [False, True])
@pytest.mark.parametrize(("length", "at_once"), [(500, 100), (MEBIBYTE // 2, 1)])
async def test_peer_that_never_reads_answers_is_disconnected(
    length: int,
    at_once: int,
    with_tls: bool,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The link must also reconnect afterwards."""
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        b.stream.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)
        cut = b.connection
        stream = b.stream
        stop_reading(a, monkeypatch)
        answers: list[asyncio.Future[Frame]] = []
        async with asyncio.timeout(30):
            while not cut.closed.done():
                answers += [send_write(a, length) for _ in range(at_once)]
                await asyncio.sleep(0)
                # The margin covers one more answer and the data that TLS buffers before it pauses the writer.
                assert sum(map(len, cut._unsent)) + stream.get_write_buffer_size() < LIMIT + 2 * MEBIBYTE
        assert "is down: the peer sends requests but does not read the answers" in caplog.text
        assert with_tls or stream.get_write_buffer_size() == 0  # the TLS buffer is freed with the transport
        monkeypatch.undo()
        a.stream.abort()
        for answer in await asyncio.gather(*answers, return_exceptions=True):
            assert isinstance(answer, LinkDown | Frame)
        await wait_until(lambda: a.transport.is_up and b.transport.is_up, what="the link up again")
        assert (await send_write(a, 1)).payload == b"\0"


@pytest.mark.parametrize("with_tls", [False, True])
async def test_slow_reader_is_not_disconnected(with_tls: bool, tmp_path: Path) -> None:
    """Neither the total size of the answers nor this array's own requests count against the limit."""
    async with two_ends(certificates(tmp_path) if with_tls else None) as (a, b):
        for end in (a, b):
            end.stream.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)

        async def answer_briefly(frame: Frame) -> None:
            a.transport.send(Frame(FrameType.ANSWER, request=frame.request))

        a.transport.on_frame = answer_briefly
        connection = b.connection
        was_behind = False
        async with asyncio.timeout(60):
            own = [send_write(b, MEBIBYTE) for _ in range(8)]  # over the limit, but requests do not count
            waiting = [send_write(a, MEBIBYTE // 8) for _ in range(8)]
            for _ in range(100):
                assert len((await waiting.pop(0)).payload) == MEBIBYTE // 8
                waiting.append(send_write(a, MEBIBYTE // 8))
                was_behind |= connection.is_congested
            await asyncio.gather(*own, *waiting)
        assert was_behind and b.connection is connection and not connection.closed.done()


def test_sent_answers_leave_the_backlog() -> None:
    unread = AnswerBacklog()
    answer = Frame(FrameType.ANSWER, payload=bytes(MEBIBYTE))
    for _ in range(3):
        unread.add(answer)
        unread.on_queued(MEBIBYTE)
    assert unread.is_over_limit
    unread.on_queued(100 * MEBIBYTE)  # this array's own requests
    unread.set_unsent_bytes(103 * MEBIBYTE)
    assert unread.is_over_limit
    unread.set_unsent_bytes(101 * MEBIBYTE)
    assert not unread.is_over_limit
    for _ in range(3):
        unread.add(answer)
    assert unread.is_over_limit
    unread.set_unsent_bytes(0)
    assert not unread.is_over_limit


async def test_read_requests_in_flight_are_limited() -> None:
    """The limit keeps the peer's backlog of answers far below the size at which it disconnects."""
    async with two_ends() as (a, b):
        b.released.clear()
        reads = [
            asyncio.ensure_future(a.transport.request(Frame(FrameType.READ))) for _ in range(2 * MAX_INFLIGHT_READS)
        ]
        await wait_until(lambda: len(b.handled) == MAX_INFLIGHT_READS, what="the in-flight limit")
        b.released.set()
        await asyncio.gather(*reads)
        assert len(b.handled) == 2 * MAX_INFLIGHT_READS
        b.released.clear()
        reads = [
            asyncio.ensure_future(a.transport.request(Frame(FrameType.READ))) for _ in range(2 * MAX_INFLIGHT_READS)
        ]
        await wait_until(lambda: len(b.handled) == 3 * MAX_INFLIGHT_READS, what="the in-flight limit")
        a.connection.disconnect("the test does")
        b.released.set()
        ended = await asyncio.gather(*reads, return_exceptions=True)
        assert all(isinstance(each, LinkDown) for each in ended)
        await wait_until(lambda: a.transport.is_up and b.transport.is_up, what="the link up again")
        assert len(b.handled) == 3 * MAX_INFLIGHT_READS  # none on the new connection


async def test_unsent_data_is_discarded_after_disconnect_from_a_peer_that_never_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("target.replication.link.lingering_close.PEER_TIMEOUT_SECONDS", 0.05)
    async with two_ends() as (a, b):
        stop_reading(b, monkeypatch)
        stream = a.stream
        answer = send_write(a, 8 * MEBIBYTE)
        await asyncio.sleep(0)
        a.connection.disconnect("the test does")
        assert stream.get_write_buffer_size()
        await wait_until(lambda: not stream.get_write_buffer_size(), what="an empty write buffer")
        with pytest.raises(LinkDown):
            await answer
        monkeypatch.undo()
        b.stream.abort()
