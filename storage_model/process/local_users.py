"""The user at the other end of a TCP connection on loopback. [IO]

TCP has no SO_PEERCRED, but the other end is a socket of the same kernel, which reports its owner through sock_diag(7).
"""

import os
import socket
from asyncio import BaseTransport
from contextlib import suppress
from pathlib import Path
from struct import Struct

from storage_model.options.address import peer_address

SHIM_RUNTIME_DIRECTORY = "/run/pairvol-shim"
"""The directory that systemd gives to the user of ``pairvol-shim.service``, whose ID is chosen at each boot."""

_ALL_USERS = 0xFFFFFFFF
"""The number of IDs that the initial user namespace maps."""
_DEFAULT_OVERFLOW_USER = 65534

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFFFFFF
_TCP_LISTEN = 10
_LOOPBACK_INDEX = 1
_NO_COOKIE = b"\xff" * 8
_HEADER = Struct("=IHH8x")  # struct nlmsghdr: length, type, flags
_REQUEST = Struct("=BB2xI2s2s16s16sI8s")  # struct inet_diag_req_v2: family, protocol, states, and the socket's ID
_REPLY = Struct("=xB62xII")  # struct inet_diag_msg: state, uid, inode


def find_tcp_user(transport: BaseTransport) -> int | None:
    """Return the ID of the user at the other end, or None if that is no open socket of a user that is known here."""
    peer = transport.get_extra_info("peername")
    local = transport.get_extra_info("sockname")
    if not peer or not local:
        return None
    source, destination = peer_address(peer[0]), peer_address(local[0])
    if source is None or destination is None or not destination.is_loopback:
        return None

    # With the interface, the kernel also finds a socket that is bound to it.
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    ends = peer[1].to_bytes(2), local[1].to_bytes(2), source.packed, destination.packed
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, *ends, _LOOPBACK_INDEX, _NO_COOKIE)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request)
            reply = kernel.recv(1024, socket.MSG_DONTWAIT)  # the kernel has replied within the send
    except OSError:
        return None
    if _HEADER.unpack_from(reply)[1] != _SOCK_DIAG_BY_FAMILY:
        return None

    # A closed socket has no inode and appears as root's, although its data can still be read. If there is no such
    # connection, the kernel returns any listener on that port.
    state, user, inode = _REPLY.unpack_from(reply, _HEADER.size)
    return int(user) if inode and state != _TCP_LISTEN and not _may_be_unmapped(user) else None


def _may_be_unmapped(user: int) -> bool:
    """Return True if this user namespace shows all the users that it does not map as ``user`` (user_namespaces(7))."""
    overflow_user = _DEFAULT_OVERFLOW_USER
    with suppress(OSError):  # ProcSubset=pid hides /proc/sys, but not /proc/self
        overflow_user = int(Path("/proc/sys/kernel/overflowuid").read_bytes())
    if user != overflow_user:
        return False

    try:
        return sum(map(int, Path("/proc/self/uid_map").read_bytes().split()[2::3])) < _ALL_USERS
    except OSError:
        return True


def is_own_user(user: int | None) -> bool:
    """Return True for root and for the user of this process."""
    return user in (0, os.geteuid())


def is_own_or_shim_user(user: int | None) -> bool:
    """Like :func:`is_own_user`, but also accept the shim's service, which declares the user of each relayed login."""
    with suppress(OSError):
        return is_own_user(user) or user == os.stat(SHIM_RUNTIME_DIRECTORY).st_uid
    return False
