"""The addresses at which initiators reach this array, for management commands and for discovery at the peer. [IO]"""

import socket
from typing import Protocol

from storage_model.options.address import Address, is_wildcard_address, peer_address, split_address
from target.api.commands.hosts import Portal
from target.configuration.config import ArrayConfig
from target.iscsi.portal import IscsiPortal


class _Array(Protocol):
    portal: IscsiPortal

    @property
    def config(self) -> ArrayConfig: ...


def list_portals(array: _Array) -> tuple[Portal, ...]:
    """Return the portals, as discovery would report them.

    A wildcard address is replaced with that of the replication link, or else with the machine's name.
    """
    machine = socket.gethostname()
    found = _resolve_portals(array, _find_link_host(array) or machine) or _resolve_portals(array, machine)
    return tuple(Portal(address, tag) for address, tag in found.items())


def list_portals_for_peer(array: _Array) -> dict[str, int]:
    """Return the group tag of each portal. It never uses the machine's name, which hosts may be unable to resolve."""
    return _resolve_portals(array, _find_link_host(array))


def _find_link_host(array: _Array) -> str:
    """Return the host at which the peer reaches this array, or "" if that is unknown."""
    if (setup := array.config.setup) is not None:
        return setup.link_address.host
    link = array.config.remote_copy
    return "" if link is None or is_wildcard_address(link.listen.host) else link.listen.host


def _resolve_portals(array: _Array, own_host: str) -> dict[str, int]:
    """Return the group tag by address. A wildcard is replaced with ``own_host`` if it covers that, or else omitted."""
    tags: dict[str, int] = {}
    configured = array.config.tagged_portals
    for tag, group in sorted(array.portal.groups.items()):
        awaited = [str(address) for address, its_tag in configured if its_tag == tag]
        for address in map(split_address, group.advertised or group.addresses or awaited):
            if not is_wildcard_address(address.host):
                tags.setdefault(str(address), tag)
            elif own_host and _covers(address.host, own_host):
                tags.setdefault(str(Address(own_host, address.port)), tag)
    return tags


def _covers(wildcard: str, host: str) -> bool:
    """Return False if ``host`` is an address of the other IP version."""
    return peer_address(host) is None or (":" in wildcard) == (":" in host)
