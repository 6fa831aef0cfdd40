"""The listener of the witness, the vault, the join service and the API. [IO]

A new connection is *unauthenticated*. It has a deadline, its input is throttled, and it competes only with other such
connections for a place in their pool. The service calls :meth:`Client.admit` when the client has proved its identity,
which moves it to a second pool. Unauthenticated clients therefore cannot evict a client that has a token, nor hold on
to memory.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from storage_model.options.address import Address
from storage_model.process.connection_limits import EvictingPool
from storage_model.process.input_throttle import InputThrottle, lift_throttle
from storage_model.process.listening_sockets import ListeningSocket, ListeningSockets, Purpose
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, RateLimitedLog
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS, close_server
from target.network.dialer import describe_network_error
from target.runtime.background_tasks import RunningTasks

log = logging.getLogger("pairvol.network")

AUTHENTICATION_SECONDS = 10.0
"""The time from a connection to its :meth:`Client.admit`, including the TLS handshake."""
MAX_AUTHENTICATED_CLIENTS = 256
_MAX_TASKS = 1024  # an evicted client's request may still be waiting for a stalled disk


@dataclass(frozen=True, slots=True)
class Client:
    """An accepted connection from the IP address ``host``, which is "" on a Unix socket."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    host: str
    admit: Callable[[], bool]
    """Ends the deadline and the limits of an unauthenticated client. Returns False if it has been called before."""


class _Connection(asyncio.Protocol):
    """A socket, and later its transport. Closing it ends the service's reads, but does not cancel its work."""

    def __init__(self, accepted: socket.socket, host: str) -> None:
        self.socket = accepted
        self.host = host
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.socket.close()  # the transport has its own descriptor

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()
            return
        with suppress(OSError):  # already disconnected
            self.socket.shutdown(socket.SHUT_RDWR)  # interrupts the wait for the preamble


