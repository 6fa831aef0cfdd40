"""The server of the built-in witness: etcd's JSON gateway for one member, with TLS 1.3 and one account. [IO]

Arrays therefore need only one client. The server executes one request at a time, and persists its changes before it
responds. Connections that have not authenticated have their own pool and a small request size, so that they can neither
evict an array nor use much memory.
"""

import asyncio
import hmac
import logging
import os
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import decode_json, encode_json
from storage_model.options.address import Address
from storage_model.process.connection_limits import EvictingPool
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS, RateLimitedLog
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS, accept_tls, get_remote_host, listen
from target.replication.witness.key_file import KeyFile
from target.replication.witness.transactions import Code, Document, RequestError, execute

log = logging.getLogger("pairvol.witness")

USER = "pairvol"
MAX_HEADER_BYTES = 16 << 10
MAX_LOGIN_BYTES = 4 << 10
MAX_BODY_BYTES = 1536 << 10
"""The default limit of etcd."""
CONNECTION_TIMEOUT_SECONDS = 10.0
"""The time limit for each of: the TLS handshake, receiving a request, waiting for other requests, and responding."""

_LOGIN = "authenticate"
_CALLS = {"/v3/kv/range": "range", "/v3/kv/put": "put", "/v3/kv/txn": "txn", "/v3/auth/authenticate": _LOGIN}
_REQUEST_LINE = re.compile(r"(\S+) (\S+) HTTP/1\.[01]\r\n")
_HTTP_STATUS = {
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


@dataclass(frozen=True, slots=True)
class ServerCredentials:
    """The TLS context of the server, and the password of ``USER``, in ASCII."""

    tls: ssl.SSLContext
    password: str = field(repr=False)

    @property
    def session_token(self) -> str:
        """The result of a login. It stays valid across restarts, so a tiebreak never waits for a new login."""
        return hmac.new(self.password.encode(), b"session", "sha256").hexdigest()


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.socket = writer.transport  # without TLS, also after the handshake
        self.host = get_remote_host(writer.transport)
        self.is_authenticated = False


class WitnessServer:
    """The server, in the running event loop. Without ``credentials``, it has neither TLS nor authentication."""

    def __init__(
        self, directory: Path, address: tuple[str, int] = ("127.0.0.1", 0), credentials: ServerCredentials | None = None
    ) -> None:
        self.address = Address(*address)
        """The address to listen on. After :meth:`start` it contains the port that was bound, which a restart reuses."""
        self._directory = directory
        self._credentials = credentials
        self._file: KeyFile
        self._server: asyncio.Server | None = None
        self._lock = asyncio.Lock()
        self._write_error = ""
        self._connections: dict[asyncio.Task[None], _Connection] = {}
        self._unauthenticated = EvictingPool[_Connection](*HTTP_CONNECTION_LIMITS)
        self._authenticated = EvictingPool[_Connection](*HTTP_CONNECTION_LIMITS)
        self._rejection_log = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)
        self._array_log = RateLimitedLog(log, *SESSION_LOG_BURSTS)

    @property
    def url(self) -> str:
        """The value for ``endpoints`` in an array's ``[witness]`` section."""
        return f"{'https' if self._credentials else 'http'}://{self.address}"

    async def start(self) -> None:
        """Load the keys and listen. Raises UserError."""
        self._file = await asyncio.to_thread(KeyFile, self._directory)
        try:
            self._server = await listen(self._new_protocol, *self.address)
        except OSError as error:
            await asyncio.to_thread(self._file.close)
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            raise UserError(f"cannot listen on {self.address}: {reason}", fix="choose another --port") from None
        self.address = Address(self.address.host, self._server.sockets[0].getsockname()[1])
        log.info("witness: listening on %s, with %d keys in %s", self.url, len(self._file.keys), self._directory)

    async def stop(self) -> None:
        """Drop all connections, wait for writes in flight, and unlock the directory. Does nothing if stopped."""
        server, self._server = self._server, None
        if server is None:
            return
        server.close()
        self._drop_connections()
        await asyncio.gather(*self._connections)
        await asyncio.to_thread(self._file.close)

    def replace_credentials(self, credentials: ServerCredentials) -> None:
        """Accept only ``credentials`` from now on."""
        self._credentials = credentials
        self._drop_connections()

    def _drop_connections(self) -> None:
        for connection in self._connections.values():
            connection.socket.abort()

    def _new_protocol(self) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(MAX_HEADER_BYTES), self._accept)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.transport.abort()
            return
        connection = _Connection(reader, writer)
        _add_to_pool(self._unauthenticated, connection)
        task = asyncio.create_task(self._serve(connection))
        self._connections[task] = connection
        task.add_done_callback(self._connections.pop)

    async def _serve(self, connection: _Connection) -> None:
        """Handle requests until one fails, or the client disconnects or times out."""
        try:
            await self._start_tls(connection)
            status = HTTPStatus.OK
            while status is HTTPStatus.OK:
                status, document = await self._respond(connection)
                connection.writer.write(_http_response(status, document))
                async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                    await connection.writer.drain()
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                # Closing with unread input would reset the connection, and the client could lose the response.
                while await connection.reader.read(MAX_HEADER_BYTES):
                    pass
        except ssl.SSLError as error:
            self._log_rejection(
                connection, f"TLS failed ({error.reason}); if that is a site, it lacks the current token"
            )
        except (OSError, EOFError):  # the client disconnected or timed out
            pass
        finally:
            connection.socket.abort()
            self._unauthenticated.discard(connection.host, connection)
            self._authenticated.discard(connection.host, connection)

    async def _start_tls(self, connection: _Connection) -> None:
        """Do the handshake, if the server has TLS. Call this before any other await, which could consume its bytes."""
        if self._credentials is not None:
            await accept_tls(connection.writer, self._credentials.tls, CONNECTION_TIMEOUT_SECONDS)

    async def _respond(self, connection: _Connection) -> tuple[HTTPStatus, Document]:
        try:
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                call, header = await _read_header(connection.reader)
                if call != _LOGIN:
                    self._authorize(connection, _find_field(header, "authorization"))
                limit = MAX_LOGIN_BYTES if call == _LOGIN else MAX_BODY_BYTES
                request = await _read_body(connection.reader, _find_field(header, "content-length"), limit)
            response = self._log_in(request) if call == _LOGIN else await self._execute(connection, call, request)
        except RequestError as error:
            if str(error) != self._write_error:
                self._log_rejection(connection, str(error))
            return _HTTP_STATUS[error.code], {"error": str(error), "message": str(error), "code": error.code}
        return HTTPStatus.OK, response

    def _log_in(self, request: object) -> Document:
        if self._credentials is None:
            raise RequestError("authentication is not enabled", Code.FAILED_PRECONDITION)
        account = request if isinstance(request, dict) else {}
        if account.get("name") != USER or not _is_secret(account.get("password"), self._credentials.password):
            raise RequestError("authentication failed: wrong user or password")
        return {"header": {}, "token": self._credentials.session_token}

    def _authorize(self, connection: _Connection, token: str) -> None:
        if self._credentials is not None and not _is_secret(token, self._credentials.session_token):
            raise RequestError("invalid auth token: the client has not logged in", Code.UNAUTHENTICATED)
        if not connection.is_authenticated:
            connection.is_authenticated = True
            self._unauthenticated.discard(connection.host, connection)
            _add_to_pool(self._authenticated, connection)
            if self._array_log.should_log(connection.host):
                log.info("client %s: connected", connection.host)

    async def _execute(self, connection: _Connection, call: str, request: object) -> Document:
        async with self._exclusive_access():
            response, changes = execute(call, request, self._file.keys)
            created = [key for key in changes if key not in self._file.keys]
            if changes:
                await self._save(changes)
        if created and self._array_log.should_log(connection.host):  # an enrolment, or the result of a tiebreak
            key, value = (each[:100].decode(errors="replace") for each in (created[0], changes[created[0]]))
            others = f", and {len(created) - 1} more keys" if created[1:] else ""
            log.info("client %s: created %r = %r%s", connection.host, key, value, others)
        return response

    @asynccontextmanager
    async def _exclusive_access(self) -> AsyncIterator[None]:
        """Hold the lock. The wait has a limit, because clients that reconnect would pile up behind a stalled disk."""
        try:
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                await self._lock.acquire()
        except TimeoutError:
            raise RequestError(f"disk I/O is stalled in {self._directory}", Code.UNAVAILABLE) from None
        try:
            yield
        finally:
            self._lock.release()

    async def _save(self, changes: dict[bytes, bytes]) -> None:
        try:
            await asyncio.to_thread(self._file.save, changes)
        except RequestError as error:
            if str(error) != self._write_error:
                log.error("witness: no tiebreak can be decided: %s", error)
            self._write_error = str(error)
            raise
        if self._write_error:
            log.info("witness: writes succeed again")
        self._write_error = ""

    def _log_rejection(self, connection: _Connection, reason: str) -> None:
        if self._rejection_log.should_log(connection.host):
            log.warning("client %s: rejected: %s", connection.host, reason)


