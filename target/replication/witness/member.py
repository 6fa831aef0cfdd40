"""The connection to one etcd member, through its JSON gateway. [IO]

The resolved address, the connection and the login token are all kept, so that a tiebreak costs one round trip. The
array's polls keep the connection open and the token valid.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from storage_model.formats import decode_json, encode_json
from storage_model.options.secret import Secret
from storage_model.pair.timeouts import (
    WITNESS_CONNECT_TIMEOUT_SECONDS,
    WITNESS_LOGIN_TIMEOUT_SECONDS,
    WITNESS_REQUEST_TIMEOUT_SECONDS,
    WITNESS_RESOLVE_TIMEOUT_SECONDS,
)
from storage_model.process.host_name import HostName, get_family
from target.replication.witness.store import StoreUnreachable, WitnessEndpoint

_NUMERIC = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV

# Not a `type` statement, because it is passed where a class is expected.
Document = dict[str, Any]

NOT_ETCD_MESSAGE = "the response is not from etcd 3.4 or later"
_MAX_RESPONSE_BYTES = 2 << 20
"""The response size limit, far above any expected response."""
_MAX_MESSAGE_LENGTH = 300
_BYTES_PER_TIMEOUT = 64 << 10
"""A request gets its timeout once more for each such amount, because TCP slow start spreads it over round trips."""
_MAX_TIMEOUTS_PER_TOKEN = 3
"""The number of consecutive response timeouts after which the client starts afresh, with a new login."""


class CachingResolver(AbstractResolver):
    """The addresses of one endpoint, for aiohttp, which tries them as RFC 8305 describes.

    Only the first connection waits for a lookup. Each later one uses the known addresses at once, and refreshes them in
    the background, so that a tiebreak never waits for a name server.
    """

    def __init__(self, host: str) -> None:
        self._name = HostName(host)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        """Return the last known addresses of ``host``. Raises OSError if there are none."""
        try:
            async with asyncio.timeout(WITNESS_RESOLVE_TIMEOUT_SECONDS):
                addresses = self._name.poll() or await self._name.resolve()
        except OSError as error:
            reason = error.strerror or f"no response within {WITNESS_RESOLVE_TIMEOUT_SECONDS:g} s"
            raise OSError(f"cannot resolve the host name: {reason}") from None

        return [
            ResolveResult(
                hostname=host, host=each, port=port, family=get_family(each), proto=socket.IPPROTO_TCP, flags=_NUMERIC
            )
            for each in addresses
        ]

    async def close(self) -> None:
        """Do nothing, because a lookup cannot be interrupted."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The TLS context for https endpoints, and the etcd account. No login is made without a password."""

    tls: ssl.SSLContext | None = None
    user: str = ""
    password: Secret | None = None
    certificates: Mapping[str, Sequence[bytes]] = field(default_factory=dict)
    """The certificates in the TLS context, in DER format, by label."""


class _Rejected(Exception):
    """An error response. ``needs_login`` is True if etcd did not accept the token."""

    def __init__(self, message: str, *, needs_login: bool = False) -> None:
        super().__init__(message)
        self.needs_login = needs_login


class _Connector(aiohttp.TCPConnector):
    """A connector that keeps the server's latest certificate, in DER format."""

    certificate = b""

    async def connect(self, *arguments: Any, **options: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*arguments, **options)
        if connection.transport is not None and (tls := connection.transport.get_extra_info("ssl_object")):
            self.certificate = tls.getpeercert(binary_form=True)
        return connection


