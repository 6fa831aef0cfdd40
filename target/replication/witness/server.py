"""The server of the built-in witness: etcd's JSON gateway for one member, with TLS 1.3 and one account. [IO]

Arrays therefore need only one client. The server executes one request at a time, and persists its changes before it
responds. A client that has not authenticated can send only a small request, so that it cannot use much memory.
"""

import asyncio
import hmac
import logging
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any

from storage_model.errors import UserError
from storage_model.event_marks import STEP
from storage_model.formats import decode_json, encode_json
from storage_model.options.address import Address
from storage_model.process.listening_sockets import Purpose
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS, RateLimitedLog
from target.network.http import HttpError, HttpServerStream
from target.network.listener import Client, Listener
from target.replication.witness.key_file import KeyDatabase
from target.replication.witness.transactions import Code, Document, RequestError, execute

log = logging.getLogger("pairvol.witness")

USER = "pairvol"
MAX_LOGIN_BYTES = 4 << 10
MAX_BODY_BYTES = 1536 << 10
"""The default limit of etcd."""
CONNECTION_TIMEOUT_SECONDS = 10.0
"""The time limit for each of: receiving a request, waiting for other requests, and responding."""

_LOGIN = "authenticate"
_CALLS = {"/v3/kv/range": "range", "/v3/kv/put": "put", "/v3/kv/txn": "txn", "/v3/auth/authenticate": _LOGIN}
_JSON_HEADERS = {"Content-Type": "application/json"}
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


class WitnessServer:
    """The server, in the running event loop. Without ``credentials``, it has neither TLS nor authentication."""

    def __init__(
        self, directory: Path, address: tuple[str, int] = ("127.0.0.1", 0), credentials: ServerCredentials | None = None
    ) -> None:
        self.address = Address(*address)
        """The address to listen on. After :meth:`start` it contains the port that was bound, which a restart reuses."""
        self._directory = directory
        self._credentials = credentials
        self._file: KeyDatabase
        self._is_running = False
        self._listener = Listener("witness", self._serve, self._get_context)
        self._lock = asyncio.Lock()
        self._write_error = ""
        self._rejection_log = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)
        self._array_log = RateLimitedLog(log, *SESSION_LOG_BURSTS)

    @property
    def url(self) -> str:
        """The value for ``endpoints`` in an array's ``[witness]`` section."""
        return f"{'https' if self._credentials else 'http'}://{self.address}"

    async def start(self) -> None:
        """Load the keys and listen. Raises UserError."""
        self._file = await asyncio.to_thread(KeyDatabase, self._directory)
        try:
            self.address = await self._listener.listen(Purpose.WITNESS, self.address)
        except OSError as error:
            await asyncio.to_thread(self._file.close)
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            raise UserError(f"cannot listen on {self.address}: {reason}", fix="choose another --port") from None
        self._is_running = True
        log.info("witness: listening on %s, with %d keys in %s", self.url, len(self._file.keys), self._directory)

    async def stop(self) -> None:
        """Drop all connections, wait for writes in flight, and unlock the directory. Does nothing if stopped."""
        if not self._is_running:
            return
        self._is_running = False
        self._listener.stop_listening()
        self._listener.disconnect_all()
        async with self._lock:  # a cancelled write would continue in its thread, on a closed file
            await self._listener.stop()
        await asyncio.to_thread(self._file.close)

    def replace_credentials(self, credentials: ServerCredentials) -> None:
        """Accept only ``credentials`` from now on."""
        self._credentials = credentials
        self._listener.disconnect_all()

    def _get_context(self) -> ssl.SSLContext | None:
        return self._credentials.tls if self._credentials else None

    async def _serve(self, client: Client) -> None:
        """Handle requests until one fails, or the client disconnects or times out."""
        stream = HttpServerStream(client.reader, client.writer)
        status = HTTPStatus.OK
        while status is HTTPStatus.OK and stream.is_reusable:
            status, document = await self._handle_request(client, stream)
            headers = _JSON_HEADERS if status is HTTPStatus.OK else {**_JSON_HEADERS, "Connection": "close"}
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                await stream.respond(status, encode_json(document), headers)
        await stream.linger(CONNECTION_TIMEOUT_SECONDS)

    async def _handle_request(self, client: Client, stream: HttpServerStream) -> tuple[HTTPStatus, Document]:
        try:
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                call, request = await self._read_request(client, stream)
            response = self._log_in(request) if call == _LOGIN else await self._execute(client, call, request)
        except RequestError as error:
            if str(error) != self._write_error and self._rejection_log.should_log(client.host):
                log.warning("client %s: rejected: %s", client.host, error)
            return _HTTP_STATUS[error.code], {"error": str(error), "message": str(error), "code": error.code}
        return HTTPStatus.OK, response

    async def _read_request(self, client: Client, stream: HttpServerStream) -> tuple[str, object]:
        """Return the name of the etcd call and its decoded body. Raises RequestError, OSError or EOFError."""
        try:
            head = await stream.read_head()
            if head.method != "POST" or head.path not in _CALLS:
                raise RequestError(f"not found: only POST to {', '.join(_CALLS)} is implemented", Code.NOT_FOUND)
            call = _CALLS[head.path]
            if call != _LOGIN:
                self._authorize(client, head.headers.get("authorization", ""))
            body = await stream.read_body(MAX_LOGIN_BYTES if call == _LOGIN else MAX_BODY_BYTES)
        except HttpError as error:
            raise RequestError(str(error)) from None

        try:
            return call, decode_json(Any, body or b"{}")
        except ValueError:
            raise RequestError("the body is not valid JSON") from None

    def _log_in(self, request: object) -> Document:
        if self._credentials is None:
            raise RequestError("authentication is not enabled", Code.FAILED_PRECONDITION)
        account = request if isinstance(request, dict) else {}
        if account.get("name") != USER or not _is_secret(account.get("password"), self._credentials.password):
            raise RequestError("authentication failed: wrong user or password")
        return {"header": {}, "token": self._credentials.session_token}

    def _authorize(self, client: Client, token: str) -> None:
        if self._credentials is not None and not _is_secret(token, self._credentials.session_token):
            raise RequestError("invalid auth token: the client has not logged in", Code.UNAUTHENTICATED)
        if client.admit() and self._array_log.should_log(client.host):
            log.info("client %s: connected", client.host, extra=STEP)

    async def _execute(self, client: Client, call: str, request: object) -> Document:
        async with self._exclusive_access():
            response, changes = execute(call, request, self._file.keys)
            created = [key for key in changes if key not in self._file.keys]
            if changes:
                await self._save(changes)

        if created and self._array_log.should_log(client.host):  # an enrolment, or the result of a tiebreak
            key, value = (each[:100].decode(errors="replace") for each in (created[0], changes[created[0]]))
            others = f", and {len(created) - 1} more keys" if created[1:] else ""
            log.info("client %s: created %r = %r%s", client.host, key, value, others, extra=STEP)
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


def _is_secret(given: object, secret: str) -> bool:
    return isinstance(given, str) and given.isascii() and hmac.compare_digest(given, secret)
