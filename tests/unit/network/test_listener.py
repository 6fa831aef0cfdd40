"""The shared listener and dialer, over TLS on loopback."""

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from storage_model.options.address import Address
from storage_model.options.token import certificate_fingerprint
from storage_model.process.listening_sockets import Purpose
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS
from target.network import dialer, listener
from target.network.certificates import generate_service_certificate
from target.network.dialer import Dialed, WrongServer, dial
from target.network.listener import Client, Listener
from target.network.tls import create_context
from target.testing.harness.waiting import wait_until

DEADLINE_SECONDS = 30
PREAMBLE = b"test\n"
SECRET = b"secret\n"
LIMIT_PER_ADDRESS = HTTP_CONNECTION_LIMITS[1]


class EchoService:
    """A service that echoes lines, and admits a client that sends ``SECRET``. It never answers ``stall``."""

    def __init__(self) -> None:
        own = generate_service_certificate("test", "127.0.0.1")
        context = create_context(is_server=True, own=own)
        self.fingerprint = certificate_fingerprint(ssl.PEM_cert_to_DER_cert(own.certificate))
        self.listener = Listener("echo", self._serve, lambda: context, preamble=PREAMBLE)
        self.address = Address("127.0.0.1", 0)
        self.received: list[bytes] = []
        self.running = 0
        self.writers: list[asyncio.StreamWriter] = []

    async def _serve(self, client: Client) -> None:
        self.running += 1
        try:
            while line := await client.reader.readline():
                self.received.append(line)
                if line == SECRET:
                    client.admit()
                if line == b"stall\n":
                    await asyncio.Event().wait()
                client.writer.write(line)
        finally:
            self.running -= 1

    async def connect(self, first_line: bytes) -> Dialed:
        dialed = await dial(self.address, self.fingerprint, preamble=PREAMBLE)
        self.writers.append(dialed.writer)
        await echo(dialed, first_line)
        return dialed

    async def connect_without_tls(self, data: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*self.address)
        self.writers.append(writer)
        writer.write(data)
        return reader


async def echo(dialed: Dialed, line: bytes = b"ping\n") -> None:
    dialed.writer.write(line)
    assert await asyncio.wait_for(dialed.reader.readline(), DEADLINE_SECONDS) == line


async def until_closed(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), DEADLINE_SECONDS)


def count_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.fixture
async def service(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EchoService]:
    """A service at which nothing times out. It must leave no descriptor open, and no exception unhandled."""
    monkeypatch.setattr(listener, "AUTHENTICATION_SECONDS", 2 * DEADLINE_SECONDS)
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT_SECONDS", DEADLINE_SECONDS)
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    service = EchoService()
    descriptors = count_descriptors()
    service.address = await service.listener.listen(Purpose.WITNESS, service.address)
    yield service
    await service.listener.stop()
    for writer in service.writers:
        writer.transport.abort()
    await wait_until(lambda: count_descriptors() <= descriptors, what="all sockets to be closed")
    assert not errors


@pytest.mark.parametrize("sent", [b"", PREAMBLE + b"\x16\x03\x01"], ids=["silent", "in the handshake"])
async def test_idle_clients_evict_only_each_other(service: EchoService, sent: bytes) -> None:
    before = await service.connect(SECRET)
    idle = [await service.connect_without_tls(sent) for _ in range(LIMIT_PER_ADDRESS + 1)]
    await until_closed(idle[0])
    assert not idle[1].at_eof()
    after = await service.connect(SECRET)
    await until_closed(idle[1])
    await echo(before)
    await echo(after)


async def test_client_without_the_secret_is_evicted_after_its_handshake(service: EchoService) -> None:
    dialed = await service.connect(b"hello\n")
    for _ in range(LIMIT_PER_ADDRESS):
        await service.connect_without_tls(b"")
    await until_closed(dialed.reader)


async def test_deadline_ends_only_unauthenticated_connections(
    service: EchoService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "AUTHENTICATION_SECONDS", 1)
    admitted = await service.connect(SECRET)
    silent = await service.connect_without_tls(b"")
    unknown = await service.connect(b"hello\n")
    await until_closed(silent)
    await until_closed(unknown.reader)
    await echo(admitted)


async def test_server_with_another_certificate_receives_nothing(service: EchoService) -> None:
    with pytest.raises(WrongServer):
        await dial(service.address, bytes(len(service.fingerprint)), preamble=PREAMBLE)
    await service.connect(b"hello\n")
    assert service.received == [b"hello\n"]


async def test_other_protocol_is_disconnected(service: EchoService) -> None:
    await until_closed(await service.connect_without_tls(b"GET / HTTP/1.0\r\n\r\n"))
    with pytest.raises(ConnectionError):
        await dial(service.address, service.fingerprint)
    assert not service.received


async def test_tls_failure_is_logged(service: EchoService, caplog: pytest.LogCaptureFixture) -> None:
    await until_closed(await service.connect_without_tls(PREAMBLE + b"GET / HTTP/1.0\r\n\r\n"))
    await wait_until(lambda: "echo: client 127.0.0.1: TLS failed" in caplog.text, what="the warning")


async def test_server_that_does_not_answer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
        await dial(Address(*silent.getsockname()), None)


@pytest.mark.parametrize("iterations", range(12))
async def test_stop_at_any_moment_of_the_handshake_leaves_no_connection(service: EchoService, iterations: int) -> None:
    dialing = asyncio.create_task(dial(service.address, service.fingerprint, preamble=PREAMBLE))
    # Until the listener has the socket, asyncio would leave it to the garbage collector.
    while not service.listener._connections:  # noqa: ASYNC110 - counts iterations of the loop
        await asyncio.sleep(0)
    for _ in range(iterations):
        await asyncio.sleep(0)
    await service.listener.stop()
    with suppress(ConnectionError):
        dialed = await dialing
        service.writers.append(dialed.writer)
        await until_closed(dialed.reader)
    assert not service.running


async def test_disconnection_lets_the_work_continue_and_stop_cancels_it(service: EchoService) -> None:
    dialed = await service.connect(SECRET)
    dialed.writer.write(b"stall\n")
    await wait_until(lambda: b"stall\n" in service.received, what="the request")
    service.listener.disconnect_all()
    await until_closed(dialed.reader)
    assert service.running == 1
    await service.listener.stop()
    assert service.running == 0
    with pytest.raises(ConnectionRefusedError):
        await dial(service.address, None)