def _add_to_pool(pool: EvictingPool[_Connection], connection: _Connection) -> None:
    if (evicted := pool.add(connection.host, connection)) is not None:
        evicted.socket.abort()


def _is_secret(given: object, secret: str) -> bool:
    return isinstance(given, str) and given.isascii() and hmac.compare_digest(given, secret)


async def _read_header(reader: asyncio.StreamReader) -> tuple[str, str]:
    """Read an HTTP header, and return the name of the etcd call and the header's text.

    Raises RequestError, OSError or EOFError.
    """
    try:
        header = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    except asyncio.LimitOverrunError:
        raise RequestError(f"request is too large: the header limit is {MAX_HEADER_BYTES} bytes") from None
    if (request_line := _REQUEST_LINE.match(header)) is None:
        raise RequestError("not an HTTP/1 request")
    method, path = request_line.groups()
    if method != "POST" or path not in _CALLS:
        raise RequestError(f"not found: only POST to {', '.join(_CALLS)} is implemented", Code.NOT_FOUND)
    return _CALLS[path], header


def _find_field(header: str, name: str) -> str:
    found = re.search(rf"\r\n{name}:([^\r]*)", header, re.IGNORECASE)
    return found[1].strip() if found else ""


async def _read_body(reader: asyncio.StreamReader, length: str, limit_bytes: int) -> object:
    """Read and decode a JSON body. Raises RequestError, OSError or EOFError."""
    if not re.fullmatch("[0-9]{1,9}", length):
        raise RequestError("Content-Length is missing or invalid")
    if int(length) > limit_bytes:
        raise RequestError(f"request is too large: the limit is {limit_bytes} bytes")
    body = await reader.readexactly(int(length))
    try:
        return decode_json(Any, body or b"{}")
    except ValueError:
        raise RequestError("the body is not valid JSON") from None


def _http_response(status: HTTPStatus, document: Document) -> bytes:
    body = encode_json(document)
    header = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    connection = "keep-alive" if status is HTTPStatus.OK else "close"
    return f"{header}\r\nConnection: {connection}\r\n\r\n".encode() + body
