"""Parsing, formatting and classification of ``host:port`` addresses."""

import re
from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.quoting import quote

ISCSI_PORT = 3260
"""The default TCP port of an iSCSI target (RFC 7143 §13.8)."""
_ADDRESS = re.compile(r"(\[(?P<bracketed>[^\]]*)\]|(?P<plain>[^:]*))(:(?P<port>[^:]*))?")


class Address(NamedTuple):
    """A TCP address to listen on or connect to. Port 0 selects any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_address(self)


def format_address(address: tuple[str, int]) -> str:
    """Format an address as ``host:port``, with an IPv6 host in brackets (RFC 7143 §13.8)."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str, where: str, default_port: int | None = None) -> Address:
    """Parse a user's address, like :func:`split_address`. Raises UserError, which names the option or key ``where``."""
    try:
        return split_address(text, default_port)
    except ValueError as error:
        form = "HOST:PORT" if default_port is None else "HOST or HOST:PORT"
        port = default_port or ISCSI_PORT
        raise UserError(
            f"{where}: {quote(text)} is not an address: {error}",
            fix=f"give {form}, such as 192.0.2.1:{port} or [2001:db8::1]:{port}",
        ) from None


def split_address(text: str, default_port: int | None = None) -> Address:
    """Parse ``host:port``, or a bare host if ``default_port`` is given. Raises ValueError with the reason.

    An IPv6 address must be in brackets, because the end of ``2001:db8::1:3260`` could also be a part of it.
    """
    if mistake := _find_address_mistake(text):
        raise ValueError(mistake)

    match = _ADDRESS.fullmatch(text)
    if match is None and "[" not in text:
        raise ValueError("an IPv6 address must be in brackets")
    if match is None or not is_host(host := match["bracketed"] or match["plain"] or ""):
        raise ValueError("the host must be a name or an IP address")

    if match["port"] is None:
        if default_port is None:
            raise ValueError("the port is missing")
        return Address(host, default_port)
    if not re.fullmatch("[0-9]{1,5}", match["port"]) or int(match["port"]) > 65535:
        raise ValueError("the port must be a number from 0 to 65535")
    return Address(host, int(match["port"]))


def parse_host_header(header: str) -> str:
    """Return the host in an HTTP ``Host`` header, or the whole header if it is not an address."""
    try:
        return split_address(header, default_port=80).host
    except ValueError:
        return header


def _find_address_mistake(text: str) -> str:
    """Return why ``host`` or ``host:port`` is not worth a lookup, or "" if it may be valid."""
    if scheme := re.match("[A-Za-z]+://", text):
        return f"an address is not a URL, so omit {scheme[0]}"
    if prefix := re.search("/[0-9.]+", text):
        return f"an address has no prefix length, so omit {prefix[0]}"
    if (numeric := re.fullmatch(r"([0-9]*\.[0-9.]*)(:[^:]*)?", text)) and peer_address(numeric[1]) is None:
        return "an IPv4 address has four numbers from 0 to 255, without leading zeros"
    return ""


def parse_host(text: str, option: str, port_option: str) -> str:
    """Return the host of an ``option`` that takes no port, without brackets. Raises UserError."""
    host = text.removeprefix("[").removesuffix("]")
    mistake = _find_address_mistake(text)
    if not mistake and (host.count(":") == 1 or "]:" in host):
        mistake = f"a port is set with {port_option}"
    if mistake or not is_host(host):
        fix = "give an IP address or a host name without a port, such as 192.0.2.1"
        raise UserError(f"{option} {text}: {mistake or 'not an address'}", fix=fix)
    return host


def is_host(text: str) -> bool:
    """Return whether ``text`` is an IPv6 address, or has labels of 1 to 63 characters (RFC 1034 §3.1)."""
    if not text.isprintable() or set("[], ") & set(text):
        return False
    if ":" in text:
        return peer_address(text) is not None
    try:
        return bool(text.encode("idna"))
    except UnicodeError:
        return False


def is_wildcard_address(host: str) -> bool:
    """Return whether ``host`` is 0.0.0.0 or ::, which a server can listen on but a client cannot connect to."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a literal loopback address. Host names are not resolved."""
    try:
        return ip_address(host).is_loopback
    except ValueError:  # a host name
        return False


def describe_loopback_name(host: str, addresses: Sequence[str]) -> str:
    """Return the problem if the name ``host`` has only loopback ``addresses``, and is not meant to. Otherwise "".

    Debian's installer and cloud-init give a machine's own name the address 127.0.1.1.
    """
    last_label = host.lower().removesuffix(".").rpartition(".")[2]
    is_intended = is_loopback(host) or last_label == "localhost"  # RFC 6761 §6.3
    if is_intended or not addresses or not all(map(is_loopback, addresses)):
        return ""
    return (
        f"this machine resolves {host} only to the loopback address {addresses[0]}, which other machines cannot reach;"
        " correct /etc/hosts"
    )


def peer_address(host: str) -> IPv4Address | IPv6Address | None:
    """Parse the IP address of a socket's peer, converting IPv4-mapped IPv6 addresses to IPv4 (RFC 4291 §2.5.5).

    Returns None if ``host`` is not an IP address; such a peer matches no address-based rule.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


@lru_cache(maxsize=1024)  # called several times per connection, and parsing an address is slow
def address_group(host: str) -> str:
    """Return the key for per-client limits: the IPv4 address, or the /64 prefix of an IPv6 address."""
    address = peer_address(host)
    if isinstance(address, IPv6Address):
        return str(ip_network((int(address), 64), strict=False))
    return str(address or host)
