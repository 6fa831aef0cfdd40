"""TCP connections to a host name, and listeners that tolerate a shortage of file descriptors or memory. [IO]

:func:`connect` tries all addresses of a name by the Happy Eyeballs algorithm (RFC 8305), so an address whose packets
are dropped does not use up the caller's time limit.

asyncio retries a failed accept every second, but it logs a traceback per attempt, makes ``backlog`` attempts at a time,
and schedules a further retry for each of them. This module limits both the attempts and the log lines.

Loopback has no bandwidth to estimate and no competing flows. With a pacing congestion control such as BBR, every 64 KiB
still costs a timer interrupt. In a long transfer, that takes a fifth of the CPU time of each process involved and
halves the throughput. Other connections keep the system's default congestion control.
"""

import asyncio
import errno
import logging
import socket
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from aiohappyeyeballs import AddrInfoType, start_connection

from storage_model.options.address import is_loopback
from storage_model.process.host_name import get_family, get_host_name
from storage_model.process.log_rate_limit import LogRateLimit

_ATTEMPT_DELAY_SECONDS = 0.25
"""The time after which the next address of a name is tried in parallel (RFC 8305 §5)."""
ACCEPT_BATCH_SIZE = 1
"""The ``backlog`` argument for ``create_server``, which asyncio also uses as the number of accepts per wake-up."""
_LISTEN_BACKLOG = 1024
HTTP_CONNECTION_LIMITS = 128, 64
"""The connections of one HTTP listener: in total, and from one address."""
_LOG_LINES_PER_SECOND = 1 / 600
_EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

LOOPBACK_CONGESTION_CONTROL = b"reno"
"""A congestion control that does not pace, is built into every Linux kernel, and needs no privilege.

It must be set before the connection is established, because pacing stays on once it has started. An accepted socket
inherits the setting of the listening socket.
"""


async def bind(
    new_protocol: Callable[[], asyncio.BaseProtocol], host: str, port: int, *, is_shared: bool = False
) -> asyncio.Server:
    """Bind every address of ``host``, and return a server for :func:`start_accepting`. Raises OSError."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        new_protocol, host, port, backlog=ACCEPT_BATCH_SIZE, reuse_port=is_shared, start_serving=False
    )
    disable_loopback_pacing(server)
    return server


async def listen(new_protocol: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> asyncio.Server:
    """Listen on every address of ``host`` and return the running server. Raises OSError."""
    server = await bind(new_protocol, host, port)
    try:
        await start_accepting(server)
    except BaseException:
        server.close()
        raise
    return server


def close_server(server: asyncio.Server) -> None:
    """Refuse new connections and free the port at once. Connections that are already accepted reach their protocol.

    asyncio creates the transport of a connection in the iteration after the accept. If the server is closed by then,
    that fails, and the socket stays open until the garbage collector finds it.
    """
    if not isinstance(server, asyncio.Server):  # that of a simulated network
        server.close()
        return

    loop = server.get_loop()
    for sock in server.sockets:
        loop.remove_reader(sock.fileno())
        with suppress(OSError):  # it has not listened yet
            sock.shutdown(socket.SHUT_RDWR)
    loop.call_soon(server.close)


def get_remote_host(transport: asyncio.BaseTransport) -> str:
    """Return the IP address of the other end, or "" if it has already disconnected."""
    address = transport.get_extra_info("peername")
    return str(address[0]) if address else ""


async def start_accepting(server: asyncio.Server) -> None:
    """Start serving, and enlarge the kernel's listen backlog to absorb bursts of connections."""
    await server.start_serving()
    for sock in server.sockets:
        with sock.dup() as listening:
            listening.listen(_LISTEN_BACKLOG)


def log_accept_failures(log: logging.Logger) -> None:
    """Make the running loop log accept failures as one rate-limited line. Other errors go to the default handler."""
    rate_limit = LogRateLimit(1, _LOG_LINES_PER_SECOND)

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        reason = accept_failure_reason(context)
        if reason is None:
            loop.default_exception_handler(context)
        elif rate_limit.try_acquire(loop.time()) is not None:
            log.warning("cannot accept new connections: %s; existing connections are not affected", reason)

    asyncio.get_running_loop().set_exception_handler(handle)


def accept_failure_reason(context: Mapping[str, object]) -> str | None:
    """Return the error text if an asyncio exception context reports descriptor or memory exhaustion, else None."""
    error = context.get("exception")
    if "socket" in context and isinstance(error, OSError) and error.errno in _EXHAUSTION_ERRNOS:
        return error.strerror or str(error)
    return None


def disable_tcp_pacing(sock: socket.socket | TransportSocket) -> None:
    """Select a non-pacing congestion control. Call before connect or listen; accepted sockets inherit it."""
    with suppress(OSError):  # a failure only costs CPU time
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, LOOPBACK_CONGESTION_CONTROL)


def disable_loopback_pacing(server: asyncio.Server) -> None:
    """Disable pacing on the server's loopback sockets. Call before the server starts serving."""
    for sock in server.sockets:
        if is_loopback(sock.getsockname()[0]):
            disable_tcp_pacing(sock)


async def connect[ProtocolT: asyncio.BaseProtocol](
    new_protocol: Callable[[], ProtocolT], host: str, port: int, loopback_source: str | None = None
) -> tuple[asyncio.Transport, ProtocolT]:
    """Connect to the first address of ``host`` that accepts. The caller sets the time limit. Raises OSError.

    A connection to a loopback address comes from ``loopback_source``, if that is given.
    """
    connected = await _connect_socket(host, port, loopback_source)
    return await asyncio.get_running_loop().create_connection(new_protocol, sock=connected)


async def _connect_socket(host: str, port: int, loopback_source: str | None) -> socket.socket:
    # Pass the protocol explicitly: asyncio sets TCP_NODELAY only if sock.proto is IPPROTO_TCP.
    candidates = [
        (get_family(each), socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (each, port))
        for each in await get_host_name(host).resolve()
    ]

    # asyncio's happy_eyeballs_delay neither takes known addresses, nor lets a socket be set up before it connects.
    create_socket = partial(_create_socket, loopback_source)
    return await start_connection(candidates, happy_eyeballs_delay=_ATTEMPT_DELAY_SECONDS, socket_factory=create_socket)


def _create_socket(loopback_source: str | None, candidate: AddrInfoType) -> socket.socket:
    family, kind, protocol, _, destination = candidate
    sock = socket.socket(family, kind, protocol)
    if not is_loopback(destination[0]):
        return sock

    disable_tcp_pacing(sock)
    if loopback_source is not None:
        try:
            sock.bind((loopback_source, 0))
        except OSError:
            sock.close()
            raise
    return sock
