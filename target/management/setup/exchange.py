"""The join protocol: one JSON request and one JSON reply over TLS 1.3, on the issuer's link port. [IO]

The client starts with a plain-text preamble, which distinguishes it from a replication link. It sends its request only
if the server's certificate has the fingerprint in the token. The token's secret authenticates the client. An
empty request needs no token, and gets the array's greeting (``target.management.setup.greeting``).
"""

import asyncio
import logging
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from storage_model.errors import PairvolError, UserError, fix_for_file
from storage_model.formats import Message, decode_json, encode_json
from storage_model.options.address import Address
from storage_model.options.token import JoinToken, certificate_fingerprint, renewal_hint
from storage_model.process.connection_limits import EvictingPool
from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.process.tcp import listen
from storage_model.protocol.management import JsonObject
from target.configuration.schema import Document
from target.management.setup.bundle import Bundle
from target.management.setup.site_directory import (
    PEER_CERTIFICATE,
    SetupRecord,
    SiteDirectory,
    digest,
    link_document,
    peer_serial_of,
)
from target.network.key_pair import KeyPair
from target.runtime.background_tasks import RunningTasks
from target.volumes.block_device import is_block_device

log = logging.getLogger("pairvol.join")

PREAMBLE = b"pairvol join 1\n"
MAX_REQUEST_BYTES = 8 << 10
MAX_REPLY_BYTES = 16 << 20
MAX_CLIENTS = 16
"""Maximum number of connections. Beyond this, the oldest one from the busiest address is closed."""
CONNECT_TIMEOUT_SECONDS = 5.0
REQUEST_TIMEOUT_SECONDS = 10.0
REPLY_TIMEOUT_SECONDS = 60.0


class IssuerUnavailable(PairvolError):
    """The issuer gave no answer, or cannot accept the request at the moment. The same request may succeed later."""


async def send_request(token: JoinToken, request: JsonObject) -> JsonObject:
    """Send ``request`` to the issuer of ``token`` and return its reply.

    Raises UserError if the issuer refuses or is an impostor, and IssuerUnavailable.
    """
    try:
        reply, _ = await call_join_listener(token.address, request, token.fingerprint)
    except (OSError, ValueError) as error:  # TimeoutError and ssl.SSLError are OSErrors
        raise IssuerUnavailable(
            f"{token.issuer} at {token.address} does not answer ({describe_network_error(error)});"
            " its array must run, and that port be open"
        ) from None
    if "retry" in reply:
        raise IssuerUnavailable(f"{token.issuer} cannot accept the join yet: {reply['retry']}")
    if "error" in reply:
        raise UserError(reply["error"], fix="")
    return reply


async def call_join_listener(
    address: Address, request: JsonObject, fingerprint: bytes | None = None
) -> tuple[JsonObject, bytes]:
    """Send ``request`` to ``address``, and return the reply and the server's certificate in DER format.

    Raises OSError or ValueError. With ``fingerprint``, a server with another certificate gets no request (UserError).
    """
    async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
        reader, writer = await asyncio.open_connection(*address, limit=MAX_REPLY_BYTES)
    try:
        async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
            writer.write(PREAMBLE)
            await writer.start_tls(client_context(), ssl_handshake_timeout=REQUEST_TIMEOUT_SECONDS)
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            if fingerprint not in (None, certificate_fingerprint(certificate)):
                raise UserError(
                    f"the array at {address} is not the one that issued this token",
                    fix="check that no other array uses that address, or get a new token with pairvol site token",
                )
            writer.write(_encode(request))
            return await _read_message(reader), certificate
    finally:
        writer.transport.abort()


