"""The health function, from which the CLI, the web UI and the metrics take their verdicts."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from storage_model.errors import list_names
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairRole
from storage_model.protocol.pair_json import seconds_left
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag, WorkBytes, mark_shared_names
from storage_model.release import Release
from target.api.advice_binding import Binder, replace_fixes
from target.api.health_report import QUORUM_DISK, Finding, Health, Kind, Level, SiteSummary, VolumeHealth
from target.api.progress import format_time_left
from target.api.site_facts import Service, SiteFacts
from target.health.consequences import mark_consequences
from target.health.findings.clusters import assess_clusters
from target.health.findings.hosts import check_failures, check_hosts, check_logins, check_writes
from target.health.findings.pairs import check_pair, check_protection
from target.health.findings.schedules import (
    check_missing_backups,
    check_schedules,
    check_unfinished_points,
    summarize_schedules,
)
from target.health.findings.service import check_disks, check_service, is_unreadable
from target.health.findings.sites import (
    check_addresses,
    check_certificates,
    check_conflicts,
    check_link,
    check_pair_lists,
    check_rekey,
    check_site,
    check_versions,
    check_witness,
)
from target.health.findings.snapshots import check_dropped_image, check_snapshots
from target.health.findings.volume_view import VolumeView
from target.health.headline import add_headline, find_start

_KIND_ORDER = {kind: position for position, kind in enumerate(Kind)}
_VOLUME_CHECKS = (
    check_service,
    check_disks,
    check_writes,
    check_failures,
    check_pair,
    check_protection,
    check_dropped_image,
)


def evaluate_health(local: SiteFacts, peer: SiteFacts | None, pairs: Mapping[str, PairStatus], now: float) -> Health:
    """Return the health of both sites, as far as the local array can know it.

    ``peer`` is the latest report of the connected peer, if any. ``pairs`` has the status of each local replica, by pair
    name. ``now`` is in Unix seconds; each check that depends on it must also be in ``_list_timed_verdicts``.
    """
    sites = [local] if peer is None else [local, peer]
    views = _build_views(local, peer, pairs, now)
    clusters = list(assess_clusters(views))
    split_brains = [view.volume for view in views if view.is_split_brain and not view.is_peer_missing]
    diverged = {name for volume in split_brains for name in (volume.pair, volume.group)}

    # The problems of a whole site or of a schedule.
    found = [*check_link(local), *check_pair_lists(local, peer), *check_witness(sites), *check_certificates(sites, now)]
    found += (*check_conflicts(sites), *check_versions(local), *check_schedules(sites, diverged, now))
    found += (*check_rekey(sites), *check_logins(sites))
    found += (finding for site in sites for finding in (*check_site(site), *check_snapshots(site)))

    # The problems of volumes, hosts and clusters. One cause often affects many volumes, so equal findings are merged.
    of_volumes = [finding for view in (*views, *_peer_only_views(peer)) for finding in _check_volume(view)]
    found += _merge(mark_consequences(of_volumes, sites))
    found += _merge(check_missing_backups(sites))
    found += check_addresses(sites)
    found += check_unfinished_points(sites)
    found += _merge(check_hosts(views, local, peer))
    found += _merge(finding for _, findings in clusters for finding in findings)

    # A machine that replaces the peer starts with empty replicas, which must not be reported as rolled back.
    if (link := local.link) is not None and link.is_replacement_awaited:
        found = [each for each in found if (each.kind, each.site) != (Kind.ROLLED_BACK, link.peer_name)]

    # The progress of a copy is added only now, because it differs between volumes and would have prevented the merge.
    findings = [_add_progress(each, views) if each.kind is Kind.COPYING else each for each in found]
    findings.sort(key=lambda finding: (-finding.level.number, _KIND_ORDER[finding.kind]))

    health = Health(
        findings=tuple(findings),
        sites=_summarize_sites(local, peer),
        volumes=tuple(map(_summarize_volume, views)),
        schedules=tuple(summarize_schedules(sites, now)),
        clusters=tuple(cluster for cluster, _ in clusters),
    )
    return add_headline(replace_fixes(health, Binder(health).bind))


class PeriodicEvaluation:
    """``evaluate_health`` for a periodic reader. It is repeated only if the findings can differ."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._health = Health()

    def update(self, local: SiteFacts, peer: SiteFacts | None, pairs: Mapping[str, PairStatus], now: float) -> Health:
        """Return the present health, except that the ages in its texts and schedules may be out of date."""
        inputs = local, peer, pairs, _list_timed_verdicts(local, peer, now)
        is_held = any(each.host_service is HostService.HELD for each in pairs.values())  # the tiebreak may be overdue
        if is_held or inputs != self._inputs:
            self._health = evaluate_health(local, peer, pairs, now)
            self._inputs = inputs
        return self._health


def _list_timed_verdicts(local: SiteFacts, peer: SiteFacts | None, now: float) -> list[tuple[Kind, Level, str]]:
    sites = [local] if peer is None else [local, peer]
    findings = *check_certificates(sites, now), *check_schedules(sites, (), now)
    return [(each.kind, each.level, each.subject) for each in findings]


