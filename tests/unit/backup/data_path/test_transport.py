"""The limits of a vault's listener and of its client, over TLS on loopback."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest
from msgspec import msgpack

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import VaultToken, certificate_fingerprint
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.process.listening_sockets import ListeningSockets
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS
from storage_model.snapshot import BATCH_REGIONS
from target.backup.data_path import transport
from target.backup.data_path.transport import PROTOCOL_VERSION, VaultClient, VaultServer
from target.backup.model.protocol import COMMIT, LIST, READ, ListRequest, PointRequest, RegionsRequest
from target.emulator.faults.proxy import LinkProxy
from target.network import listener as shared_listener
from target.network.certificates import generate_service_certificate
from target.network.tls import create_context
from target.testing.harness.processes import free_port
from tests.support.vault_bench import VaultBench

pytestmark = pytest.mark.sample("one case")

_SECRET = b"secret"
_MAX_CLIENTS = 40


def frame(value: object) -> bytes:
    return len(data := msgpack.encode(value)).to_bytes(4) + data


HELLO = frame((PROTOCOL_VERSION, _SECRET))
READ_REQUEST = RegionsRequest("v", "0", "v", [0])


class Listener:
    """The ``server`` of a vault, with a ``client`` that has its token."""

    def __init__(self, bench: VaultBench) -> None:
        made = generate_service_certificate("vault", "127.0.0.1")
        fingerprint = certificate_fingerprint(ssl.PEM_cert_to_DER_cert(made.certificate))
        self.token = VaultToken(Address("127.0.0.1", free_port()), fingerprint, _SECRET)
        self.server = VaultServer(bench.vault.handlers, create_context(is_server=True, own=made))
        self.server.set_sources({_SECRET: bench.vault})
        self.client = VaultClient(self.token)
        self.disk = bench.files.gate
        self.writers: list[asyncio.StreamWriter] = []

    async def send(self, data: bytes) -> asyncio.StreamReader:
        """Open a connection, which has TLS unless ``data`` is empty."""
        tls = create_context(is_server=False) if data else None
        reader, writer = await asyncio.open_connection(*self.token.address, ssl=tls)
        self.writers.append(writer)
        writer.write(data)
        return reader


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    received = b""
    with suppress(ConnectionError):
        async with asyncio.timeout(20):
            while data := await reader.read(4096):
                received += data
    return received


@pytest.fixture
async def listener(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Listener]:
    """A vault with one point, which it must still serve after the test. No login times out."""
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    monkeypatch.setattr(shared_listener, "MAX_AUTHENTICATED_CLIENTS", _MAX_CLIENTS)
    monkeypatch.setattr(transport, "CONNECT_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(shared_listener, "AUTHENTICATION_SECONDS", 60)
    listener = Listener(bench := await VaultBench().start())
    point = await bench.back_up()
    await listener.server.listen(ListeningSockets(), listener.token.address)
    with listener.client:
        yield listener
        assert (await listener.client.call(LIST, ListRequest("v"))).points == (point,)
    for writer in listener.writers:
        writer.transport.abort()
    await listener.server.stop()
    assert not errors


@pytest.mark.parametrize(
    "data",
    [
        pytest.param((257).to_bytes(4), id="long login"),
        pytest.param(frame(("list", {})), id="no login"),
        pytest.param(frame((PROTOCOL_VERSION, b"wrong")) + frame(("list", {})), id="wrong secret"),
        pytest.param(frame((PROTOCOL_VERSION + 1, _SECRET)) + frame(("list", {})), id="newer protocol"),
        pytest.param(HELLO + (3 << 20).to_bytes(4), id="long request"),
        pytest.param(HELLO + b"\0\0\0\1\xc1", id="not MessagePack"),
    ],
)
async def test_bad_frame_closes_the_connection_without_a_result(listener: Listener, data: bytes) -> None:
    assert b"oslo" not in await read_until_closed(await listener.send(data))


async def test_request_may_have_one_batch_and_a_plain_name(listener: Listener) -> None:
    batch = list(range(BATCH_REGIONS))
    assert len(await listener.client.call(READ, replace(READ_REQUEST, regions=batch))) == BATCH_REGIONS * REGION_BYTES
    for regions, volume in [([*batch, BATCH_REGIONS], "v"), ([-1], "v"), ([0], "../v")]:
        with pytest.raises(UserError, match="Expected"):
            await listener.client.call(READ, replace(READ_REQUEST, regions=regions, volume=volume))


async def test_unauthenticated_clients_evict_only_each_other(listener: Listener) -> None:
    await listener.client.call(LIST, ListRequest())  # the fixture uses this connection again, without a retry
    readers = [await listener.send(b"") for _ in range(HTTP_CONNECTION_LIMITS[1] + 1)]
    await read_until_closed(readers[0])
    assert not readers[1].at_eof()


async def test_client_over_the_limit_evicts_the_oldest(listener: Listener) -> None:
    readers = []
    for _ in range(_MAX_CLIENTS + 1):
        readers.append(await listener.send(HELLO))
        await readers[-1].readexactly(4)
    await read_until_closed(readers[0])


async def test_silent_client_is_disconnected(listener: Listener) -> None:
    with patch.object(shared_listener, "AUTHENTICATION_SECONDS", 0.01):
        await read_until_closed(await listener.send(b""))


async def test_request_to_a_stalled_disk_times_out(listener: Listener) -> None:
    listener.disk.hold("read")
    with patch.object(transport, "REQUEST_TIMEOUT_SECONDS", 0.1), pytest.raises(UserError, match="does not answer"):
        await listener.client.call(READ, READ_REQUEST)


async def test_read_is_repeated_after_a_disconnection_and_commit_is_not(listener: Listener) -> None:
    async def restart() -> None:
        await listener.server.stop()
        await listener.server.listen(ListeningSockets(), listener.token.address)

    data = await listener.client.call(READ, READ_REQUEST)
    await restart()
    assert await listener.client.call(READ, READ_REQUEST) == data
    await listener.client.call(LIST, ListRequest())  # opens the connection that COMMIT uses
    await restart()
    with pytest.raises(UserError, match="does not answer"):
        await listener.client.call(COMMIT, PointRequest("v", "0"))


async def start_pipelined_reads(listener: Listener, client: VaultClient) -> list[asyncio.Task[bytes]]:
    """Start reads of one, two and three regions, and wait until the first has stalled at the vault's disk."""
    listener.disk.hold("read", times=1)
    requests = [replace(READ_REQUEST, regions=list(range(count))) for count in (1, 2, 3)]
    reads = [asyncio.create_task(client.call(READ, each)) for each in requests]
    await listener.disk.until_held("read")
    return reads


