"""The findings on hosts that cannot log in, read or write, or that would lose a volume with one site."""

from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatchcase

from storage_model.protocol.pair_cdb import is_host_name
from storage_model.standards.scsi_sense_codes import format_sense
from target.api.advice import Fix
from target.api.commands.hosts import format_setup_line
from target.api.health_report import Finding, Kind, Level
from target.api.site_facts import SLOW_WRITE_SECONDS, AccessFacts, Service, SiteFacts, VolumeFacts, WriteState
from target.health.findings.service import is_unreadable
from target.health.findings.volume_view import VolumeView
from target.iscsi.login_refusals import REFUSAL_CAUSE


def check_writes(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding for each host whose writes are all rejected or do not complete, and for a failing disk."""
    replicas = [(view.site, view.volume, view.peer, view.remote)]
    if view.remote is not None:
        replicas.append((view.peer, view.remote, view.site, view.volume))

    for site, volume, other_site, other_volume in replicas:
        has_own_finding = volume.store_problem or any(each.is_write for each in volume.host_failures)
        if volume.has_failing_writes and not has_own_finding:
            cause = "the disk has failed the latest write, but has lost no acknowledged one"
            yield view.report(Kind.HOST_CANNOT_WRITE, f"writes fail at {site}", cause, site=site)
        if volume.service is not Service.HELD:  # a failover has its own findings
            for name in volume.list_writers(WriteState.STALLED):
                text = f"the writes of {name} take over {SLOW_WRITE_SECONDS:g} s at {site}"
                cause = "a disk or the link is too slow" if volume.pair else "the disk is too slow"
                yield view.report(Kind.HOST_CANNOT_WRITE, text, cause, site=site)

        # A host may try the secondary first. Only the primary's report shows whether its writes then succeed.
        if other_volume is None or other_volume.service is not Service.READ_WRITE:
            continue
        served = other_volume.list_writers(WriteState.ADMITTED, WriteState.STALLED)
        for name in volume.list_writers(WriteState.REJECTED):
            if name not in served:
                cause = f"its writes reach only {site}, and the primary is at {other_site}"
                fix = _suggest_login(view, name, other_site)
                yield view.report(Kind.HOST_CANNOT_WRITE, f"{name} cannot write", cause, fix, site=site)


def check_failures(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding for each host whose reads or writes keep failing, unless that of the volume says so already."""
    for site, volume in (view.site, view.volume), (view.peer, view.remote):
        if volume is None or volume.service is not Service.READ_WRITE or is_unreadable(view, volume):
            continue
        is_served_here = volume is not view.volume and view.volume.service is Service.READ_WRITE

        for each in volume.host_failures:
            if not each.is_write and volume.read_failure is not None:
                continue
            kind, commands = (Kind.HOST_CANNOT_WRITE, "writes") if each.is_write else (Kind.HOST_CANNOT_READ, "reads")
            text = f"{'some' if each.is_partial else 'the'} {commands} of {each.host} fail at {site}"
            level = Level.AT_RISK if each.is_partial or is_served_here else Level.NO_SERVICE
            cause = format_sense(each.sense_key, each.asc_ascq)
            yield view.report(kind, text, cause, site=site, since=each.since, level=level)


def check_logins(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield a finding for each host that is refused, or will be at its next login. A cluster has its own for that."""
    nodes = {host.name for site in sites for volume in site.volumes for host in volume.quorum_hosts if host.needs_shim}
    for site in sites:
        for host in site.refused_hosts:
            detail = f"{REFUSAL_CAUSE}, or another machine uses its name"
            yield Finding(Kind.LOGIN_REFUSED, host, f"cannot log in at {site.name}", detail, site=site.name)

    for host in dict.fromkeys(host for site in sites for host in site.outdated_chap_hosts):
        if host not in nodes and is_host_name(host):
            detail = "give it the new one, and log it in again, or its next reconnection will fail"
            yield Finding(Kind.OLD_SECRET, host, "is logged in with an old CHAP secret", detail)


def _suggest_login(view: VolumeView, host: str, site: str) -> Fix:
    if view.quorum_disk is not None:  # a login to all known portals could bypass the node's shim
        condition = f"Check that host's network to {site}. To log it in again, with its address as HOST"
        return Fix(condition, format_setup_line(host))
    condition = f"At that host, check its network to {site}, and that it knows the portals; then"
    return Fix(condition, "iscsiadm -m node --loginall=all; iscsiadm -m session -R")


def check_hosts(views: Sequence[VolumeView], local: SiteFacts, peer: SiteFacts | None) -> Iterator[Finding]:
    """Yield a finding for each volume with automatic failover, and each host that can use it at only one site."""
    checked = [
        (view, view.remote)
        for view in views
        if view.remote and view.status and view.status.has_auto_failover and not view.status.is_won_by_claim
    ]
    if peer is None or not checked:
        return

    from_here = _compare_rules(local, peer)
    from_peer = {name: (there, here) for name, (here, there) in from_here.items()}
    for view, remote in checked:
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
    """Yield a finding for each host that can use ``volume`` at ``site``, but not at ``other_site``.

    ``luns_by_host`` has the LUNs that the access rules of ``site`` and of ``other_site`` allow each host.
    """
    risk = f"the host has no failover if {site} is lost"

    refused = [
        name for name, (own, other) in luns_by_host.items() if volume.lun in own and other_volume.lun not in other
    ]
    for name in refused:
        fix = Fix(f"After giving the host the same access rule at {other_site}, run there", "pairvol config reload")
        yield view.report(Kind.HOST_NOT_ADMITTED, f"only {site} admits {name}", risk, fix, site=other_site)

    # A host that the other site refuses has no path there either, and already has its finding. So has a cluster node
    # that lacks the path through its shim.
    quorum_disk = view.quorum_disk and view.quorum_disk.get_replica(other_site)
    nodes = quorum_disk.quorum_hosts if quorum_disk else ()
    without_shim = [node.name for node in nodes if node.needs_shim and node.is_near and not node.is_relayed]
    for name in volume.single_site_hosts:
        if name not in refused and name not in without_shim:
            fix = _suggest_login(view, name, other_site)
            yield view.report(Kind.HOST_AT_ONE_SITE, f"{name} has paths only to {site}", risk, fix, site=other_site)


def _compare_rules(site: SiteFacts, other: SiteFacts) -> dict[str, tuple[set[int], set[int]]]:
    """Return the LUNs that ``site`` and ``other`` allow, for each name or pattern in the rules of either.

    The result is empty if a site has no rules, and so admits every host. Administrators are not hosts.
    """
    if not (site.access and other.access):
        return {}

    names = [rule.initiator for rule in (*site.access, *other.access) if not rule.is_admin]
    return {
        name: (_list_luns(site.access, site.volumes, name), _list_luns(other.access, other.volumes, name))
        for name in dict.fromkeys(names)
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
