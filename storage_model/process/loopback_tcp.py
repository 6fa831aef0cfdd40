"""Connections inside one machine, as those between a host and its shim are, are sent without congestion control. [IO]

There is no network between the two ends, so there is nothing to estimate and nobody to be fair to. Where the system's
choice of congestion control is one that paces, such as BBR, each 64 KiB on loopback otherwise costs a timer and its
interrupt: a fifth of the CPU time of everybody who takes part in a long transfer, and half the throughput. Where there
is a network, the choice stays the system's.
"""

import asyncio
import socket
from asyncio.trsock import TransportSocket
from contextlib import suppress
from ipaddress import ip_address

from storage_model.options.address import is_loopback

LOOPBACK_CONGESTION_CONTROL = b"reno"
"""This congestion control of TCP does not pace, is in every Linux kernel, and needs no privilege.

It must be chosen before the connection is made: a socket that has begun to be paced stays so. An accepted socket has
the choice of the one that listened.
"""


def disable_tcp_pacing(sock: socket.socket | TransportSocket) -> None:
    """Before it connects, or listens: what it accepts has the same choice."""
    with suppress(OSError):  # it only costs CPU time
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, LOOPBACK_CONGESTION_CONTROL)


def disable_loopback_pacing(server: asyncio.Server) -> None:
    """Those of its sockets that listen at a loopback address; ``server`` does not serve yet."""
    for sock in server.sockets:
        if is_loopback(sock.getsockname()[0]):
            disable_tcp_pacing(sock)


async def connect_loopback(host: str, port: int) -> socket.socket:
    """``host`` is an address, as :func:`is_loopback` wants it. Raises OSError."""
    family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
    # The protocol is named, since asyncio sets TCP_NODELAY only on what says that it is TCP.
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        disable_tcp_pacing(sock)
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return sock
