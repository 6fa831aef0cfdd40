"""The replication link: handshake, refusal reasons, timeouts, pings, and matching of answers to requests."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.timeouts import (
    FAILOVER_PEER_TIMEOUT_SECONDS,
    PEER_REQUEST_STALL_SECONDS,
    PEER_TIMEOUT_SECONDS,
    PING_INTERVAL_SECONDS,
)
from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, VERSIONS, AdvertisedPair, Hello, PairsUpdate
from storage_model.protocol.link_frames import HEADER_LENGTH, Answer, Frame, FrameStream, FrameType
from storage_model.volume import MediumFailure
from target.replication.link import protocol
from target.replication.link.connection import LinkConnection
from target.replication.link.interface import LinkDown
from target.replication.link.protocol import LinkFailed, LinkOpened, LinkProtocol
from target.replication.link.transport import LinkTransport
from target.testing.harness.waiting import wait_until
from tests.support.link_ends import get_listen_address

pytestmark = pytest.mark.sample("one case")

ADVERTISED = AdvertisedPair("quorum0", 10, 1 << 20, 512, True)
HELLO_A = Hello("30095", "30096", (ADVERTISED,))
HELLO_B = Hello("30096", "30095", ())


def wire(frame: Frame) -> bytes:
    return b"".join(bytes(part) for part in frame.encode())


def handshake(hello: Hello) -> bytes:
    return wire(hello.to_frame()) + wire(Frame(FrameType.ACCEPT))


def sent(end: LinkProtocol, now: float = 0.0) -> bytes:
    return b"".join(bytes(part) for part in end.data_to_send(now))


def frames(end: LinkProtocol, now: float = 0.0) -> list[Frame]:
    return FrameStream().receive_data(sent(end, now))


def opened(now: float = 0.0) -> tuple[LinkProtocol, LinkProtocol]:
    a = LinkProtocol(HELLO_A, now)
    b = LinkProtocol(HELLO_B, now)
    for _ in range(2):
        a.receive_data(sent(b, now), now)
        b.receive_data(sent(a, now), now)
    return a, b


# ------------------------------------------------------------------------------------------- sans-IO protocol


def test_handshake_opens_both_ends() -> None:
    a = LinkProtocol(HELLO_A, 0)
    b = LinkProtocol(HELLO_B, 0)
    assert b.receive_data(sent(a), 0) == []
    assert a.receive_data(sent(b), 0) == [LinkOpened(HELLO_B)]
    assert b.receive_data(sent(a), 0) == [LinkOpened(HELLO_A)]
    a.send(Frame(FrameType.FLUSH, request=7))
    assert b.receive_data(sent(a), 0) == [Frame(FrameType.FLUSH, request=7)]


def test_link_does_not_open_at_an_array_that_its_peer_refuses() -> None:
    a = LinkProtocol(HELLO_A, 0)
    b = LinkProtocol(HELLO_B, 0, "the identity of a lost array")
    assert a.receive_data(sent(b), 0) == []
    b.receive_data(sent(a), 0)
    assert [type(event) for event in a.receive_data(sent(b), 0)] == [LinkFailed]


def test_link_opens_at_neither_end_if_one_direction_drops_large_packets() -> None:
    a = LinkProtocol(HELLO_A, 0)
    b = LinkProtocol(HELLO_B, 0)
    assert a.receive_data(sent(b), 0) == []
    assert b.receive_data(sent(a)[:9000], 0) == []
    assert a.receive_data(sent(b), 0) == []
    for end in (a, b):
        (event,) = end.handle_deadline(PEER_TIMEOUT_SECONDS)
        assert isinstance(event, LinkFailed) and "MTU" in event.reason


def test_highest_common_version_is_chosen() -> None:
    a = LinkProtocol(Hello("30095", "30096", (), (1, 2, 3, 7)), 0)
    a.receive_data(handshake(Hello("30096", "30095", (), (3, 1, 2, 9))), 0)
    assert a.version == 3


def test_frames_that_come_with_the_hello_are_not_lost() -> None:
    data = handshake(HELLO_B) + wire(Frame(FrameType.PAIR_STATUS, 10))
    assert LinkProtocol(HELLO_A, 0).receive_data(data, 0) == [
        LinkOpened(HELLO_B),
        Frame(FrameType.PAIR_STATUS, 10),
    ]


NO_VERSION = (
    "no common version of the link protocol: the refused array supports {}, "
    f"the refusing one {list(VERSIONS)}; install the same release of pairvol at both sites"
)


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (Hello("30097", "30095", ()), "array 30097 is at the other end, but array 30096 is the configured peer"),
        (Hello("30096", "30099", ()), "array 30096 expects array 30099, this is array 30095"),
        (Hello("30096", "30095", (), (3, 99)), NO_VERSION.format([3, 99])),
        (Hello("30096", "30095", (), ()), NO_VERSION.format([])),
        (
            Hello("30096", "30095", (), required_features=("key",)),
            "array 30096 requires features that this array does not support: ['key']",
        ),
    ],
)
def test_refused_hello_gives_the_reason_to_both_ends(hello: Hello, reason: str) -> None:
    a = LinkProtocol(HELLO_A, 0)
    sent(a)
    assert a.receive_data(wire(hello.to_frame()), 0) == [LinkFailed(reason)]
    (refused,) = frames(a)
    assert (refused.type, bytes(refused.payload).decode()) == (FrameType.REFUSED, reason)
    peer = LinkProtocol(hello, 0)
    assert peer.receive_data(wire(refused), 0) == [LinkFailed(f"the peer refuses the link: {reason}")]
    assert a.receive_data(wire(hello.to_frame()), 0) == peer.receive_data(wire(refused), 0) == []
    assert a.next_deadline() is peer.next_deadline() is None


@pytest.mark.parametrize(("known", "accepted"), [(None, True), ("mine", True), ("other", False), ("", False)])
def test_peer_with_a_changed_identity_is_refused(known: str | None, accepted: bool) -> None:
    """An array that lost its state has lost its votes, so an epoch could be committed twice (invariant I1)."""
    hello = Hello("30096", "30095", (), identity="mine")
    (event,) = LinkProtocol(HELLO_A, 0, known).receive_data(handshake(hello), 0)
    assert isinstance(event, LinkOpened if accepted else LinkFailed)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (wire(Frame(FrameType.PING)), "PING before HELLO"),
        (wire(Frame(FrameType.ANSWER, request=1)), "ANSWER before HELLO"),
        (wire(Frame(FrameType.HELLO, payload=b"x")), "HELLO cannot be read: not JSON"),
        (b"GET / HTTP/1.1\r\nHost: 127.0.0.1:3262\r\n\r\n", "not a remote-copy frame"),
        (wire(Frame(FrameType.HELLO, payload=bytes(MAX_HELLO_LENGTH + 1)))[:HEADER_LENGTH], "frame of "),
        *[
            (wire(HELLO_B.to_frame()) + wire(Frame(kind)), f"{kind.name} before ACCEPT")
            for kind in FrameType
            if kind not in (FrameType.ACCEPT, FrameType.REFUSED)
        ],
        (handshake(HELLO_B) * 2, "a second HELLO"),
    ],
)
def test_invalid_handshake_is_refused(data: bytes, reason: str) -> None:
    (event,) = LinkProtocol(HELLO_A, 0).receive_data(data, 0)
    assert isinstance(event, LinkFailed) and event.reason.startswith(reason)


def test_refusal_reason_from_the_peer_is_sanitized_and_truncated() -> None:
    refused = Frame(FrameType.REFUSED, payload=b"\x1b[2J\n" + b"x" * 10_000 + b"\xff")
    (event,) = LinkProtocol(HELLO_A, 0).receive_data(wire(refused), 0)
    assert isinstance(event, LinkFailed)
    assert event.reason.isprintable() and len(event.reason) < 400


def test_corrupt_frame_fails_an_open_link() -> None:
    a, _ = opened()
    data = bytearray(wire(Frame(FrameType.WRITE, payload=b"data")))
    data[-1] ^= 1
    (event,) = a.receive_data(data, 0)
    assert isinstance(event, LinkFailed) and "CRC32C" in event.reason
    assert frames(a)[-1].type is FrameType.REFUSED


def test_acknowledgements_are_batched_without_reordering() -> None:
    a, b = opened()
    sent(a), sent(b)
    for request in (1, 2, 0xFFFFFFFF):
        a.acknowledge(request)
    a.send(Frame(FrameType.FLUSH, request=7))
    a.acknowledge(4)
    assert b.receive_data(sent(a), 0) == [
        *(Frame(FrameType.ANSWER, request=request) for request in (1, 2, 0xFFFFFFFF)),
        Frame(FrameType.FLUSH, request=7),
        Frame(FrameType.ANSWER, request=4),
    ]


def test_malformed_answers_frame_fails_the_link() -> None:
    a, _ = opened()
    (event,) = a.receive_data(wire(Frame(FrameType.ANSWERS, payload=b"12345")), 0)
    assert event == LinkFailed("ANSWERS with a payload of 5 bytes is malformed: expected a multiple of 4 bytes")


def test_first_active_active_pair_shortens_the_timeout_of_an_open_link() -> None:
    a, _ = opened()
    a.has_auto_failover = True
    (event,) = a.handle_deadline(FAILOVER_PEER_TIMEOUT_SECONDS)
    assert isinstance(event, LinkFailed)


def test_silence_ends_the_link_and_pings_prevent_it() -> None:
    a, b = opened()
    sent(a), sent(b)
    now = 0.0
    for _ in range(20):  # only pings, for much longer than the timeout
        now = a.next_deadline() or 0
        assert now <= b.next_deadline()  # type: ignore[operator]
        for link, other in ((a, b), (b, a)):
            assert link.handle_deadline(now) == []
            ping = sent(link, now)
            assert ping == wire(Frame(FrameType.PING))
            assert other.receive_data(ping, now) == []
    assert now == 20 * PING_INTERVAL_SECONDS
    assert a.handle_deadline(now + PEER_TIMEOUT_SECONDS - 0.01) == []
    (event,) = a.handle_deadline(now + PEER_TIMEOUT_SECONDS)
    assert isinstance(event, LinkFailed) and "no data received" in event.reason
    assert a.next_deadline() is None and a.handle_deadline(now + 10) == []


def test_deadlines_are_never_in_the_past_once_handled() -> None:
    """A deadline in the past would make the timer spin."""
    for link in (LinkProtocol(HELLO_A, 0), opened()[0]):
        now = 0.0
        while (deadline := link.next_deadline()) is not None:
            assert deadline > now or now == 0.0
            now = deadline
            link.handle_deadline(now)
            link.data_to_send(now)


def test_trickled_hello_times_out() -> None:
    link = LinkProtocol(HELLO_A, 0)
    hello = wire(HELLO_B.to_frame())
    for index in range(3):
        assert link.receive_data(hello[index : index + 1], float(index)) == []
    (event,) = link.handle_deadline(PEER_TIMEOUT_SECONDS)
    assert isinstance(event, LinkFailed) and "no HELLO" in event.reason


# ------------------------------------------------------------------------------------------- over real sockets


class End:
    """A link transport with handlers that the test can block."""

    def __init__(self, hello: Hello) -> None:
        self.transport = LinkTransport(hello, self.opened, self.lost, self.received, is_peer_new=lambda: False)
        self.up = asyncio.Event()
        self.down = asyncio.Event()
        self.let = asyncio.Event()
        self.let.set()
        self.let_loss = asyncio.Event()
        self.let_loss.set()
        self.handling: asyncio.Queue[Frame] = asyncio.Queue()
        self.events: list[str] = []

    def opened(self, hello: Hello) -> None:
        self.events.append("opened")
        self.up.set()

    async def lost(self, reason: str) -> None:
        self.up.clear()
        self.events.append("losing")
        await self.let_loss.wait()
        self.events.append("lost")
        self.down.set()

    async def received(self, frame: Frame) -> None:
        self.handling.put_nowait(frame)
        if bytes(frame.payload) == b"fail":
            raise RuntimeError("a bug")
        if bytes(frame.payload) == b"full":
            raise MediumFailure("the record cannot be written")
        await self.let.wait()
        self.transport.send(Frame(FrameType.ANSWER, request=frame.request, payload=b"re: " + bytes(frame.payload)))


@contextlib.asynccontextmanager
async def two_ends() -> AsyncIterator[tuple[End, End, int]]:
    a = End(HELLO_A)
    b = End(HELLO_B)
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    port = get_listen_address(b.transport)[1]
    await a.transport.start(("127.0.0.1", 0), ("127.0.0.1", port))
    async with asyncio.timeout(20):
        await asyncio.gather(a.up.wait(), b.up.wait())
        try:
            yield a, b, port
        finally:
            for end in (a, b):
                end.let.set()
                end.let_loss.set()
                await end.transport.stop()


def break_connection(end: End) -> None:
    assert end.transport._connection is not None
    end.down.clear()
    end.transport._connection.disconnect("the test breaks it")


async def test_answers_are_matched_to_their_requests() -> None:
    async with two_ends() as (a, b, _):
        requests = [Frame(FrameType.WRITE, payload=str(number).encode()) for number in range(20)]
        replies = await asyncio.gather(*(a.transport.request(frame) for frame in requests))
        assert [bytes(reply.payload) for reply in replies] == [b"re: %d" % number for number in range(20)]
        assert bytes((await b.transport.request(Frame(FrameType.FLUSH))).payload) == b"re: "


async def test_pair_added_during_the_handshake_restarts_the_handshake_of_its_whole_group() -> None:
    """The peer has blocked all pairs of the group, because the HELLO lacked one of them."""
    old = replace(ADVERTISED, name="db", group="shop"), replace(ADVERTISED, name="mail", group="office")
    versions = iter([old])
    a = End(HELLO_A)
    b = End(HELLO_B)
    a.transport._get_pairs = lambda: next(versions, (*old, replace(ADVERTISED, name="logs", group="shop")))
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    await a.transport.start(("127.0.0.1", 0), get_listen_address(b.transport))
    try:
        frame = await asyncio.wait_for(b.handling.get(), 20)
    finally:
        await asyncio.gather(a.transport.stop(), b.transport.stop())
    assert set(PairsUpdate.decode(frame.payload).changed) == {"db", "logs"}


async def test_pending_request_fails_with_link_down_on_disconnect() -> None:
    async with two_ends() as (a, b, _):
        b.let.clear()
        answer = a.transport.request(Frame(FrameType.WRITE))
        await b.handling.get()
        break_connection(a)
        with pytest.raises(LinkDown):
            await answer
        assert not a.transport.is_up
        with pytest.raises(LinkDown):
            await a.transport.request(Frame(FrameType.WRITE))
        await asyncio.gather(a.up.wait(), b.up.wait())


async def test_answer_from_an_old_connection_is_not_sent_on_the_new_one() -> None:
    """Request IDs restart on each connection, so the late answer would acknowledge another request, such as a vote."""
    async with two_ends() as (a, b, _):
        b.let.clear()
        old = a.transport.request(Frame(FrameType.WRITE, payload=b"old"))
        await b.handling.get()
        break_connection(a)
        with pytest.raises(LinkDown):
            await old
        await asyncio.gather(a.down.wait(), b.down.wait())
        await asyncio.gather(a.up.wait(), b.up.wait())
        new = asyncio.ensure_future(a.transport.request(Frame(FrameType.WRITE, payload=b"new")))
        await b.handling.get()
        b.let.set()
        assert bytes((await new).payload) == b"re: new"


async def test_stalled_request_is_answered_with_disk_stalled() -> None:
    late: list[int] = []
    async with two_ends() as (a, b, _):
        b.transport.on_disk_stall = late.append
        b.let.clear()
        before = time.monotonic()
        answer = a.transport.request(Frame(FrameType.WRITE, pair=7))
        await b.handling.get()
        connection = b.transport._connection
        assert connection is not None
        b.transport.time_out_stalled(connection, before + PEER_REQUEST_STALL_SECONDS - 0.1)
        assert not late
        b.transport.time_out_stalled(connection, time.monotonic() + PEER_REQUEST_STALL_SECONDS)
        assert (await answer).flags == Answer.DISK_STALLED and late == [7]


async def test_read_whose_answer_waits_for_a_full_link_does_not_time_out() -> None:
    async with two_ends() as (a, b, _):
        b.let.clear()
        answer = asyncio.ensure_future(a.transport.request(Frame(FrameType.READ, pair=7)))
        b.transport.on_answer_ready((await b.handling.get()).request)
        at_a = a.transport._connection
        at_b = b.transport._connection
        later = time.monotonic() + 60
        assert at_a is not None and at_b is not None
        b.transport.time_out_stalled(at_b, later)
        at_a._check_timeouts(later)
        b.let.set()
        assert (await answer).flags == Answer.DONE


@pytest.mark.parametrize("dials", [True, False])
async def test_offline_array_keeps_the_link_down_until_it_is_online_again(
    dials: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with two_ends() as (a, b, _):
        end = a if dials else b
        end.transport.set_offline("its disks do not answer")
        await asyncio.gather(a.down.wait(), b.down.wait())
        caplog.clear()
        if not dials:
            await wait_until(lambda: "its disks do not answer" in caplog.text, what="the peer is refused")
        assert not (a.up.is_set() or b.up.is_set())
        end.transport.set_offline("")
        await asyncio.gather(a.up.wait(), b.up.wait())


async def test_link_is_down_as_soon_as_the_array_is_offline() -> None:
    """Otherwise the array could still confirm a suspension that it cannot save."""
    async with two_ends() as (a, _, _):
        a.transport.set_offline("its state directory has failed")

        assert not a.transport.is_up


async def test_handler_that_fails_breaks_its_own_connection_only(caplog: pytest.LogCaptureFixture) -> None:
    async with two_ends() as (a, b, _):
        with pytest.raises(LinkDown, match="internal error"):
            await a.transport.request(Frame(FrameType.WRITE, payload=b"fail"))
        await asyncio.gather(a.down.wait(), b.down.wait())
        await asyncio.gather(a.up.wait(), b.up.wait())
        assert bytes((await a.transport.request(Frame(FrameType.WRITE))).payload) == b"re: "
    assert "could not be handled" in caplog.text


async def test_disk_failure_in_a_handler_is_logged_without_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    """A vote that cannot be saved on a full disk is not a bug."""
    async with two_ends() as (a, b, _):
        with pytest.raises(LinkDown, match="disk failure while handling a request"):
            await a.transport.request(Frame(FrameType.PROPOSE, payload=b"full"))
        await asyncio.gather(a.down.wait(), b.down.wait())
        await asyncio.gather(a.up.wait(), b.up.wait())
    assert "failed on a local disk: the record cannot be written" in caplog.text
    assert "Traceback" not in caplog.text


async def test_new_connection_is_refused_until_the_link_loss_is_handled() -> None:
    """A reconnects while B still considers the old, half-open connection alive."""
    async with two_ends() as (_, b, port):
        b.let_loss.clear()
        b.up.clear()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(handshake(HELLO_A))
        received = b""
        while data := await reader.read(4096):
            received += data
        writer.close()
        assert FrameStream().receive_data(received)[-1].type is FrameType.REFUSED
        assert b.events == ["opened", "losing"]
        b.let_loss.set()
        await b.up.wait()
        assert b.events == ["opened", "losing", "lost", "opened"]


async def test_stop_fails_pending_requests() -> None:
    """This stops the dialing end, whose dialer task waits for the connection to close."""
    async with two_ends() as (a, b, _):
        b.let.clear()
        answer = asyncio.ensure_future(a.transport.request(Frame(FrameType.WRITE)))
        await b.handling.get()
        async with asyncio.timeout(5):
            await a.transport.stop()
            with pytest.raises(LinkDown):
                await answer
        assert not a.transport.is_up


async def test_garbage_connection_is_refused_and_the_link_stays_up() -> None:
    async with two_ends() as (a, b, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"\0" * 100)
        received = b""
        while data := await reader.read(4096):
            received += data
        writer.close()
        assert FrameStream().receive_data(received)[-1].type is FrameType.REFUSED
        assert a.transport.is_up and b.transport.is_up and b.events == ["opened"]
        assert a.transport.version == b.transport.version == a.transport.hello.versions[-1]


async def test_idle_link_stays_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "PING_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(protocol, "PEER_TIMEOUT_SECONDS", 0.5)
    async with two_ends() as (a, b, _):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(a.down.wait(), 1.2)
        assert a.events == b.events == ["opened"]


async def test_silent_peer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "PEER_TIMEOUT_SECONDS", 0.1)  # shorter than the interval between pings
    async with two_ends() as (a, b, _):
        await asyncio.gather(a.down.wait(), b.down.wait())


def test_the_lower_serial_number_dials() -> None:
    async def nothing(_: object) -> None:
        return

    assert LinkTransport(HELLO_A, lambda hello: None, nothing, nothing, is_peer_new=lambda: False).is_dialer
    assert not LinkTransport(HELLO_B, lambda hello: None, nothing, nothing, is_peer_new=lambda: False).is_dialer


async def test_connection_that_is_accepted_just_before_the_close_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    link = End(HELLO_B).transport
    await link.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    reasons: list[str] = []
    disconnect = LinkConnection.disconnect

    def record(connection: LinkConnection, reason: str) -> None:
        reasons.append(reason)
        disconnect(connection, reason)

    monkeypatch.setattr(LinkConnection, "disconnect", record)
    with socket.create_connection(get_listen_address(link)):
        # In one iteration, a timer that is due runs after the callbacks of the readable sockets.
        asyncio.get_running_loop().call_later(0, link.close)
        await wait_until(lambda: reasons, what="the disconnection")

    assert reasons == ["this array is shutting down"]
    await link.stop()
