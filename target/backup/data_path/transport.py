"""The connection to a vault: length-prefixed MessagePack frames over TLS 1.3. [IO]

The client checks the certificate against the fingerprint in its token. Its first frame then has the protocol version
and the token's secret.

Requests are pipelined: the vault executes those of one connection in order, and the client sends without waiting for
earlier replies. A few steady TCP flows fill a long link, whereas flows that pause for each reply fall into step and
leave it idle. Data has its own connections, so that digests do not queue behind it.

The vault sends an empty frame as a keepalive, so the client can tell a slow request from a vault that has hung.
"""

import asyncio
import hmac
import logging
import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, Self

from msgspec import Raw, msgpack

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.address import Address
from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.process.listening_sockets import ListeningSockets, Purpose
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, RateLimitedLog
from storage_model.quoting import quote
from storage_model.snapshot import BATCH_REGIONS
from storage_model.volume import VolumeError
from target.api.command import CommandSpec
from target.api.commands.events import make_printable
from target.api.protocol import Failure
from target.backup.model.protocol import HASH, LIST, READ, SCAN, VERIFY, WRITE, Done, VaultAccess
from target.network.dialer import CONNECT_TIMEOUT_SECONDS, WrongServer, describe_network_error, dial
from target.network.listener import Client, Listener

log = logging.getLogger("pairvol.backup")

PROTOCOL_VERSION = 1
LIST_TIMEOUT_SECONDS = 15.0
REQUEST_TIMEOUT_SECONDS = 300.0
"""The limit for a request, without its wait for earlier ones on the same connection."""
KEEPALIVE_SECONDS = 5.0
SILENCE_TIMEOUT_SECONDS = 30.0
"""How long a request waits for any bytes from the vault. Meanwhile, hosts pay for the snapshot of its transfer."""
RETRY_DELAYS_SECONDS = (0.1, 1.0, 2.0, 4.0, 8.0)
"""The pauses between the attempts of a data request, which let a transfer outlast a short loss of the link."""
CONNECTIONS_PER_POOL = 4
"""With one, a TCP window would limit a long link, and the vault's disk would get only one request at a time."""
_MAX_HELLO_BYTES = 256
_MAX_REQUEST_BYTES = (BATCH_REGIONS + 1) * REGION_BYTES
_MAX_REPLY_BYTES = 256 << 20
_LENGTH_BYTES = 4
_REPEATABLE = (SCAN, HASH, READ, WRITE, VERIFY)
TOKEN_REVOKED = "the token has been revoked"  # noqa: S105 - a message
_TOKEN_FIX = "pairvol backup vault prints the current token there, for pairvol backup add"  # noqa: S105 - advice


class _Connection:
    """A stream of frames. The methods raise OSError, EOFError, or ValueError for a malformed frame."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self._request_count = self._reply_count = 0
        self._reply_lock = asyncio.Lock()  # first in, first out
        self.is_aborted = False

    def abort(self) -> None:
        self.is_aborted = True
        self.writer.transport.abort()

    async def send(self, value: object) -> None:
        self._write(value)
        await self.writer.drain()

    def _write(self, value: object) -> None:
        frame = bytearray(_LENGTH_BYTES)
        msgpack.Encoder().encode_into(value, frame, _LENGTH_BYTES)
        frame[:_LENGTH_BYTES] = (len(frame) - _LENGTH_BYTES).to_bytes(_LENGTH_BYTES)
        self.writer.write(frame)

    async def send_keepalives(self) -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_SECONDS)
            if not (self.writer.is_closing() or self.writer.transport.get_write_buffer_size()):
                self.writer.write(bytes(_LENGTH_BYTES))

    async def receive[T](self, kind: type[T], max_bytes: int, on_bytes: Callable[[], None] | None = None) -> T:
        """Return the next frame. With ``on_bytes``, skip keepalives, and call it whenever anything arrives."""
        while not (length := int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES))) and on_bytes:
            on_bytes()
        if length > max_bytes:
            raise ValueError("a frame is too long")

        # Read piece by piece, so that a long frame on a slow link does not look like silence.
        pieces = []
        while length:
            if not (piece := await self._reader.read(length)):
                raise EOFError
            if on_bytes:
                on_bytes()
            pieces.append(piece)
            length -= len(piece)
        return _decode(b"".join(pieces), kind)

    async def call[T](self, request: object, kind: type[T], on_bytes: Callable[[], None] | None = None) -> T:
        """Send a request, and return its result. Raises the vault's UserError. Any other error aborts the stream."""
        self._write(request)  # without a wait, so that the keepalives are read while a slow link sends it
        number = self._request_count
        self._request_count = self._request_count + 1

        # Replies have no IDs. They arrive in the order of the requests, which is also that of the lock's waiters.
        try:
            async with self._reply_lock:
                if number != self._reply_count:  # an earlier call has left its reply in the stream
                    raise ConnectionResetError
                failure, result = await self.receive(tuple[Failure | None, Raw], _MAX_REPLY_BYTES, on_bytes)
                self._reply_count += 1
        except BaseException:
            self.abort()
            raise

        if failure is not None:
            raise UserError(make_printable(failure.problem), fix=make_printable(failure.fix), code=failure.code)
        return _decode(result, kind)