class EtcdMember:
    """One etcd member, to which requests are sent one at a time over one persistent connection."""

    def __init__(self, endpoint: WitnessEndpoint, credentials: Credentials) -> None:
        self.endpoint = endpoint
        self._was_refused = False
        self.error: str | None = None
        """The reason why the last request failed; "" if it succeeded, and None before the first request."""
        self._credentials = credentials
        self._resolver = CachingResolver(endpoint.host)
        self._session: aiohttp.ClientSession | None = None
        self._lock = asyncio.Lock()
        self._token = ""
        self._timeouts = 0  # all, whether or not they were consecutive
        self._unanswered = 0  # consecutive response timeouts with the current token

    @property
    def certificate(self) -> bytes:
        """The certificate that the member presented last, in DER format; empty if there is none."""
        connector = self._session and self._session.connector
        return connector.certificate if isinstance(connector, _Connector) else b""

    async def request(self, path: str, request: Document) -> Document:
        """Send a request such as ``kv/txn``, which may be executed twice. Raises StoreUnreachable.

        If a request times out, those that are queued behind it fail too, so that their timeouts do not add up.
        """
        timeouts = self._timeouts
        async with self._lock:
            if timeouts == self._timeouts:
                try:
                    response = await self._request_with_login(path, request)
                except (aiohttp.ClientError, OSError, _Rejected) as error:
                    self._record_failure(error)
                else:
                    self.error = ""
                    self._unanswered = 0
                    return response
            raise StoreUnreachable(f"{self.endpoint.url}: {self.error}")

    async def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    @property
    def is_refusing(self) -> bool:
        """True if the latest request failed because the endpoint refused the connection."""
        return bool(self.error) and self._was_refused

    def _record_failure(self, error: Exception) -> None:
        self.error = _describe(error, self.endpoint)
        self._was_refused = isinstance(error, aiohttp.ClientConnectorError) and error.errno == errno.ECONNREFUSED
        self._timeouts += isinstance(error, TimeoutError)
        self._unanswered += isinstance(error, aiohttp.SocketTimeoutError)
        if self._unanswered >= _MAX_TIMEOUTS_PER_TOKEN:
            self._token = ""
            self._unanswered = 0

    async def _request_with_login(self, path: str, request: Document) -> Document:
        """Send a request with the current token. Log in first if there is none, or if etcd rejects it."""
        if self._token:
            try:
                return await self._post(path, request, WITNESS_REQUEST_TIMEOUT_SECONDS)
            except _Rejected as error:
                if not error.needs_login:
                    raise
                self._token = ""  # it has expired, or etcd has restarted

        if self._credentials.password is not None:
            login = {"name": self._credentials.user, "password": self._credentials.password.value.decode()}
            token = (await self._post("auth/authenticate", login, WITNESS_LOGIN_TIMEOUT_SECONDS)).get("token")
            if not (isinstance(token, str) and token.isascii() and token.isprintable()):
                raise _Rejected(NOT_ETCD_MESSAGE)
            self._token = token
        return await self._post(path, request, WITNESS_REQUEST_TIMEOUT_SECONDS)

    async def _post(self, path: str, request: Document, seconds: float) -> Document:
        body = encode_json(request)
        seconds *= 1 + len(body) // _BYTES_PER_TIMEOUT
        try:
            return await self._exchange(path, body, seconds)
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError) as error:
            if isinstance(error, aiohttp.ClientConnectorError):
                raise
            return await self._exchange(path, body, seconds)  # the persistent connection had been closed

    async def _exchange(self, path: str, body: bytes, seconds: float) -> Document:
        timeout = aiohttp.ClientTimeout(
            total=WITNESS_RESOLVE_TIMEOUT_SECONDS + WITNESS_CONNECT_TIMEOUT_SECONDS + seconds,
            sock_connect=WITNESS_CONNECT_TIMEOUT_SECONDS,
            sock_read=seconds,
        )
        url = f"{self.endpoint.url}/v3/{path}"
        headers = {"Authorization": self._token} if self._token else {}
        session = self._open_session()

        async with session.post(url, data=body, headers=headers, timeout=timeout, allow_redirects=False) as response:
            text = b""
            while len(text) <= _MAX_RESPONSE_BYTES and (more := await response.content.readany()):
                text += more
            return _parse_response(response.status, text)

    def _open_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            tls = self._credentials.tls or True
            self._session = aiohttp.ClientSession(
                connector=_Connector(ssl=tls, resolver=self._resolver, use_dns_cache=False),
                cookie_jar=aiohttp.DummyCookieJar(),
                headers={"Content-Type": "application/json", "Accept-Encoding": "identity"},
                auto_decompress=False,
            )
        return self._session


def _parse_response(status: int, text: bytes) -> Document:
    """Return the JSON body of an HTTP 200 response. Otherwise raise _Rejected, with etcd's message if there is one."""
    with suppress(ValueError):
        document = decode_json(Document, text)
        if status == HTTPStatus.OK:
            return document
        if reason := document.get("error") or document.get("message"):
            message = _make_one_line(str(reason))
            # etcd reports a token that predates a change of its users or roles as an invalid argument.
            needs_login = status == HTTPStatus.UNAUTHORIZED or "auth" in message or "user name is empty" in message
            raise _Rejected(message, needs_login=needs_login)

    if status == HTTPStatus.OK:
        raise _Rejected(NOT_ETCD_MESSAGE)

    # etcd refuses a request in plain text if that does not reach its gateway. So does a proxy.
    message = f"HTTP status {status}: {_make_one_line(text.decode(errors='replace')) or 'no reason given'}"
    if status == HTTPStatus.NOT_FOUND:
        message += " (the witness needs etcd 3.4 or later, with enable-grpc-gateway)"
    elif b"CommonName" in text:
        message += " (give a client certificate whose subject has no common name, such as /O=sites)"
    raise _Rejected(message)


def _make_one_line(text: str) -> str:
    return " ".join(text.split())[:_MAX_MESSAGE_LENGTH]


def _describe(error: Exception, endpoint: WitnessEndpoint) -> str:
    """Return the cause of a failed request in one line, for the operator."""
    match error:
        case _Rejected():
            return str(error)
        case aiohttp.ConnectionTimeoutError():
            return f"no connection within {WITNESS_CONNECT_TIMEOUT_SECONDS:g} s"
        case TimeoutError():
            return "no response in time"
        case aiohttp.ClientConnectorCertificateError():
            reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
            return f"certificate verification failed: {reason} (use the witness's current token, or etcd's CA)"
        case aiohttp.ClientConnectorError() if not isinstance(error.os_error, ssl.SSLError | ConnectionResetError):
            number = error.os_error.errno
            return os.strerror(number) if number and number > 0 else str(error.os_error)
        case aiohttp.ClientConnectionError() | OSError():
            closed = "connection closed by the server"
            return f"{closed} or TLS failed; check the URL and certificate_file" if endpoint.tls else closed
    return NOT_ETCD_MESSAGE