class JoinServer:
    """The issuer's end of the protocol.

    ``load_context`` returns the TLS context with the issuer's certificate. ``handle`` returns the reply to a request,
    or raises UserError to refuse it, or IssuerUnavailable to have it repeated. It is cancelled if its connection is
    evicted.
    """

    def __init__(
        self,
        load_context: Callable[[], Awaitable[ssl.SSLContext]],
        handle: Callable[[JsonObject], Awaitable[JsonObject]],
    ) -> None:
        self._load_context = load_context
        self._handle = handle
        self._listener: asyncio.Server | None = None
        self._address: Address | None = None
        self._clients = EvictingPool[asyncio.Task[None]](MAX_CLIENTS, MAX_CLIENTS)
        self._tasks = RunningTasks()
        self._last_refusal = ("", "")  # a joining array repeats its request
        self._log_limit = LogRateLimit(10, 0.1)

    async def listen_on(self, address: Address | None) -> None:
        """Move the server's own listening socket to ``address``, or close it if None. Raises OSError."""
        if address == self._address:
            return
        if self._listener is not None:
            self._listener.close()
        self._listener = self._address = None
        if address is not None:
            self._listener, self._address = await listen(lambda: _Detach(self.accept), *address), address

    def accept(self, connection: socket.socket) -> None:
        """Serve a connected socket from which nothing has been read, and close it."""
        try:
            host = str(connection.getpeername()[0])
        except OSError:  # already disconnected
            connection.close()
            return
        task = asyncio.create_task(self._serve(connection, host))
        self._tasks.add(task)
        task.add_done_callback(lambda _: self._on_done(task, connection, host))
        if (evicted := self._clients.add(host, task)) is not None:
            evicted.cancel()

    async def stop(self) -> None:
        """Stop listening and disconnect all clients."""
        await self.listen_on(None)
        await self._tasks.stop()

    def _on_done(self, task: asyncio.Task[None], connection: socket.socket, host: str) -> None:
        self._clients.discard(host, task)
        connection.close()

    async def _serve(self, connection: socket.socket, host: str) -> None:
        loop, reader, transport = asyncio.get_running_loop(), asyncio.StreamReader(MAX_REQUEST_BYTES), None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                await _read_preamble(connection)
                context = await self._load_context()
                transport, _ = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), connection.dup(), ssl=context
                )
                request = await _read_message(reader)
            transport.write(_encode(await self._answer(request, host)))
            async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
                await reader.read(1)  # the client closes the connection when it has the reply
        except (OSError, ValueError) as error:
            log.debug("join: connection failed: %s", describe_network_error(error))
        finally:
            if transport is not None:
                transport.abort()

    async def _answer(self, request: JsonObject, host: str) -> JsonObject:
        try:
            return await self._handle(request)
        except (UserError, IssuerUnavailable) as error:
            if self._last_refusal != (host, str(error)) and self._log_limit.try_acquire(time.monotonic()) is not None:
                self._last_refusal = host, str(error)
                log.warning("join request from %s refused: %s", host, error)
            return {"error" if isinstance(error, UserError) else "retry": str(error)}


class _Detach(asyncio.Protocol):
    """A protocol that passes a duplicate of its socket to ``accept`` before any data is read."""

    def __init__(self, accept: Callable[[socket.socket], None]) -> None:
        self._accept = accept

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            self._accept(transport.get_extra_info("socket").dup())
        except OSError as error:  # out of descriptors
            log.debug("join: connection failed: %s", error)
        transport.close()


def server_context(certificate_file: str, private_key_file: str) -> ssl.SSLContext:
    """Return the issuer's TLS context, which requests no client certificate. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version, context.num_tickets = ssl.TLSVersion.TLSv1_3, 0
    context.load_cert_chain(certificate_file, private_key_file)
    return context


def client_context() -> ssl.SSLContext:
    """Return a TLS context that accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the caller compares the fingerprint
    return context


async def _read_preamble(connection: socket.socket) -> None:
    """Consume exactly the preamble, so that TLS gets the rest. Raises ValueError."""
    expected = PREAMBLE
    while expected:
        data = await asyncio.get_running_loop().sock_recv(connection, len(expected))
        if not data or not expected.startswith(data):
            raise ValueError("not a join request")
        expected = expected.removeprefix(data)