class Listener:
    """The connections of the service ``name``, for each of which ``serve`` runs until it returns.

    ``serve`` may raise OSError, EOFError or ValueError to close the connection. Closing discards unsent data, so after
    its last reply ``serve`` must wait for the client to disconnect.

    ``get_context`` returns the TLS context for a new connection, or None for plain text. A client first sends
    ``preamble``, if the port is shared with another protocol. ``buffer_bytes`` is the limit of each StreamReader.
    """

    def __init__(
        self,
        name: str,
        serve: Callable[[Client], Awaitable[None]],
        get_context: Callable[[], ssl.SSLContext | None],
        *,
        preamble: bytes = b"",
        buffer_bytes: int = 64 << 10,
    ) -> None:
        self._name = name
        self._serve = serve
        self._get_context = get_context
        self._preamble = preamble
        self._buffer_bytes = buffer_bytes

        self._server: asyncio.Server | ListeningSocket | None = None
        self._tasks = RunningTasks()
        self._connections: set[_Connection] = set()
        self._unauthenticated = EvictingPool[_Connection](*HTTP_CONNECTION_LIMITS)
        self._authenticated = EvictingPool[_Connection](MAX_AUTHENTICATED_CLIENTS, MAX_AUTHENTICATED_CLIENTS)
        self._throttle = InputThrottle()
        self._failures = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)

    async def listen(self, purpose: Purpose, address: Address) -> Address:
        """Listen at ``address`` instead of the previous one, and return it with its bound port. Raises OSError."""
        self.stop_listening()
        server = self._server = ListeningSocket(purpose, address, lambda: _Detach(self._accept_if_listening))
        await server.accept()
        if (error := await server.try_bind()) is not None:
            raise error

        server.follow()
        return Address(address.host, server.bound[0].port)

    async def follow(self, sockets: ListeningSockets, purpose: Purpose, address: Address | None) -> None:
        """Listen only at ``address``, if any, with one of an array's ``sockets``. Raises UserError."""
        if isinstance(self._server, ListeningSocket) and self._server.address == address:
            return
        self.stop_listening()
        if address is not None:
            self._server = await sockets.open(purpose, address, lambda: _Detach(self._accept_if_listening))

    async def listen_on_socket(self, bound: socket.socket) -> None:
        """Listen on a bound Unix socket."""
        self.stop_listening()
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _Detach(self._accept_if_listening), sock=bound, backlog=1024)

    def stop_listening(self) -> None:
        """Close the listening socket. Established connections continue."""
        if isinstance(self._server, ListeningSocket):
            self._server.close()
        elif self._server is not None:
            close_server(self._server)
        self._server = None

    def _accept_if_listening(self, accepted: socket.socket) -> None:
        if self._server is None:  # asyncio reports a connection some iterations after it has accepted it
            accepted.close()
        else:
            self.accept(accepted)

    def accept(self, accepted: socket.socket) -> None:
        """Serve a connected socket from which nothing has been read, and close it."""
        try:
            host = "" if accepted.family is socket.AF_UNIX else str(accepted.getpeername()[0])
        except OSError:  # already disconnected
            accepted.close()
            return
        if len(self._tasks) >= _MAX_TASKS:
            accepted.close()
            return

        accepted.setblocking(False)
        connection = _Connection(accepted, host)
        self._connections.add(connection)
        # A client of the Unix socket has no host, and has already passed the permissions of the socket file.
        _add_to_pool(self._unauthenticated if host else self._authenticated, connection)

        task = asyncio.create_task(self._run(connection))
        task.add_done_callback(lambda _: self._release(connection))
        self._tasks.add(task)

    def disconnect_all(self) -> None:
        """Close every connection, as after a change of the credentials."""
        for connection in self._connections:
            connection.abort()

    async def stop(self) -> None:
        """Stop listening, close every connection, and cancel the calls of ``serve``."""
        self.stop_listening()
        self.disconnect_all()
        await self._tasks.stop()

    async def _run(self, connection: _Connection) -> None:
        """Serve one connection, and close it. It is aborted unless the service admits the client by the deadline."""
        deadline = asyncio.get_running_loop().call_later(AUTHENTICATION_SECONDS, connection.abort)

        def admit() -> bool:
            if deadline.cancelled():
                return False
            deadline.cancel()
            lift_throttle(connection.transport)
            if connection.host:  # a client of the Unix socket is in that pool from the start
                self._unauthenticated.discard(connection.host, connection)
                _add_to_pool(self._authenticated, connection)
            return True

        try:
            reader, writer = await self._open_streams(connection)
            try:
                await self._serve(Client(reader, writer, connection.host, admit))
            finally:
                writer.transport.abort()  # TLS would notice the abort below too late for the writer's finalizer
        except ssl.SSLError as error:
            if self._failures.should_log(connection.host):
                text = "%s: client %s: TLS failed (%s); if that is a site, it lacks the current token"
                log.warning(text, self._name, connection.host, error.reason)
        except (OSError, EOFError, ValueError) as error:
            log.debug("%s: connection from %s ended: %s", self._name, connection.host, describe_network_error(error))
        finally:
            deadline.cancel()
            connection.abort()

    async def _open_streams(self, connection: _Connection) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Read the preamble, perform the TLS handshake if there is a context, and return the streams."""
        loop = asyncio.get_running_loop()
        expected = self._preamble
        while expected:  # consumes exactly the preamble, so that TLS gets the rest
            data = await loop.sock_recv(connection.socket, len(expected))
            if not data or not expected.startswith(data):
                raise ValueError("another protocol")
            expected = expected.removeprefix(data)

        # TLS starts in a second step, so that it runs above the throttle. This task resumes before the first read.
        await loop.connect_accepted_socket(lambda: self._throttle.wrap(connection), connection.socket.dup())
        transport = connection.transport
        if transport is None or transport.is_closing():
            raise ConnectionAbortedError

        reader = asyncio.StreamReader(self._buffer_bytes)
        if (context := self._get_context()) is None:
            protocol = asyncio.StreamReaderProtocol(reader)
            transport.set_protocol(protocol)
        else:
            protocol = _TlsReaderProtocol(reader)
            transport = await loop.start_tls(transport, protocol, context, server_side=True)
            if transport is None or transport.is_closing():
                raise ConnectionAbortedError
        protocol.connection_made(transport)
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    def _release(self, connection: _Connection) -> None:
        connection.socket.close()
        self._connections.remove(connection)
        self._unauthenticated.discard(connection.host, connection)
        self._authenticated.discard(connection.host, connection)


def _add_to_pool(pool: EvictingPool[_Connection], connection: _Connection) -> None:
    if (evicted := pool.add(connection.host, connection)) is not None:
        evicted.abort()


class _TlsReaderProtocol(asyncio.StreamReaderProtocol):
    """A protocol that never asks for a half-close, about which asyncio would warn before ``connection_made``."""

    def eof_received(self) -> bool:
        super().eof_received()
        return False


class _Detach(asyncio.Protocol):
    """A protocol that passes a duplicate of its socket to ``accept`` before any data is read."""

    def __init__(self, accept: Callable[[socket.socket], None]) -> None:
        self._accept = accept

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            self._accept(transport.get_extra_info("socket").dup())
        except OSError as error:  # out of descriptors
            log.debug("connection failed: %s", error)
        transport.close()
