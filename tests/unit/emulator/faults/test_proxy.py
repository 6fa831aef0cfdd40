"""The fault-injecting link proxy: forwarding, silent cut, reset, restore, one-way hold and delay."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from target.emulator.faults.proxy import CutMode, Direction, LinkProxy
from target.testing.harness.waiting import wait_until

SOON = 5.0
A_WHILE = 0.2


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()


@pytest.fixture
async def proxy() -> AsyncIterator[LinkProxy]:
    """A proxy in front of an echo server."""
    server = await asyncio.start_server(_echo, "127.0.0.1", 0)
    proxy = LinkProxy(server.sockets[0].getsockname()[:2])
    await proxy.listen()
    yield proxy
    await proxy.close()
    server.close()


async def round_trip(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, text: bytes) -> bytes:
    writer.write(text)
    async with asyncio.timeout(SOON):
        return await reader.readexactly(len(text))


async def dropped(reader: asyncio.StreamReader) -> bool:
    """Return True if the connection is closed or reset."""
    try:
        async with asyncio.timeout(SOON):
            return await reader.read(1) == b""
    except ConnectionError:
        return True


async def test_bytes_pass_both_ways_and_in_bulk(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    assert await round_trip(reader, writer, b"hello") == b"hello"
    bulk = bytes(range(256)) * 8192
    assert await round_trip(reader, writer, bulk) == bulk
    writer.close()
    await wait_until(lambda: proxy.connections == 0, what="the proxy closes the connection")


async def test_eof_is_forwarded(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    writer.write_eof()
    assert await dropped(reader)
    writer.close()


async def test_a_reset_drops_connections_and_refuses_new_ones(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    proxy.cut(CutMode.RESET)
    assert await dropped(reader)
    writer.close()
    late_reader, late_writer = await asyncio.open_connection(*proxy.address)
    assert await dropped(late_reader)
    late_writer.close()
    proxy.restore()
    reader, writer = await asyncio.open_connection(*proxy.address)
    assert await round_trip(reader, writer, b"again") == b"again"
    writer.close()


async def test_silent_cut_blocks_data_and_keeps_the_connection_open(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    proxy.cut(CutMode.SILENT)
    writer.write(b"lost")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(A_WHILE):
            await reader.read(1)
    assert proxy.connections == 1
    proxy.restore()
    assert await dropped(reader), "a connection from before the cut must not resume"
    writer.close()


@pytest.mark.parametrize("direction", Direction)
async def test_held_data_arrives_after_release(proxy: LinkProxy, direction: Direction) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    proxy.hold(direction)
    writer.write(b"late")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(A_WHILE):
            await reader.read(1)
    proxy.release()
    async with asyncio.timeout(SOON):
        assert await reader.readexactly(4) == b"late"
    writer.close()


async def test_close_does_not_cross_a_hold(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    proxy.hold(*Direction)
    writer.write_eof()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(A_WHILE):
            await reader.read(1)
    proxy.release()
    assert await dropped(reader)
    writer.close()


async def test_delay_applies_in_both_directions(proxy: LinkProxy) -> None:
    proxy.delay = A_WHILE / 2  # each way
    reader, writer = await asyncio.open_connection(*proxy.address)
    began = asyncio.get_running_loop().time()
    assert await round_trip(reader, writer, b"x") == b"x"
    assert asyncio.get_running_loop().time() - began >= A_WHILE
    writer.close()


async def test_delay_does_not_limit_the_data_in_flight(proxy: LinkProxy) -> None:
    proxy.delay = 3600
    _, writer = await asyncio.open_connection(*proxy.address)
    writer.write(bytes(32 << 20))  # more than the sockets can buffer
    async with asyncio.timeout(4 * SOON):
        await writer.drain()
    writer.transport.abort()


async def test_data_does_not_overtake_when_the_delay_ends(proxy: LinkProxy) -> None:
    proxy.delay = A_WHILE
    reader, writer = await asyncio.open_connection(*proxy.address)
    writer.write(b"first")
    await asyncio.sleep(A_WHILE / 2)
    proxy.delay = 0
    writer.write(b"second")
    async with asyncio.timeout(SOON):
        assert await reader.readexactly(11) == b"firstsecond"
    writer.close()


async def test_delayed_data_arrives_before_the_close(proxy: LinkProxy) -> None:
    def send_and_close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"goodbye")
        writer.close()

    async with await asyncio.start_server(send_and_close, "127.0.0.1", 0) as server:
        proxy.target = server.sockets[0].getsockname()[:2]
        proxy.delay = A_WHILE
        reader, writer = await asyncio.open_connection(*proxy.address)
        async with asyncio.timeout(SOON):
            assert await reader.read() == b"goodbye"
        writer.close()


async def test_unreachable_server_drops_the_client() -> None:
    gone = await asyncio.start_server(_echo, "127.0.0.1", 0)
    address = gone.sockets[0].getsockname()[:2]
    gone.close()
    await gone.wait_closed()
    proxy = LinkProxy(address)
    await proxy.listen()
    reader, writer = await asyncio.open_connection(*proxy.address)
    assert await dropped(reader)
    writer.close()
    await proxy.close()


async def test_silent_cut_drops_the_oldest_connection_at_the_limit(
    proxy: LinkProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("target.emulator.faults.proxy._MAX_CONNECTIONS", 1)
    oldest = await asyncio.open_connection(*proxy.address)
    assert await round_trip(*oldest, b"a") == b"a"

    proxy.cut(CutMode.SILENT)
    newest = await asyncio.open_connection(*proxy.address)
    assert await dropped(oldest[0])
    proxy.release()
    assert await round_trip(*newest, b"b") == b"b"
    for _, writer in oldest, newest:
        writer.close()


async def test_close_drops_a_stalled_connection(proxy: LinkProxy) -> None:
    reader, writer = await asyncio.open_connection(*proxy.address)
    await round_trip(reader, writer, b"x")
    proxy.cut(CutMode.SILENT)

    async with asyncio.timeout(SOON):
        await proxy.close()

    assert await dropped(reader)
    writer.close()


async def test_cut_resets_a_connection_whose_relay_has_not_started(
    proxy: LinkProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_relay = proxy._relays.add
    relays = []  # they keep their connections from the garbage collector

    def add_and_cut(relay: asyncio.Task[None]) -> None:
        relays.append(relay)
        add_relay(relay)
        proxy.cut(CutMode.RESET)

    monkeypatch.setattr(proxy._relays, "add", add_and_cut)
    reader, writer = await asyncio.open_connection(*proxy.address)
    assert await dropped(reader)
    writer.close()
