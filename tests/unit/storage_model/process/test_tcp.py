"""TCP connections: to the addresses of a name, and on loopback, where they use Reno to avoid TCP pacing."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing

import pytest

from initiator_shim.control_session import ControlSession
from initiator_shim.portal import ShimPortal
from storage_model.options.address import Address, is_loopback
from storage_model.process import host_name
from storage_model.process.tcp import close_server, connect, get_remote_host, listen
from target.testing.harness.waiting import wait_until
from tests.support.name_server import NAME, NameServer, serve_name
from tests.support.relay_bench import HOST_NAME, TARGET, login_request, wire


def congestion_control(transport: asyncio.BaseTransport | None) -> bytes:
    assert transport is not None
    sock: socket.socket = transport.get_extra_info("socket")
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


def default_congestion_control() -> bytes:
    """Return the system's default congestion control algorithm."""
    with socket.socket() as sock:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


@pytest.mark.parametrize(
    ("host", "expected"),
    [("127.0.0.1", True), ("127.1.2.3", True), ("::1", True), ("10.0.0.1", False), ("::", False), ("0.0.0.0", False),
     ("localhost", False), ("array.example", False), ("", False)],
)  # fmt: skip
def test_only_literal_loopback_addresses_count_as_loopback(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


@pytest.fixture
def name_server() -> Iterator[NameServer]:
    with serve_name() as server:
        yield server


async def find_reached_address(host: str, port: int) -> str:
    async with asyncio.timeout(10):
        transport, _ = await connect(asyncio.Protocol, host, port)
    with closing(transport):
        return get_remote_host(transport)


def no_control(target_name: str) -> ControlSession:
    raise AssertionError(f"a control session with {target_name}")


@asynccontextmanager
async def shim_of(array: Address, listen: str) -> AsyncIterator[tuple[ShimPortal, Address]]:
    portal = ShimPortal(array, 3.0, {TARGET: None}, no_control)  # type: ignore[dict-item]
    try:
        yield portal, await portal.listen(Address(listen, 0))
    finally:
        await portal.stop()


async def logged_in(portal: ShimPortal, address: Address) -> tuple[asyncio.StreamWriter, bytes, bytes]:
    """Start a login. Return the host's writer and the congestion control of the shim's host and array sockets."""
    _, writer = await asyncio.open_connection("127.0.0.1", address.port)
    writer.write(wire(login_request({"InitiatorName": HOST_NAME, "TargetName": TARGET})))
    await wait_until(lambda: portal._connections, what="the host")
    (connection,) = portal._connections
    await wait_until(lambda: connection._array_side.transport, what="the array")
    host_side = connection.host_side.transport
    array_side = connection._array_side.transport
    return writer, congestion_control(host_side), congestion_control(array_side)


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("listen", ["127.0.0.1", "0.0.0.0"])
async def test_only_loopback_sockets_override_the_default_congestion_control(name: str, listen: str) -> None:
    async def close_at_eof(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    array = await asyncio.start_server(close_at_eof, "127.0.0.1", 0)
    async with array, shim_of(Address(name, array.sockets[0].getsockname()[1]), listen) as (portal, address):
        writer, host_side, array_side = await logged_in(portal, address)
        writer.close()
        await wait_until(lambda: not portal._connections, what="the end")
    assert host_side == (b"reno" if listen == "127.0.0.1" else default_congestion_control())
    assert array_side == b"reno"


async def test_congestion_control_is_set_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterwards would be too late, because BBR would already have enabled pacing."""
    loop = asyncio.get_running_loop()
    chosen: list[bytes] = []
    sock_connect = loop.sock_connect

    async def watched(sock: socket.socket, address: tuple[str, int]) -> None:
        chosen.append(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0"))
        await sock_connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", watched)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        transport, _ = await connect(asyncio.Protocol, *listening.getsockname())
        transport.close()
    assert chosen == [b"reno"]


async def test_a_refused_connection_leaves_no_socket_behind() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and not listening
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(3):
            with pytest.raises(ConnectionRefusedError):
                await connect(asyncio.Protocol, *taken.getsockname())
        assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.system  # needs an IPv6 loopback address
async def test_ipv6_loopback_connects() -> None:
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as listening:
        assert await find_reached_address("::1", listening.getsockname()[1]) == "::1"


async def test_second_address_is_reached_if_the_first_drops_packets(name_server: NameServer) -> None:
    name_server.addresses = ["127.0.0.2", "127.0.0.3"]

    # Linux drops a SYN while the listen queue is full.
    with socket.create_server(("127.0.0.2", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        port = full.getsockname()[1]
        with socket.create_server(("127.0.0.3", port)):
            assert await find_reached_address(NAME, port) == "127.0.0.3"


async def test_name_whose_addresses_all_refuse_raises_connection_refused(name_server: NameServer) -> None:
    name_server.addresses = ["127.0.0.2", "127.0.0.3"]
    with pytest.raises(ConnectionRefusedError):
        await find_reached_address(NAME, 1)


async def test_connection_follows_a_name_and_needs_no_name_server_afterwards(
    name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("0.0.0.0", 0)) as listening:
        port = listening.getsockname()[1]
        with pytest.raises(socket.gaierror):
            await find_reached_address(NAME, port)

        for address in ("127.0.0.2", "127.0.0.3"):
            name_server.addresses = [address]
            assert await find_reached_address(NAME, port) == address

        name_server.addresses = []
        assert await find_reached_address(NAME, port) == "127.0.0.3"

        monkeypatch.setattr(host_name, "REFRESH_TIMEOUT_SECONDS", 0.01)
        name_server.is_responding.clear()
        lookups = name_server.lookups
        for _ in range(3):
            assert await find_reached_address(NAME, port) == "127.0.0.3"
        assert name_server.lookups <= lookups + 1


async def test_connection_that_is_accepted_just_before_the_close_reaches_its_protocol() -> None:
    transports: list[asyncio.BaseTransport] = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transports.append(transport)
            transport.close()

    server = await listen(Recorder, "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname()):
        # In one iteration, a timer that is due runs after the callbacks of the readable sockets.
        asyncio.get_running_loop().call_later(0, close_server, server)
        await wait_until(lambda: transports, what="the connection")


async def test_closed_server_frees_its_port_at_once() -> None:
    server = await listen(asyncio.Protocol, "127.0.0.1", 0)
    address = server.sockets[0].getsockname()

    close_server(server)

    socket.create_server(address).close()
    await server.wait_closed()


async def test_shim_closes_a_connection_that_it_has_accepted_just_before_its_stop() -> None:
    async with shim_of(Address("127.0.0.1", 1), "127.0.0.1") as (portal, address):
        reader, writer = await asyncio.open_connection(sock=socket.create_connection(address))
        assert not portal._connections

    with closing(writer):
        async with asyncio.timeout(5):  # less than the time limit of a login
            assert await reader.read() == b""
