"""The findings on hosts that would lose an active/active volume with one site, although it fails over."""

from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatchcase

from target.api.health_report import Finding, Fix, Kind
from target.api.site_facts import AccessFacts, SiteFacts, VolumeFacts
from target.health.findings.volume_view import VolumeView


def check_hosts(views: Sequence[VolumeView], local: SiteFacts, peer: SiteFacts | None) -> Iterator[Finding]:
    """Yield a finding for each active/active volume and each host that only one site admits to it, or serves it to."""
    active_active = [
        (view, view.remote) for view in views if view.status and view.status.is_active_active and view.remote
    ]
    if peer is None or not active_active:
        return

    from_here = _compare_rules(local, peer)
    from_peer = {name: (there, here) for name, (here, there) in from_here.items()}
    for view, remote in active_active:
        yield from _check_replica(view, view.site, view.peer, view.volume, remote, from_here)
        yield from _check_replica(view, view.peer, view.site, remote, view.volume, from_peer)


def _check_replica(
    view: VolumeView,
    site: str,
    other_site: str,
    volume: VolumeFacts,
    other_volume: VolumeFacts,
    luns_by_host: dict[str, tuple[set[int], set[int]]],
) -> Iterator[Finding]:
    """Yield a finding for each host that can use an active/active ``volume`` at ``site``, but not at ``other_site``.

    ``luns_by_host`` has the LUNs that the access rules of ``site`` and of ``other_site`` allow each host.
    """
    risk = f"the host has no failover if {site} is lost"

    refused = [
        name for name, (own, other) in luns_by_host.items() if volume.lun in own and other_volume.lun not in other
    ]
    for name in refused:
        fix = Fix(f"After giving the host the same access rule at {other_site}, run there", "pairvol config reload")
        yield view.report(Kind.HOST_NOT_ADMITTED, f"only {site} admits {name}", risk, fix, site=other_site)

    # A host that the other site refuses has no path there either, and already has its finding.
    for name in volume.single_site_hosts:
        if name not in refused:
            condition = f"At that host, check its network to {other_site}, and that it knows the portals; then"
            fix = Fix(condition, "iscsiadm -m node --loginall=all || [ $? = 15 ]; iscsiadm -m session -R")
            yield view.report(Kind.HOST_AT_ONE_SITE, f"{name} has paths only to {site}", risk, fix, site=other_site)


def _compare_rules(site: SiteFacts, other: SiteFacts) -> dict[str, tuple[set[int], set[int]]]:
    """Return the LUNs that ``site`` and ``other`` allow, for each name or pattern in the rules of either.

    The result is empty if a site has no rules, and so admits every host. Administrators are not hosts.
    """
    if not (site.access and other.access):
        return {}
    return {
        name: (_list_luns(site.access, site.volumes, name), _list_luns(other.access, other.volumes, name))
        for name in dict.fromkeys(rule.initiator for rule in (*site.access, *other.access) if not rule.is_admin)
    }


def _list_luns(rules: Sequence[AccessFacts], volumes: Collection[VolumeFacts], name: str) -> set[int]:
    """Return the LUNs of ``volumes`` that ``rules`` allow the initiator ``name`` to see, from any address."""
    luns: set[int] = set()
    for rule in rules:
        if rule.initiator == name or (rule.is_pattern and fnmatchcase(name, rule.initiator)):
            luns.update((volume.lun for volume in volumes) if rule.luns is None else rule.luns)
            if not rule.has_addresses:  # no login reaches a later rule
                break
    return luns