def _decode[T](data: bytes | Raw, kind: type[T]) -> T:
    try:
        return msgpack.decode(data, type=kind)
    except RecursionError:
        raise ValueError("a frame is nested too deeply") from None


@dataclass(slots=True)
class _PoolSlot:
    """A connection that is opened on demand.

    ``requests`` has a function that extends the timeout of each request, oldest first. Its argument is ``is_queued``.
    """

    connection: _Connection | None = None
    open_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    requests: list[Callable[[bool], None]] = field(default_factory=list)

    def extend_timeouts(self) -> None:
        for position, extend in enumerate(self.requests):
            extend(position > 0)


class VaultClient:
    """The ``VaultAccess`` of the vault that has issued ``token``. A ``with`` block closes its connections."""

    def __init__(self, token: VaultToken, site: str = "") -> None:
        self.token = token
        self._label = f"vault {site} ({token.address})" if site else f"vault {token.address}"
        self._data_pool = [_PoolSlot() for _ in range(CONNECTIONS_PER_POOL)]
        self._control_pool = [_PoolSlot() for _ in range(CONNECTIONS_PER_POOL)]
        self._least_round_trip = inf

    def get_round_trip(self) -> float:
        """Return the duration in seconds of the fastest request so far, or 0 if none has succeeded."""
        return 0.0 if self._least_round_trip == inf else self._least_round_trip

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close_idle()

    def _close_idle(self) -> None:
        for slot in self._data_pool + self._control_pool:
            if slot.connection is not None and not slot.requests:
                slot.connection.abort()

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        """Execute a request at the vault, and retry a repeatable one after a network error. Raises UserError.

        It times out if the vault sends nothing for ``SILENCE_TIMEOUT_SECONDS``, or else at its deadline. The connection
        calls ``extend_timeout`` whenever bytes arrive.
        """
        is_repeatable = spec.name in [each.name for each in _REPEATABLE]
        delays = iter(RETRY_DELAYS_SECONDS if is_repeatable else ())
        clock = asyncio.get_running_loop().time
        limit_seconds = LIST_TIMEOUT_SECONDS if spec.name == LIST.name else REQUEST_TIMEOUT_SECONDS
        deadline = clock() + limit_seconds

        def extend_timeout(is_queued: bool = False) -> None:
            nonlocal deadline
            if is_queued:  # the wait for earlier requests of the same connection does not count
                deadline = clock() + limit_seconds
            if not timeout.expired():
                timeout.reschedule(min(deadline, clock() + SILENCE_TIMEOUT_SECONDS))

        try:
            async with asyncio.timeout(None) as timeout:
                extend_timeout()
                while True:
                    try:
                        return await self._attempt(spec, request, extend_timeout)
                    except OSError, EOFError:
                        self._close_idle()
                        if (delay := next(delays, None)) is None:
                            raise
                        await asyncio.sleep(delay)
        except UserError as error:
            raise error.within(self._label) from None
        except (OSError, EOFError, ValueError) as error:
            raise UserError(
                f"{self._label} does not answer: {describe_network_error(error)}",
                fix="check that its array runs, and that this port is open; if it has moved, give its new token to"
                " pairvol backup add",
            ) from None

    async def _attempt[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT, extend_timeout: Callable[[bool], None]
    ) -> ResultT:
        """Send a request once, on the least busy connection of its pool, which is opened if necessary."""
        pool = self._data_pool if spec.name in (READ.name, WRITE.name) else self._control_pool
        slot = min(pool, key=lambda each: len(each.requests))
        slot.requests.append(extend_timeout)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS), slot.open_lock:
                if slot.connection is None or slot.connection.is_aborted:
                    slot.connection = await self._open()

            clock = asyncio.get_running_loop().time
            sent_at = clock()
            result = await slot.connection.call((spec.name, request), spec.result, slot.extend_timeouts)
            self._least_round_trip = min(self._least_round_trip, clock() - sent_at)
            return result
        finally:
            slot.requests.remove(extend_timeout)

    async def _open(self) -> _Connection:
        try:
            dialed = await dial(self.token.address, self.token.fingerprint, buffer_bytes=_MAX_REQUEST_BYTES)
        except WrongServer:
            raise UserError("it has not issued this token", fix=_TOKEN_FIX) from None
        connection = _Connection(dialed.reader, dialed.writer)
        try:
            await connection.call((PROTOCOL_VERSION, self.token.secret), Done)
        except BaseException:
            connection.abort()
            raise
        return connection


