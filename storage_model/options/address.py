"""Addresses: ``host:port`` as people and iSCSI write it, and what the address of a socket says about its peer."""

import re
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import NamedTuple

ISCSI_PORT = 3260
"""Where a target listens that does not say (RFC 7143 §13.8)."""


class Address(NamedTuple):
    """Where to listen or to connect; port 0 is any free one."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_address(self)


def format_address(address: tuple[str, int]) -> str:
    """``host:port``, IPv6 in brackets (RFC 7143 §13.8)."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(text: str, default_port: int | None = None, *, brackets: bool = False) -> Address:
    """``host:port``, or the host alone if there is a default port. Raises ValueError that says what is wrong.

    ``brackets`` insists on them around an IPv6 address.
    """
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, "" if default_port is None else str(default_port)
    bare = host.removeprefix("[").removesuffix("]")
    if not is_host(bare) or (brackets and ":" in bare and not host.startswith("[")):
        raise ValueError("not HOST:PORT (an IPv6 address in brackets)")
    if not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535:
        raise ValueError("the port must be a number from 0 to 65535")
    return Address(bare, int(port))


def is_host(text: str) -> bool:
    """Whether the resolver can be asked for it: it wants labels of 1 to 63 characters (RFC 1034 §3.1)."""
    try:
        return bool(text.encode("idna")) and not set("\0, ") & set(text)
    except UnicodeError:
        return False


def is_wildcard_address(host: str) -> bool:
    """Whether ``host`` means every address of a machine: one can listen there, and nobody can log in to it."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Whether ``host`` is an address, and one that cannot leave this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:  # a name
        return False


def peer_address(host: str) -> IPv4Address | IPv6Address | None:
    """The address of a socket's peer; an IPv4 one that came in through an IPv6 socket is what it was (RFC 4291 §2.5.5).

    None for what is no address, which no rule with addresses matches.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


@lru_cache(maxsize=1024)  # asked several times for each connection; a name of an address takes 5 µs to read
def address_group(host: str) -> str:
    """What counts as one address: an IPv4 address, or the /64 that an IPv6 host picks its addresses from."""
    address = peer_address(host)
    if isinstance(address, IPv6Address):
        return str(ip_network((int(address), 64), strict=False))
    return str(address or host)
