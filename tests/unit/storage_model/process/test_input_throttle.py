"""The input of unauthenticated connections is limited per iteration of the event loop, and arrives intact."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from typing import cast

import pytest

from storage_model.process.input_throttle import BUDGET_BYTES, READ_BYTES, InputThrottle, lift_throttle
from target.testing.harness.waiting import wait_until

FLOOD = os.urandom(64 << 10)
FLOODING_CLIENTS = 40


class Receiver(asyncio.BufferedProtocol):
    def __init__(self, buffer_bytes: int) -> None:
        self.data = bytearray()
        self.longest_read_bytes = 0
        self._buffer = bytearray(buffer_bytes)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data += self._buffer[:nbytes]
        self.longest_read_bytes = max(self.longest_read_bytes, nbytes)


class Service:
    def __init__(self) -> None:
        self.throttle = InputThrottle()
        self.clients: dict[Receiver, socket.socket] = {}

    @property
    def received_bytes(self) -> int:
        return sum(len(receiver.data) for receiver in self.clients)

    async def connect(self, buffer_bytes: int = len(FLOOD)) -> Receiver:
        receiver = Receiver(buffer_bytes)
        accepted, self.clients[receiver] = socket.socketpair()
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self.throttle.wrap(receiver), accepted)
        return receiver

    async def flood(self) -> Receiver:
        """Start the flood, and return a connection that has received input and is waiting for its next turn."""
        receivers = [await self.connect() for _ in range(FLOODING_CLIENTS)]
        for receiver in receivers:
            self.clients[receiver].sendall(FLOOD)
        while not all(receiver.data for receiver in receivers):  # noqa: ASYNC110 - steps the event loop
            await asyncio.sleep(0)
        return next(receiver for receiver in receivers if not receiver.transport.is_reading())


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    service = Service()
    yield service
    for receiver, client in service.clients.items():
        receiver.transport.abort()
        client.close()
    await asyncio.sleep(0)


async def test_all_connections_share_one_budget_per_iteration(service: Service) -> None:
    await service.flood()
    async with asyncio.timeout(30):
        while (before := service.received_bytes) < FLOODING_CLIENTS * len(FLOOD):
            await asyncio.sleep(0)
            assert service.received_bytes - before <= 2 * BUDGET_BYTES
    assert all(receiver.data == FLOOD for receiver in service.clients)


async def test_long_requests_are_completed_in_separate_iterations(service: Service) -> None:
    receivers = [await service.connect() for _ in range(FLOODING_CLIENTS)]
    for client in service.clients.values():
        client.sendall(bytes(16 << 10))
    await wait_until(lambda: all(len(receiver.data) == 16 << 10 for receiver in receivers))

    for client in service.clients.values():
        client.sendall(b"\n")
    async with asyncio.timeout(30):
        while not all(receiver.data.endswith(b"\n") for receiver in receivers):
            before = service.received_bytes
            await asyncio.sleep(0)
            assert service.received_bytes - before <= 2


async def test_new_client_overtakes_a_flood(service: Service) -> None:
    await service.flood()
    newcomer = await service.connect()
    service.clients[newcomer].sendall(b"login")
    for _ in range(5):
        await asyncio.sleep(0)
    assert newcomer.data == b"login"


async def test_lifted_connection_gets_its_pending_input_first_and_then_long_reads(service: Service) -> None:
    receiver = await service.flood()
    lift_throttle(receiver.transport)
    await wait_until(lambda: receiver.data == FLOOD)
    assert receiver.longest_read_bytes > BUDGET_BYTES


async def test_throttle_does_not_resume_a_protocol_that_has_paused(service: Service) -> None:
    receiver = await service.flood()
    receiver.transport.pause_reading()
    before = len(receiver.data)
    await wait_until(lambda: service.received_bytes > (FLOODING_CLIENTS - 1) * len(FLOOD))
    assert len(receiver.data) <= before + READ_BYTES

    receiver.transport.resume_reading()
    await wait_until(lambda: receiver.data == FLOOD)


async def test_protocol_cannot_resume_while_it_waits_for_its_turn(service: Service) -> None:
    receiver = await service.flood()
    receiver.transport.resume_reading()
    assert not receiver.transport.is_reading()


async def test_short_buffer_gets_all_input_before_the_end_of_the_stream(service: Service) -> None:
    receiver = await service.connect(buffer_bytes=100)
    service.clients[receiver].sendall(FLOOD)
    service.clients[receiver].close()
    await wait_until(receiver.transport.is_closing)
    assert receiver.data == FLOOD
