"""A socket that is configured by name follows the name, and gives up no address that works."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest

from initiator_shim.portal import ShimPortal
from storage_model.options.address import Address
from storage_model.process import listening_sockets
from storage_model.process.listening_sockets import ListeningSocket, ListeningSockets, Purpose
from target.network.listener import Client, Listener
from target.testing.harness.waiting import wait_until
from tests.support.name_server import NAME, NameServer, serve_name

OLD, NEW, LOOPBACK = "127.0.0.2", "127.0.0.3", "127.0.1.1"
FOREIGN = "198.51.100.1"


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    """The name has the address OLD. Of the loopback addresses, only LOOPBACK counts as one."""
    monkeypatch.setattr(listening_sockets, "is_loopback", lambda host: host == LOOPBACK)
    monkeypatch.setattr(listening_sockets, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(listening_sockets, "FOLLOW_SECONDS", 0.01)
    with serve_name() as server:
        server.addresses = [OLD]
        yield server


@pytest.fixture
def removed(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The bound addresses that the machine no longer has."""
    hosts: set[str] = set()
    monkeypatch.setattr(listening_sockets, "_has_lost_address", lambda each: each.sockets[0].getsockname()[0] in hosts)
    return hosts


@pytest.fixture
async def portal(name_server: NameServer, unused_tcp_port: int) -> AsyncIterator[ListeningSocket]:
    """A socket at OLD, which follows its name only when the test calls ``try_bind``."""
    with closing(ListeningSocket(Purpose.PORTAL, Address(NAME, unused_tcp_port), asyncio.Protocol)) as opened:
        assert await opened.try_bind() is None
        yield opened


def list_hosts(opened: ListeningSocket) -> list[str]:
    return [each.host for each in opened.bound]


def is_accepting(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


async def test_new_address_is_added_and_the_old_one_is_kept_until_it_is_removed(
    name_server: NameServer, removed: set[str], unused_tcp_port: int
) -> None:
    announced: list[list[str]] = []
    opened = await ListeningSockets().open(
        Purpose.PORTAL,
        Address(NAME, unused_tcp_port),
        asyncio.Protocol,
        on_bound_late=lambda: announced.append(list_hosts(opened)),
    )

    with closing(opened):
        name_server.addresses = [NEW]
        await wait_until(lambda: announced, what="the new address")
        removed.add(OLD)
        await wait_until(lambda: len(announced) > 1, what="the end of the old address")
    assert announced == [[OLD, NEW], [NEW]]


async def test_witness_accepts_connections_at_the_new_address(name_server: NameServer, unused_tcp_port: int) -> None:
    async def serve(client: Client) -> None:
        pass

    listener = Listener("witness", serve, lambda: None)
    await listener.listen(Purpose.WITNESS, Address(NAME, unused_tcp_port))
    try:
        name_server.addresses = [NEW]
        await wait_until(lambda: is_accepting(NEW, unused_tcp_port), what="the new address")
    finally:
        await listener.stop()


async def test_shim_accepts_connections_at_the_new_address(name_server: NameServer, unused_tcp_port: int) -> None:
    shim = ShimPortal(Address(OLD, 1), 1.0, {}, Mock())
    await shim.listen(Address(NAME, unused_tcp_port))
    try:
        name_server.addresses = [NEW]
        await wait_until(lambda: is_accepting(NEW, unused_tcp_port), what="the new address")
    finally:
        await shim.stop()


@pytest.mark.parametrize("reply", [[], [FOREIGN], [LOOPBACK]], ids=["none", "another machine", "loopback"])
async def test_wrong_reply_neither_closes_a_socket_nor_hides_a_lost_address(
    reply: list[str], portal: ListeningSocket, name_server: NameServer, removed: set[str]
) -> None:
    name_server.addresses = reply
    await portal.try_bind()
    assert list_hosts(portal) == [OLD] and portal.find_error() is None

    removed.add(OLD)
    await portal.try_bind()
    assert list_hosts(portal) == [OLD] and portal.find_error() is not None


async def test_port_in_use_at_the_new_address_is_the_reported_cause(
    portal: ListeningSocket, name_server: NameServer, removed: set[str]
) -> None:
    name_server.addresses = [NEW]
    removed.add(OLD)
    with socket.create_server((NEW, portal.address.port)):
        await portal.try_bind()
    error = portal.find_error()
    assert error is not None and error.errno == errno.EADDRINUSE


async def test_corrected_name_leaves_loopback_and_skips_a_foreign_address(name_server: NameServer) -> None:
    with closing(ListeningSocket(Purpose.PORTAL, Address(NAME, 0), asyncio.Protocol)) as opened:
        for reply, expected in ([LOOPBACK], [LOOPBACK]), ([FOREIGN, NEW], [NEW]):
            name_server.addresses = reply
            assert await opened.try_bind() is None
            assert list_hosts(opened) == expected
