"""Disabling of TCP pacing on loopback connections, such as those between a host and its shim. [IO]

Loopback has no bandwidth to estimate and no competing flows. With a pacing congestion control such as BBR, every 64 KiB
still costs a timer interrupt. In a long transfer, that takes a fifth of the CPU time of each process involved and
halves the throughput. Other connections keep the system's default congestion control.
"""

import asyncio
import socket
from asyncio.trsock import TransportSocket
from contextlib import suppress
from ipaddress import ip_address

from storage_model.options.address import is_loopback

LOOPBACK_CONGESTION_CONTROL = b"reno"
"""A congestion control that does not pace, is built into every Linux kernel, and needs no privilege.

It must be set before the connection is established, because pacing stays on once it has started. An accepted socket
inherits the setting of the listening socket.
"""


def disable_tcp_pacing(sock: socket.socket | TransportSocket) -> None:
    """Select a non-pacing congestion control. Call before connect or listen; accepted sockets inherit it."""
    with suppress(OSError):  # a failure only costs CPU time
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, LOOPBACK_CONGESTION_CONTROL)


def disable_loopback_pacing(server: asyncio.Server) -> None:
    """Disable pacing on the server's loopback sockets. Call before the server starts serving."""
    for sock in server.sockets:
        if is_loopback(sock.getsockname()[0]):
            disable_tcp_pacing(sock)


async def connect_loopback(host: str, port: int) -> socket.socket:
    """Connect to a literal loopback address with pacing disabled. Raises OSError."""
    family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
    # Pass the protocol explicitly: asyncio sets TCP_NODELAY only if sock.proto is IPPROTO_TCP.
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        disable_tcp_pacing(sock)
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return sock