def _build_views(
    local: SiteFacts, peer: SiteFacts | None, pairs: Mapping[str, PairStatus], now: float
) -> list[VolumeView]:
    """Return a view of each local volume, which joins its facts with its pair, its group and the peer's replica."""
    if (link := local.link) is None:
        return [VolumeView(local, volume) for volume in local.volumes]

    remote = {} if peer is None else {volume.pair: volume for volume in peer.volumes if volume.pair}
    named = [replace(status, site=local.site, peer_site=link.peer_site) for status in pairs.values()]
    pairs = dict(zip(pairs, mark_shared_names(named), strict=True))
    views = [VolumeView(local, each, pairs.get(each.pair), link, remote.get(each.pair)) for each in local.volumes]

    # A second pass adds the groups, because a view refers to the view of its group's quorum disk.
    disks = {view.status.group_name: view for view in views if view.status and view.status.is_won_by_claim}
    groups: dict[str, list[PairStatus]] = {}
    for status in pairs.values():
        groups.setdefault(status.group_name, []).append(status)
    for position, view in enumerate(views):
        if view.status is not None:
            name = view.status.group_name
            views[position] = replace(view, quorum_disk=disks.get(name), group=groups[name], now=now)
    return views


def _peer_only_views(peer: SiteFacts | None) -> list[VolumeView]:
    return [] if peer is None else [VolumeView(peer, volume) for volume in peer.volumes if not volume.pair]


def _check_volume(view: VolumeView) -> Iterator[Finding]:
    for check in _VOLUME_CHECKS:
        yield from check(view)


def _merge(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Combine the findings that say the same about different volumes."""
    groups: dict[tuple[object, ...], list[Finding]] = {}
    for finding in findings:
        statement = finding.kind, finding.level, finding.site, finding.text, finding.detail, finding.cause
        groups.setdefault(statement, []).append(finding)
    for group in groups.values():
        volumes = tuple(dict.fromkeys(name for finding in group for name in finding.volumes))
        fixes = tuple(dict.fromkeys(fix for finding in group for fix in finding.fixes))
        yield replace(group[0], subject=list_names(volumes), since=find_start(group), volumes=volumes, fixes=fixes)


def _add_progress(finding: Finding, views: Sequence[VolumeView]) -> Finding:
    """Return a COPYING finding with the total progress of its volumes, or unchanged if that of any is unknown."""
    names = set(finding.volumes)
    statuses = [view.status for view in views if view.status is not None and view.volume.name in names]
    if not all(status.is_progress_known for status in statuses):
        return finding

    work = WorkBytes.add_up([each.work for each in statuses])
    seconds = max(seconds_left(status) or 0 for status in statuses)
    remaining = format_time_left(seconds)

    text = f"copying: {work.percent}% done, {format_bytes(work.left)} left{remaining}"
    if limits := [each.copy_rate for each in statuses if each.copy_rate and each.role is PairRole.P_VOL]:
        text += f"; throttled to {format_bytes(min(limits))}/s"  # the limit of an S-VOL has no effect
    return replace(finding, text=text)


def _summarize_sites(local: SiteFacts, peer: SiteFacts | None) -> tuple[SiteSummary, ...]:
    own = _add_facts(SiteSummary(local.name, local.serial, version=_get_version(local.release)), local)
    if (link := local.link) is None:
        return (own,)
    other = SiteSummary(link.peer_name, link.peer_serial, link.is_up, link.since)
    other = replace(other, version=_get_version(link.peer_release), other_volumes=link.peer_volumes)
    return own, other if peer is None else _add_facts(other, peer)


def _get_version(release: Release | None) -> str:
    return "" if release is None else release.version


def _add_facts(summary: SiteSummary, site: SiteFacts) -> SiteSummary:
    summary = replace(summary, witness=site.witness, file_systems=site.file_systems)
    return replace(summary, certificates=site.certificates, snapshots=site.snapshots)


def _summarize_volume(view: VolumeView) -> VolumeHealth:
    """Return the volume's row in the table of ``pairvol status``."""
    volume = view.volume
    status = view.status
    service = Service.REFUSED if is_unreadable(view, volume) else volume.service
    if status is None:
        state = "offline" if volume.service is Service.OFFLINE else "not replicated"
        return VolumeHealth(volume.name, volume.lun, volume.size_bytes, "local", "", volume.group, (service,), state)

    is_peer_unreadable = view.remote is not None and is_unreadable(view, view.remote)
    kind = "active/active" if status.is_active_active else "active/passive"
    return VolumeHealth(
        volume.name,
        volume.lun,
        status.size_bytes,
        QUORUM_DISK if view.has(StatusFlag.QUORUM) else kind,
        volume.pair,
        status.group_name,
        (service, Service.REFUSED if is_peer_unreadable else view.peer_service),
        _describe_state(view, status),
        primary={PairRole.P_VOL: view.site, PairRole.S_VOL: view.peer}.get(status.role, ""),
        owner="" if status.owner is None else status.owner.initiator_name,
        owner_site="" if status.owner is None else status.sites.of(status.owner_serial),
        last_verify=volume.verification.last,
        epoch=max(status.epoch, 0 if view.remote is None else view.remote.epoch),
        winner=status.winner,
    )


def _describe_state(view: VolumeView, status: PairStatus) -> str:
    """Return the name of the state, and any access of hosts to a split secondary.

    The view knows of two conditions that the pair's own status may lack.
    """
    if view.volume.service is Service.OFFLINE:
        return "offline"
    if view.is_split_brain:
        return "split brain"
    if status.is_s_vol_open and status.can_reject_split_reads:
        access = "writable" if view.has(StatusFlag.S_VOL_WRITABLE) else "readable"
        return f"{status.state_name}, old data {access} at {status.site_of('s')}"
    return status.state_name
