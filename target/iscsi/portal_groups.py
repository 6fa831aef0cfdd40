"""The portal groups of a target node, and the addresses that SendTargets reports (RFC 7143 §4.1, Appendix C)."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from storage_model.options.address import format_address, is_wildcard_address, split_address


@dataclass(slots=True)
class PortalGroup:
    """A portal group, which is one SCSI target port. Its tag is the relative target port identifier.

    ``addresses`` are the bound ``host:port`` addresses, possibly wildcards. ``redirect`` is the ``host:port`` to which
    logins are redirected, or empty. ``advertised``, if not empty, replaces ``addresses`` in SendTargets, for use behind
    NAT.
    """

    tag: int
    addresses: list[str] = field(default_factory=list)
    redirect: str = ""
    advertised: tuple[str, ...] = ()


def target_addresses(groups: Iterable[PortalGroup], local_tag: int, local_address: str) -> tuple[tuple[str, int], ...]:
    """Return (address, tag) of each portal once: first the connected one, then its group, then the other groups.

    ``local_address`` is the local end of the requesting connection; its host replaces wildcard hosts. A redirected
    group is reported with its redirect address, which saves the initiator a redirection.
    """
    tags: dict[str, int] = {}
    for group in sorted(groups, key=lambda group: (group.tag != local_tag, group.tag)):
        addresses = [local_address] if group.tag == local_tag else []
        for address in group.addresses:
            resolved = _resolve_wildcard(address, local_address)
            if resolved is not None:
                addresses.append(resolved)

        reported = [group.redirect] if group.redirect else group.advertised or addresses
        for address in reported:
            tags.setdefault(address, group.tag)
    return tuple(tags.items())


@lru_cache(maxsize=1024)  # the result is the same for every connection to the same portal
def _resolve_wildcard(address: str, local_address: str) -> str | None:
    """Replace a wildcard host with the host of ``local_address``. Return None if their address families differ."""
    host, port = split_address(address)
    if not is_wildcard_address(host):
        return address
    local_host = split_address(local_address).host
    same_family = (":" in host) == (":" in local_host)
    return format_address((local_host, port)) if same_family else None