class VaultServer:
    """The service that executes the requests ``specs``. Call :meth:`set_sources` to admit clients."""

    def __init__(self, specs: Iterable[CommandSpec[Any, Any]], tls: ssl.SSLContext) -> None:
        self._sources: Mapping[bytes, VaultAccess] = {}
        self._specs = {spec.name: spec for spec in specs}
        self._listener = Listener("vault", self._serve, lambda: tls, buffer_bytes=_MAX_REQUEST_BYTES)
        self._refusals = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)

    async def listen(self, sockets: ListeningSockets, address: Address) -> None:
        """Listen at ``address`` instead of any previous one. Raises UserError."""
        await self._listener.follow(sockets, Purpose.VAULT, address)

    async def stop(self) -> None:
        await self._listener.stop()

    def set_sources(self, sources: Mapping[bytes, VaultAccess]) -> None:
        """From now on, accept only these secrets, and give each its access."""
        if self._sources.keys() - sources.keys():
            self._listener.disconnect_all()
        self._sources = sources

    async def _serve(self, client: Client) -> None:
        connection = _Connection(client.reader, client.writer)
        secret = await self._authenticate(connection, client)
        keepalives = asyncio.create_task(connection.send_keepalives())
        try:
            while True:
                name, request = await connection.receive(tuple[str, Raw], _MAX_REQUEST_BYTES)
                if (vault := self._sources.get(secret)) is None:  # the request was already buffered
                    raise ConnectionAbortedError
                await connection.send(await self._execute(vault, name, request, client.host))
        finally:
            keepalives.cancel()

    async def _authenticate(self, connection: _Connection, client: Client) -> bytes:
        """Return the secret of an admitted client. Raises OSError."""
        version, secret = await connection.receive(tuple[int, bytes], _MAX_HELLO_BYTES)
        if not any(hmac.compare_digest(secret, each) for each in self._sources):
            error = UserError(TOKEN_REVOKED, fix=_TOKEN_FIX)
        elif version != PROTOCOL_VERSION:
            error = UserError(f"protocol {version} is not supported", fix="upgrade the vault")
        else:
            client.admit()
            await connection.send((None, Done()))
            return secret

        await connection.send(self._refuse(client.host, "login", error))
        await connection.receive(bytes, 0)  # fails when the client has read the reply, and disconnects
        raise ConnectionAbortedError

    async def _execute(self, vault: VaultAccess, name: str, request: Raw, host: str) -> tuple[Failure | None, object]:
        if (spec := self._specs.get(name)) is None:
            return self._refuse(host, "request", UserError(f"{quote(name)} is unknown", fix="upgrade the vault"))
        try:
            return None, await vault.call(spec, _decode(request, spec.request))
        except (UserError, VolumeError, OSError, ValueError) as error:
            return self._refuse(host, name, UserError.of(error))

    def _refuse(self, host: str, request: str, error: UserError) -> tuple[Failure, None]:
        if self._refusals.should_log(host):
            log.warning("vault: %s from %s refused: %s", request, host, make_printable(str(error)))
        return Failure.of(error), None