@pytest.mark.parametrize("cancelled", range(3))
async def test_pipelined_requests_get_their_own_replies_if_one_is_cancelled(listener: Listener, cancelled: int) -> None:
    with patch.object(transport, "CONNECTIONS_PER_POOL", 1), VaultClient(listener.token) as client:
        reads = dict(enumerate(await start_pipelined_reads(listener, client)))
        reads.pop(cancelled).cancel()
        listener.disk.release("read")
        for index, read in reads.items():
            assert len(await read) == (index + 1) * REGION_BYTES


async def test_reply_to_a_cancelled_request_is_not_taken_from_the_buffer() -> None:
    connection = transport._Connection(reader := asyncio.StreamReader(), Mock())
    first, second = (asyncio.create_task(connection.call(each, str)) for each in ("first", "second"))
    await asyncio.sleep(0)
    first.cancel()
    reader.feed_data(frame((None, "reply to the first")))
    with pytest.raises(ConnectionResetError):
        await second


async def test_requests_behind_a_slow_one_outlast_the_silence_timeout(listener: Listener) -> None:
    limits = patch.multiple(transport, CONNECTIONS_PER_POOL=1, KEEPALIVE_SECONDS=0.05, SILENCE_TIMEOUT_SECONDS=1)
    with limits, VaultClient(listener.token) as client:
        reads = await start_pipelined_reads(listener, client)
        assert (await client.call(LIST, ListRequest())).points  # it does not queue behind the data
        assert not (await asyncio.wait(reads, timeout=1.5))[0]
        listener.disk.release("read")
        await asyncio.gather(*reads)


async def test_wait_behind_other_requests_does_not_count_for_the_request_timeout(listener: Listener) -> None:
    link = LinkProxy(listener.token.address)
    token = replace(listener.token, address=Address(*await link.listen()))
    link.bytes_per_second = 10 * REGION_BYTES
    with patch.multiple(transport, CONNECTIONS_PER_POOL=1, REQUEST_TIMEOUT_SECONDS=1), VaultClient(token) as client:
        await asyncio.gather(*(client.call(READ, READ_REQUEST) for _ in range(15)))
    await link.close()
