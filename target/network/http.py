"""HTTP/1.1 on a pair of asyncio streams, for the API and the witness. h11 implements the protocol. [IO]"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

import h11

MAX_HEADER_BYTES = 16 << 10
_READ_BYTES = 64 << 10


class HttpError(ValueError):
    """A malformed or oversized message. A server responds with ``status``, and closes the connection."""

    def __init__(self, message: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(message)
        self.status = status


def _too_large(part: str, limit_bytes: int, status: HTTPStatus) -> HttpError:
    return HttpError(f"the {part} is too large: the limit is {limit_bytes} bytes", status)


class RequestHead(NamedTuple):
    """A request without its body. The names of the ``headers`` are in lower case."""

    method: str
    path: str
    headers: Mapping[str, str]


class _HttpStream:
    """One end of a connection. The coroutines raise HttpError, OSError or EOFError, and have no timeout."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, protocol: h11.Connection) -> None:
        self._reader = reader
        self._writer = writer
        self._protocol = protocol

    async def read_piece(self) -> bytes:
        """Return the next part of the body, or b"" at its end."""
        event = await self._receive()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read_body(self, limit_bytes: int) -> bytes:
        """Return the rest of the body."""
        body = bytearray()
        while piece := await self.read_piece():
            body += piece
            if len(body) > limit_bytes:
                raise _too_large("body", limit_bytes, HTTPStatus(413))
        return bytes(body)

    async def _receive(self) -> h11.Event:
        """Return the next h11 event, and read from the socket as long as h11 needs more data."""
        while True:
            try:
                event = self._protocol.next_event()
            except h11.RemoteProtocolError as error:
                _, is_closed = self._protocol.trailing_data
                if is_closed:
                    raise EOFError from None
                if error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                    raise _too_large("header", MAX_HEADER_BYTES, HTTPStatus(431)) from None
                raise HttpError("not a valid HTTP/1 message") from None  # h11's message could quote a secret

            if isinstance(event, h11.ConnectionClosed):
                raise EOFError
            if isinstance(event, h11.Event):
                return event
            self._protocol.receive_data(await self._reader.read(_READ_BYTES))

    async def _send(self, *events: h11.Event) -> None:
        self._writer.write(b"".join(self._protocol.send(event) or b"" for event in events))
        await self._writer.drain()


class HttpServerStream(_HttpStream):
    """The server's end. Repeat :meth:`read_head`, :meth:`read_body` and a response while it ``is_reusable``."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__(reader, writer, h11.Connection(h11.SERVER, MAX_HEADER_BYTES))
        self._has_body = True  # False in the response to HEAD
        self._announced_bytes = 0

    @property
    def is_reusable(self) -> bool:
        """True if the connection can carry a further request."""
        return all(state in (h11.IDLE, h11.DONE) for state in self._protocol.states.values())

    async def read_head(self) -> RequestHead:
        """Wait for the next request."""
        if self._protocol.our_state is h11.DONE:
            self._protocol.start_next_cycle()
        self._has_body = True
        request = await self._receive()
        assert isinstance(request, h11.Request)
        self._has_body = request.method != b"HEAD"
        headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        self._announced_bytes = int(headers.get("content-length", 0))
        return RequestHead(request.method.decode(), request.target.decode("latin-1"), headers)

    async def read_body(self, limit_bytes: int) -> bytes:
        if self._announced_bytes > limit_bytes:
            raise _too_large("body", limit_bytes, HTTPStatus(413))
        if self._protocol.they_are_waiting_for_100_continue:
            await self._send(h11.InformationalResponse(status_code=HTTPStatus.CONTINUE, headers=[]))
        return await super().read_body(limit_bytes)

    async def respond(self, status: HTTPStatus, body: bytes, headers: Mapping[str, str]) -> None:
        """Send a whole response. If the request's body has not been read, the connection cannot be reused."""
        head = self._make_head(status, {**headers, "Content-Length": str(len(body))})
        await self._send(head, h11.Data(body if self._has_body else b""), h11.EndOfMessage())

    async def begin_response(self, status: HTTPStatus, headers: Mapping[str, str]) -> None:
        """Start a response of unknown length. Continue with :meth:`send_piece` and :meth:`end_response`."""
        await self._send(self._make_head(status, headers))

    async def send_piece(self, data: bytes) -> None:
        if data and self._has_body:  # an empty chunk would end the response
            await self._send(h11.Data(data))

    async def end_response(self) -> None:
        await self._send(h11.EndOfMessage())

    async def linger(self, seconds: float) -> None:
        """Wait for the client to disconnect. Closing with unread input could make it lose the last response."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while await self._reader.read(_READ_BYTES):
                    pass

    def _make_head(self, status: HTTPStatus, headers: Mapping[str, str]) -> h11.Response:
        closing = {} if self._protocol.their_state is h11.DONE else {"Connection": "close"}
        return h11.Response(status_code=status, reason=status.phrase, headers=list({**headers, **closing}.items()))


class HttpClientStream(_HttpStream):
    """The client's end, for one request."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__(reader, writer, h11.Connection(h11.CLIENT, MAX_HEADER_BYTES))

    async def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> int:
        """Send a request, and return the status of the response. Read its body next."""
        fields = {"Host": "pairvol", "Connection": "close", "Content-Length": str(len(body)), **headers}
        head = h11.Request(method=method, target=path, headers=list(fields.items()))
        await self._send(head, h11.Data(body), h11.EndOfMessage())
        while not isinstance(response := await self._receive(), h11.Response):
            pass  # an interim response
        return response.status_code
