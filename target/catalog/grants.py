"""The grant of a group, with which a host also gets the volumes that join that group later.

The command that puts a volume into the group gives each such host an ordinary mapping of it. Access therefore depends
only on mappings. A single volume can be taken from the host, and one that leaves the group stays with its hosts.

A grant *lapses* when the host has no volume of the group left, so it never passes to a new group of the same name.
A command deletes a lapsed grant before it gives the host a volume, which would revive it.

``sites`` has the groups of each connected site, by its serial number.
"""

from collections.abc import Mapping
from dataclasses import replace

from target.catalog.catalog import Catalog, GroupGrant, Host, VolumeMapping
from target.catalog.groups import Groups


def without_lapsed_grants(catalog: Catalog, host: Host, sites: Mapping[str, Groups]) -> Host:
    return host.without_grants([each for each in host.grants if _has_lapsed(catalog, host, each, sites)])


def list_granted_groups(catalog: Catalog, host: Host, sites: Mapping[str, Groups]) -> tuple[str, ...]:
    """Return the groups of ``sites`` whose later volumes the host gets."""
    grants = without_lapsed_grants(catalog, host, sites).grants
    return tuple(sorted({each.group for each in grants if each.site in sites}))


def follow_grants(catalog: Catalog, sites: Mapping[str, Groups], volume: str, group: str) -> dict[str, Host]:
    """Return the hosts that change if ``volume`` joins ``group`` at all ``sites``. There are none if it is a member."""
    if any(volume in groups.members and groups.members[volume].group == group for groups in sites.values()):
        return {}

    grants = {GroupGrant(site, group) for site in sites}
    changed = {}
    for name, before in catalog.hosts.items():
        if grants & before.grants:
            host = without_lapsed_grants(catalog, before, sites)
            if grants & host.grants:
                host = replace(host, mappings=host.mappings | {VolumeMapping(site, volume) for site in sites})
            if host != before:
                changed[name] = host
    return changed


def list_gaining_hosts(catalog: Catalog, changed: Mapping[str, Host]) -> tuple[str, ...]:
    """Return those hosts of :func:`follow_grants` that get the volume."""
    return tuple(sorted(name for name, host in changed.items() if host.mappings - catalog.hosts[name].mappings))


def _has_lapsed(catalog: Catalog, host: Host, grant: GroupGrant, sites: Mapping[str, Groups]) -> bool:
    if grant.site in sites:
        group = sites[grant.site].by_name.get(grant.group)
        members = group.volumes if group else []
    else:  # only the replicated groups of an absent site are known
        members = [name for name, entry in catalog.volumes.items() if entry.settings.group == grant.group]
        if not members:
            return False
    return set(members).isdisjoint(catalog.list_host_volumes(host, grant.site))