async def _read_message(reader: asyncio.StreamReader) -> JsonObject:
    """Read one line of JSON. Raises ValueError if it is too long, incomplete or not an object."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise ValueError("no complete message")
    return decode_json(JsonObject, line)


def _encode(message: JsonObject) -> bytes:
    return encode_json(message) + b"\n"


def describe_network_error(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, EOFError | ConnectionError):
        return "connection closed"
    return "timeout" if isinstance(error, TimeoutError) else str(error) or type(error).__name__


class JoinRequest(Message, frozen=True):
    """The request of the site ``site``, whose link is at ``listen`` and presents ``certificate``."""

    secret: str
    retry_secret: str
    """Derived from the site's private key. It lets only this site repeat the request after a crash."""
    site: str
    listen: str
    certificate: str
    volumes: dict[str, int]
    """The size in bytes of each backing store that the site has chosen, by volume name; 0 for a new file."""
    devices: list[str]
    """The volumes whose chosen store is a block device, which may be larger than the volume."""
    has_joined: bool
    """True if the site has completed a join before, and so may hold pair records."""
    sent_at: int
    """The time on the site's clock, in seconds since the epoch."""

    def validate(self) -> None:
        bytes.fromhex(self.secret)
        for text in (self.retry_secret, self.site, self.listen, self.certificate, *self.volumes, *self.devices):
            text.encode()  # rejects a lone surrogate, which cannot be stored


class JoinReply(Message, frozen=True):
    """The fields of the joining site's ``Bundle``, and the issuer's certificate."""

    drop_ins: dict[str, Document]
    secrets: dict[str, str]
    certificate: str


async def redeem(token: JoinToken, site: str, own: KeyPair, record: SetupRecord) -> tuple[Bundle, bytes]:
    """Join the issuer of ``token``, and return this site's configuration and the issuer's certificate. Can be repeated.

    Store that certificate last. Until then the site trusts only itself, so it cannot connect with half of its volumes.
    Raises UserError if the issuer refuses, or IssuerUnavailable.
    """
    retry_secret = digest(own.private_key.encode())
    sizes = {name: await asyncio.to_thread(_measure, path) for name, path in record.files.items()}
    devices = [name for name, path in record.files.items() if is_block_device(Path(path))]
    has_joined, now = bool(record.joined_with), int(time.time())
    request = JoinRequest(
        token.secret.hex(), retry_secret, site, record.listen, own.certificate, sizes, devices, has_joined, now
    )
    try:
        reply = JoinReply.from_json(await send_request(token, request.as_json()))
    except ValueError as error:
        raise UserError(f"{token.issuer}: {error}", fix="use the same version of pairvol at both sites") from None
    except IssuerUnavailable:
        if time.time() < token.expires_at:
            raise
        lost = site if token.is_replacement else ""
        raise UserError("the join token has expired", fix=renewal_hint(token.issuer, lost)) from None
    Bundle(reply.drop_ins, reply.secrets).check_received(token.issuer)
    link = link_document(record.listen, str(token.address), token.issuer, peer_serial_of(token.serial))
    bundle = Bundle({"link": link, **reply.drop_ins}, reply.secrets)
    bundle.add_secret(PEER_CERTIFICATE, own.certificate.encode())
    for name, path in record.files.items():
        (volume,) = bundle.drop_ins[f"volume-{name}"]["volumes"]
        volume["file"] = path
    return bundle, reply.certificate.encode()


def _measure(path: str) -> int:
    """Return the size of a file or block device in bytes, or 0 if it does not exist. Raises UserError."""
    try:
        with open(path, "rb", buffering=0) as store:
            return store.seek(0, os.SEEK_END)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise UserError(f"--file {path}: {error.strerror}", fix=fix_for_file(error)) from None


def record_joined(directory: SiteDirectory, token: JoinToken) -> SetupRecord:
    """Record that the join is complete, and discard the token. Return the new record. Blocks; raises UserError."""
    record = SetupRecord(joined_with=digest(token.secret))
    directory.save_record(record)
    return record
