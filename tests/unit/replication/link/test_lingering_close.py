"""The last frames of a link connection arrive although the peer is still sending, and the socket is closed in time."""

import asyncio
import contextlib
import time

import pytest

from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.link import lingering_close, transport
from target.testing.harness.waiting import wait_until
from tests.support.link_ends import MEBIBYTE, End, certificates, get_listen_address, two_ends

pytestmark = pytest.mark.sample("one case")

LONG_SECONDS = 60


@pytest.fixture(params=["plain", "tls"])
async def ends(request, tmp_path, monkeypatch):
    """The connecting and the listening end. The timeout ends no lingering close."""
    monkeypatch.setattr(lingering_close, "PEER_TIMEOUT_SECONDS", LONG_SECONDS)
    async with two_ends(certificates(tmp_path) if request.param == "tls" else None) as both:
        both[0].transport._dialer.cancel()  # a new connection would replace the reason
        yield both


def fall_behind(sender: End, receiver: End) -> None:
    """Fill the socket of ``sender``, and give it unread input."""
    receiver.stream.pause_reading()
    sender.stream.pause_reading()
    sender.transport.send(Frame(FrameType.PORT_GROUPS, payload=bytes(8 * MEBIBYTE)))
    receiver.connection.send(Frame(FrameType.PING), at_once=True)


def is_closed(stream: asyncio.Transport) -> bool:
    return stream.get_extra_info("socket").fileno() < 0


@pytest.mark.parametrize("order", [1, -1], ids=["dialer", "listener"])
async def test_refusal_arrives_behind_a_full_socket(ends, order):
    closing, peer = ends[::order]
    stream = closing.stream
    fall_behind(closing, peer)

    closing.transport.reconnect("the test does")
    peer.stream.resume_reading()

    await wait_until(lambda: not peer.transport.is_up, what="the link loss")
    assert peer.transport.down_reason.endswith("refuses the link: the test does")
    await wait_until(lambda: is_closed(stream), what="the close of the socket")


@pytest.mark.parametrize("order", [1, -1], ids=["dialer", "listener"])
async def test_stop_returns_after_the_peer_has_read_its_announcement(ends, order):
    closing, peer = ends[::order]
    fall_behind(closing, peer)

    closing.transport.is_stopping = True
    stopping = asyncio.create_task(closing.transport.stop())
    await wait_until(lambda: not closing.transport.is_up, what="the disconnect")
    peer.stream.resume_reading()
    await stopping

    assert peer.transport.has_peer_stopped


async def test_request_that_arrives_after_the_disconnect_is_not_executed(ends):
    a, b = ends
    connection = a.connection
    connection.disconnect("the test does")
    b.transport.send_request(Frame(FrameType.WRITE, payload=b"late"), lambda reply: None)

    await asyncio.wait_for(connection.wait_for_delivery(), LONG_SECONDS / 2)
    assert not a.handled


@pytest.mark.parametrize("unsent_bytes", [0, 8 * MEBIBYTE])
async def test_peer_that_never_reads_delays_the_stop_only_by_the_timeout(ends, unsent_bytes, monkeypatch):
    monkeypatch.setattr(lingering_close, "PEER_TIMEOUT_SECONDS", 0.05)
    a, b = ends
    stream = a.stream
    b.stream.pause_reading()
    a.transport.send(Frame(FrameType.PORT_GROUPS, payload=bytes(unsent_bytes)))

    await asyncio.wait_for(a.transport.stop(), LONG_SECONDS / 2)
    assert is_closed(stream)


async def test_connection_that_has_already_failed_does_not_delay_the_stop(ends):
    a, b = ends
    stream = a.stream
    b.stream.pause_reading()
    a.transport.reconnect("the test does")

    began = time.monotonic()
    await a.transport.stop()
    await wait_until(lambda: is_closed(stream), what="the close of the socket")
    assert time.monotonic() - began < LONG_SECONDS / 2


async def test_refused_clients_that_never_close_keep_a_bounded_number_of_sockets(ends):
    _, b = ends
    streams = set()
    with contextlib.ExitStack() as cleanup:
        for _ in range(4 * transport._MAX_UNAUTHENTICATED):
            known = set(b.transport.connections)
            _, writer = await asyncio.open_connection(*get_listen_address(b.transport))
            cleanup.callback(writer.close)
            await wait_until(lambda known=known: b.transport.connections.keys() - known, what="the connection")
            streams |= {each._transport for each in b.transport.connections if not each.is_established}

        limit = 2 * transport._MAX_UNAUTHENTICATED  # in the handshake, and lingering
        await wait_until(lambda: sum(not is_closed(each) for each in streams) == limit, what="the limit")
        assert b.transport.is_up
