"""The addresses at which the Linux hosts of this process find its arrays.

A fixture listens at a random port of 127.0.0.1. Much software names a portal only by its IP address, so in a Linux
host each portal has an address of its own, with the port 3260. The hosts' switch translates it, and an array gives
such addresses to those hosts. Any thread may call these functions.
"""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Network

from storage_model.options.address import ISCSI_PORT, Address, is_wildcard_address, split_address

SUBNET = IPv4Network("10.1.0.0/16")

_numbers = itertools.cycle(number for number in range(SUBNET.num_addresses) if number % 256 not in (0, 255))
_aliases: dict[Address, Address] = {}
_portals: dict[Address, Address] = {}  # by alias
_hosts: list[HostView] = []


class HostView:
    """One Linux host, as the arrays know it. It is a context manager."""

    def __init__(self, initiator_name: str) -> None:
        self.initiator_name = initiator_name
        self.aliased: set[Address] = set()
        """The portals whose latest connection from this host has used the alias."""

    def __enter__(self) -> HostView:
        _hosts.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _hosts.remove(self)


@contextmanager
def aliasing(portal: Address) -> Iterator[None]:
    """Give ``portal`` an alias during the block. A later portal at the same address gets another one."""
    portal = _normalize(portal)
    alias = _aliases[portal] = Address(str(SUBNET[next(_numbers)]), ISCSI_PORT)
    _portals[alias] = portal
    try:
        yield
    finally:
        _aliases.pop(portal, None)
        del _portals[alias]


def get_alias(portal: Address) -> Address:
    """Return the address of ``portal`` in a host. That of another process has no alias, and is returned unchanged."""
    return _aliases.get(_normalize(portal), portal)


def get_portal(alias: Address) -> Address | None:
    return _portals.get(alias)


def locate_portal(initiator_name: str, address: str, reached_at: str | None) -> str:
    """Return ``address`` as the initiator should use it.

    A discovery is answered in the form in which it has ``reached_at`` the array, because software expects to find the
    portal that it has named.
    """
    views = [view for view in _hosts.copy() if view.initiator_name == initiator_name]
    if any(reached_at is None or split_address(reached_at) in view.aliased for view in views):
        return str(get_alias(split_address(address)))
    return address


def _normalize(portal: Address) -> Address:
    return Address("127.0.0.1", portal.port) if is_wildcard_address(portal.host) else portal
