"""The findings that concern a whole site: the link, the state directory, the witness, free space and certificates."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from storage_model.errors import list_names
from storage_model.options.sizes import format_bytes
from storage_model.release import Release
from storage_model.shell import format_command
from storage_model.snapshot import compute_reserve_bytes
from target.api.advice import Fix, advise, format_chain, rebuild_command
from target.api.health_report import Finding, Kind, Level
from target.api.plan import LossKind
from target.api.site_facts import (
    CertificateFacts,
    EndpointFacts,
    FileSystemFacts,
    GreetingFacts,
    InstallationRule,
    Service,
    SiteFacts,
    name_volume,
)
from target.configuration.rules import find_shared_luns
from target.health.findings.snapshots import suggest_freeing_space
from target.iscsi.session_losses import LIKELY_CAUSES

LOW_SPACE_RATIO = 0.05
SNAPSHOT_SPACE_RATIO = 0.1
STATE_DIRECTORY_RESERVE_BYTES = 256 << 20
"""The free space that suffices for a state directory, however large its file system is."""
CERTIFICATE_WARNING_DAYS = 30
_SECONDS_PER_DAY = 86400
_SERVING = (Service.READ_WRITE, Service.READ_ONLY)
_REKEY = Fix("If pairvol has generated the certificate", "pairvol site rekey link")
_ROTATE_WITNESS = Fix(
    "For the built-in witness, on its machine", "pairvol witness token --rotate --accept redundancy:witness"
)
_RELOAD_CERTIFICATE = Fix("After installing a new certificate file", "pairvol config reload")
_RULES_OF_ONE_SITE = (
    InstallationRule.NAME,
    InstallationRule.LUN,
    InstallationRule.PARTLY_REPLICATED,
    InstallationRule.SCHEDULE_SUBJECT,
)


def check_site(site: SiteFacts) -> Iterator[Finding]:
    """Yield the problems of one site's state directory, stored pairs, file systems and link settings."""
    name = site.name
    if site.isolation:
        detail = f"{site.isolation}; repair or free its file system, and do not force a takeover at {name}"
        yield Finding(Kind.ISOLATED, name, "self-fenced", detail, site.isolation_since, site=name)
    if site.join_problem:
        yield Finding(Kind.NOT_JOINED, name, "has not joined the other site", site.join_problem, site=name)
    for host in site.unstable_hosts:
        yield Finding(Kind.HOST_RECONNECTING, host, f"keeps losing its session to {name}", LIKELY_CAUSES, site=name)

    for problem in site.catalog_problems:
        peer = site.link and (site.link.peer_site or site.link.peer_serial)
        repairs = problem.decisions
        repairs += (Fix(f"To resolve that, run at {peer}", problem.peer_command),) if problem.peer_command else ()
        text = f"a change is pending at {name}"
        yield Finding(Kind.NOT_APPLIED, problem.subject, text, problem.text, site=name, fixes=_rebuild(repairs))

    for message in site.orphans:
        yield Finding(Kind.OFFLINE, name, message, site=name)

    yield from filter(None, (check_space(site, each) for each in site.file_systems))

    if site.link is not None and site.link.settings_problem:
        yield Finding(Kind.LINK_SETTINGS, name, site.link.settings_problem, site=name)


def _rebuild(fixes: Iterable[Fix]) -> tuple[Fix, ...]:
    """Quote again the ``fixes`` in a site's facts, which may be the peer's. Omit any that is no management command."""
    rebuilt = []
    for fix in fixes:
        line = format_chain(fix.requests) or fix.command
        if command := rebuild_command(line):
            rebuilt.append(replace(fix, command=command))
    return tuple(rebuilt)


def check_addresses(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield a finding for each address on which a site cannot listen. The local site is the first."""
    for site in sites:
        for each in site.unavailable_addresses:
            # As for volumes, a refusal at the peer is only a risk while this site serves.
            refused: tuple[str, ...] = ()
            if each.blocks_logins and site is sites[0]:
                refused = tuple(volume.name for volume in site.volumes)

            yield Finding(
                Kind.NOT_LISTENING,
                site.name,
                f"cannot listen on its {each.name}",
                f"{each.problem}; the array keeps trying",
                level=Level.NO_SERVICE if refused else Level.AT_RISK,
                site=site.name,
                volumes=refused,
                fixes=_rebuild(Fix(f"{condition}, at {site.name}", command) for condition, command in each.choices),
            )


def check_conflicts(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield the broken rules of the catalog, and its overridden values. The local site's list has precedence."""
    local, *others = sites
    # The peer's report may predate a command that has just resolved a conflict of both sites.
    remote = [each for site in others for each in site.conflicts if each.rule in _RULES_OF_ONE_SITE]
    shared = [each for site in others for each in find_shared_luns(local, site)]

    for conflict in dict.fromkeys((*local.conflicts, *remote, *shared)):
        fixes = _rebuild(Fix(*choice) for choice in conflict.choices)
        effect = "no snapshot or recovery point of it expires meanwhile" if conflict.held else ""
        if conflict.rule is InstallationRule.OVERRIDDEN:
            text = "both sites changed it while disconnected"
            detail = "; ".join(filter(None, (f"overridden: {conflict.text}", effect)))
            yield Finding(Kind.OVERRIDDEN, conflict.subject, text, detail, fixes=fixes)
        else:
            yield Finding(Kind.CONFLICT, conflict.subject, conflict.text, effect, fixes=fixes)

    for site in others:
        yield from _check_shared_wwids(local, site)


def _check_shared_wwids(one: SiteFacts, other: SiteFacts) -> Iterator[Finding]:
    """Yield a finding for each WWID under which two sites show unrelated volumes.

    Neither site gives up the WWID by itself, because multipath would then move its hosts to the other site's data.
    """
    by_wwid = {each.wwid: each for each in other.volumes if each.wwid}
    for own in one.volumes:
        if (twin := by_wwid.get(own.wwid)) is None:
            continue
        # Skip the two replicas of one pair. During its creation or deletion, one site may lack the pair. That site's
        # volume is then recognized by its name, which is also the pair's.
        if (own.pair or twin.pair) and (own.pair or own.name) == (twin.pair or twin.name):
            continue

        text = (
            f"{own.name} at {one.name} and {twin.name} at {other.name} are separate volumes with one WWID, so a host"
            " with paths to both mixes their data"
        )
        choices = (other, twin, one), (one, own, other)
        fixes = (_suggest_new_wwid(volume.name, site, keeper) for site, volume, keeper in choices if not volume.pair)
        yield Finding(Kind.CONFLICT, own.name, text, fixes=tuple(fixes))


def _suggest_new_wwid(name: str, site: SiteFacts, keeper: SiteFacts) -> Fix:
    condition = f"If hosts are to continue on the data of {keeper.name}, stop those that use {site.name}"
    request = advise("volume set", name, new_wwid=True).accepting(LossKind.HOST_DISK, name)
    return Fix.of(f"{condition}, and run at {site.name}", request)


def check_certificates(sites: Sequence[SiteFacts], now: float) -> Iterator[Finding]:
    """Yield a finding for each certificate that expires soon. One that both sites depend on is reported once.

    ``now`` is a Unix time.
    """
    users: dict[CertificateFacts, SiteFacts] = {}
    for site in sites:
        for certificate in site.certificates:
            users.setdefault(certificate, site)

    for certificate, site in users.items():
        days = (certificate.expires_at - now) / _SECONDS_PER_DAY
        if days >= CERTIFICATE_WARNING_DAYS:
            continue

        if days <= 0:
            text = "has expired"
        elif days < 2:
            text = "expires within 2 days"
        else:
            text = f"expires in {days:.0f} days"
        renewal = _REKEY if certificate in site.link_certificates else _ROTATE_WITNESS
        fixes = renewal, _RELOAD_CERTIFICATE
        yield Finding(Kind.CERTIFICATE, site.name, f"the {certificate.name} {text}", site=site.name, fixes=fixes)


def check_rekey(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield one finding if ``site rekey link`` is unfinished at either site."""
    if any(site.link is not None and site.link.is_rekey_overdue for site in sites):
        detail = "the old certificates may still be accepted; the rekey continues after a new link connection"
        fix = Fix("If that lasts while the sites are connected", "pairvol site rekey link")
        yield Finding(Kind.NOT_APPLIED, "link", "pairvol site rekey link has not finished", detail, fixes=(fix,))


def check_space(site: SiteFacts, file_system: FileSystemFacts) -> Finding | None:
    """Return the finding of a file system that is low on space."""
    if not (risk := _describe_space_risk(site, file_system)):
        return None
    free, total = map(format_bytes, (file_system.free_bytes, file_system.total_bytes))
    text = f"{file_system.path} has only {free} free, of {total}"
    fixes = suggest_freeing_space(site, file_system)
    return Finding(Kind.LOW_SPACE, site.name, text, risk, site=site.name, fixes=fixes)


def _describe_space_risk(site: SiteFacts, file_system: FileSystemFacts) -> str:
    """Return the advice and the consequences for a file system that is low on space, or "" if it is not low."""
    reserve_bytes = compute_reserve_bytes(file_system.total_bytes)
    is_reached = file_system.free_bytes < reserve_bytes
    risks = []
    if file_system.snapshot_volumes and file_system.free_bytes < _compute_snapshot_warning_bytes(site, file_system):
        outcome = "fail if a snapshot needs the old data" if is_reached else "will fail"
        risks.append(f"writes to {list_names(sorted(file_system.snapshot_volumes))} {outcome}")
    if site.vault is not None and file_system.has_state_directory and file_system.free_bytes < 2 * reserve_bytes:
        risks.append("the vault refuses transfers" if is_reached else "the vault will refuse transfers")
    if risks and is_reached:
        return f"{', and '.join(risks)}, until more than {format_bytes(reserve_bytes)} is free there"
    if risks:
        return f"free space there, or {' and '.join(risks)} below {format_bytes(reserve_bytes)}"
    return "free space there, or writes will fail" if _is_low_on_space(file_system) else ""


def _compute_snapshot_warning_bytes(site: SiteFacts, file_system: FileSystemFacts) -> float:
    """Return the free space below which snapshots are reported. It is larger if they can grow by more."""
    reserve_bytes = compute_reserve_bytes(file_system.total_bytes)
    names = set(file_system.snapshot_volumes)
    growth_bytes = sum(each.size_bytes for each in site.volumes if each.name in names)
    return max(2 * reserve_bytes, min(reserve_bytes + growth_bytes, file_system.total_bytes * SNAPSHOT_SPACE_RATIO))


def _is_low_on_space(file_system: FileSystemFacts) -> bool:
    """Return True if the file system is nearly full, and the array could fill the rest. Either alone is no risk."""
    needed = file_system.unallocated_bytes + file_system.has_state_directory * STATE_DIRECTORY_RESERVE_BYTES
    return file_system.free_bytes < min(needed, file_system.total_bytes * LOW_SPACE_RATIO)


def check_link(local: SiteFacts) -> Iterator[Finding]:
    """Yield a finding if the link is down, unless this array has dropped it.

    The most specific cause is reported: this array was retired, the peer refuses it, the peer has lost its state, its
    replacement has not started, the versions are incompatible, or else the peer does not respond.
    """
    link = local.link
    if link is None or link.is_up or local.isolation:
        return

    peer = link.peer_name
    if link.retirement:
        yield Finding(Kind.RETIRED, local.name, link.retirement, site=local.name)
        return
    if link.greeting is not None:
        yield _report_refusal(local, peer, link.greeting)
        return

    if link.rebuilds:
        text = "its state directory was lost or replaced"
        detail = "a rebuild keeps the WWIDs and reservations"
        condition = f"To rebuild it from {local.name}"
        if not all(each.is_current and each.service in _SERVING for each in local.volumes if each.pair):
            detail += f", but overwrites the volumes at {peer}, which may be newer; recover the directory if possible"
            condition = f"If the data of {peer} is lost, to rebuild it from {local.name}"
        rebuilds = tuple(Fix.of(condition, resync) for resync in link.rebuilds)
        yield Finding(Kind.PEER_LOST_STATE, peer, text, detail, site=peer, fixes=rebuilds)
        return

    if link.is_replacement_awaited:
        detail = "start its array, and the volumes are copied to it" + (link.down_reason and f" ({link.down_reason})")
        yield Finding(Kind.LINK_DOWN, peer, "the replacement has not connected yet", detail, site=peer)
        return

    # Replacing the peer rebuilds it from this site, so that is advised only if this site serves every pair.
    is_serving = all(volume.service is Service.READ_WRITE for volume in local.volumes if volume.pair)
    replace_site = Fix(f"If {peer} is lost for good", format_command("pairvol site replace {}", link.peer_argument))
    fixes = (replace_site,) if is_serving else ()

    if local.release and link.peer_release and not local.release.can_connect_to(link.peer_release):
        text = f"cannot connect: it last ran {link.peer_release}, and {local.name} runs {local.release}"
        older, newer = _order_by_protocol(local.name, local.release, peer, link.peer_release)
        detail = f"upgrade {older} to the version of {newer}"
        yield Finding(Kind.INCOMPATIBLE, peer, text, detail, link.since, site=peer, fixes=fixes)
        return

    # Nothing shows whether a stopped peer has started again behind a cut link.
    reason = link.down_reason and f" ({link.down_reason})"
    if link.has_peer_stopped:
        detail = "start its array, or check the link if that runs" + ("" if is_serving else ", and may continue alone")
        yield Finding(Kind.LINK_DOWN, peer, "stopped", detail + reason, link.since, site=peer)
    else:
        detail = f"it may be down, or {'cut off' if is_serving else 'may continue alone'}"
        yield Finding(Kind.LINK_DOWN, peer, "no answer", detail + reason, link.since, site=peer, fixes=fixes)


def check_versions(local: SiteFacts) -> Iterator[Finding]:
    """Yield a finding if the connected peer runs another version. That is a risk only if its link protocol differs."""
    link = local.link
    own = local.release
    if link is None or not link.is_up or own is None or link.peer_release is None or link.peer_release == own:
        return

    peer = link.peer_name
    other = link.peer_release

    level = Level.HEALTHY
    detail = "install the same version at both sites"
    if own.newest_protocol != other.newest_protocol:
        older, newer = _order_by_protocol(local.name, own, peer, other)
        level = Level.AT_RISK
        detail = f"upgrade {older}, because the next upgrade of {newer} may cut it off"
    yield Finding(Kind.VERSIONS_DIFFER, peer, f"runs {other}, and {local.name} runs {own}", detail, level=level)


def _order_by_protocol(site: str, release: Release, peer: str, peer_release: Release) -> tuple[str, str]:
    """Return both sites, first the one with the older link protocol."""
    return (site, peer) if release.newest_protocol < peer_release.newest_protocol else (peer, site)


def _report_refusal(local: SiteFacts, peer: str, greeting: GreetingFacts) -> Finding:
    """Return the finding for a running peer that refuses this site, or whose certificate this site refuses.

    This site is outdated if the peer has seen a later state of it, as after the restore of a backup. If each site
    refuses the other's certificate, the outdated site must run ``site set --trust`` first, because that command also
    replaces the outdated site's certificate, which the peer may have revoked.
    """
    unknown = greeting.unknown_fingerprint  # the peer's certificate, if this site refuses it
    refused = greeting.refused_fingerprint  # this site's certificate, if the peer refuses it

    if unknown and (greeting.is_outdated or not refused):
        text = "is running, but its certificate is unknown here"
        fix = Fix(
            f"If pairvol site list --credentials at {peer} shows this fingerprint",
            format_command("pairvol site set --trust {}", unknown),
        )
    elif refused:
        text = f"is running, but does not accept the certificate of {local.name}"
        fix = Fix(f"At {peer}", format_command("pairvol site set --trust {}", refused))
    else:
        text = f"is running, but no longer shares its pairs with this state of {local.name}"
        fix = Fix(
            f"Stop this array. To rebuild it, at {peer}", format_command("pairvol site replace {}", local.argument)
        )

    detail = f"the state of {local.name} is outdated, as after the restore of a backup" if greeting.is_outdated else ""
    return Finding(Kind.LINK_REFUSED, peer, text, detail, site=peer, fixes=(fix,))


def check_witness(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield the problems that ``sites`` have with the witness. A problem that both sites have is reported once."""
    # For each problem (kind, text, detail): the sites that have it, and the time at which it began there.
    problems: dict[tuple[Kind, str, str], dict[str, float | None]] = {}
    for site in sites:
        for kind, text, detail, since in _list_witness_problems(site):
            problems.setdefault((kind, text, detail), {})[site.name] = since

    link = sites[0].link
    order = f", after {link.peer_name} has returned or been replaced" if link is not None and not link.is_up else ""
    has_witness = any(site.witness.is_configured for site in sites)
    condition = "If the witness is lost for good" if has_witness else "If you have started a witness at a third site"
    set_witness = Fix(f"{condition}{order}", "pairvol witness set TOKEN")
    level = Level.AT_RISK if any(site.witness.is_needed for site in sites) else Level.HEALTHY

    if informed := [site for site in sites if site.witness.false_key]:
        yield _report_false_record(informed[0])

    for (kind, text, detail), times in problems.items():
        # A witness that the other site can still use is not lost, so its replacement is not advised then.
        only_at = next(iter(times)) if len(times) < len(sites) else ""
        yield Finding(
            kind,
            "witness",
            text,
            detail="; ".join(filter(None, (only_at and f"seen from {only_at}", detail))),
            since=min(filter(None, times.values()), default=None),
            level=level,
            site=only_at,
            fixes=(set_witness,) if kind is Kind.WITNESS_UNUSABLE and not only_at else (),
        )


def _report_false_record(site: SiteFacts) -> Finding:
    detail = f"{site.name} has ignored {site.witness.false_key}; the witness is faulty, or somebody else has its token"
    fixes = _ROTATE_WITNESS, Fix("Then, or with another witness", "pairvol witness set TOKEN")
    return Finding(Kind.WITNESS_FALSE_RECORD, "witness", "has returned a false record", detail, fixes=fixes)


def _list_witness_problems(site: SiteFacts) -> Iterator[tuple[Kind, str, str, float | None]]:
    witness = site.witness
    failed = [endpoint for endpoint in witness.endpoints if endpoint.error]
    if failed and len(failed) < len(witness.endpoints):
        for each in failed:
            yield Kind.WITNESS_ENDPOINT, _describe_failure(site, each), "the other endpoints are used", each.since
    if witness.reason and failed and len(failed) == len(witness.endpoints):
        yield from ((Kind.WITNESS_UNUSABLE, _describe_failure(site, each), "", each.since) for each in failed)
    elif witness.reason:
        yield Kind.WITNESS_UNUSABLE, "cannot be used", witness.reason, witness.since


def _describe_failure(site: SiteFacts, endpoint: EndpointFacts) -> str:
    address = endpoint.url.partition("://")[2]
    if endpoint.url in site.refusing_endpoints:
        return f"{address} has refused connections"
    return f"{address} has failed ({endpoint.error})"


def check_pair_lists(local: SiteFacts, peer: SiteFacts | None) -> Iterator[Finding]:
    """Yield a finding for the pairs that only this site has, and one for those that only the peer has.

    Pairs that are missing because their volume is offline, or whose removal waits for a decision, are left out.
    """
    if (link := local.link) is None:
        return

    undecided = {each.subject for site in (local, peer) if site for each in site.catalog_problems if each.decisions}
    for names, site, other, other_facts in (
        (link.pairs_only_here, local.name, link.peer_name, peer),
        (link.pairs_only_at_peer, link.peer_name, local.name, local),
    ):
        offline = {each.pair for each in other_facts.volumes if each.service is Service.OFFLINE} if other_facts else ()
        if missing := [name for name in names if name not in offline and name_volume(name) not in undecided]:
            is_misnamed = link.pairs_only_here and link.pairs_only_at_peer
            advice = "if the pair is hand-written, add its [[pairs]] section there"
            yield Finding(
                Kind.ONE_SITE_ONLY,
                list_names(missing),
                f"the pair is configured at {site}, but not at {other}",
                "give each pair the same name at both sites" if is_misnamed else advice,
                site=other,
                volumes=tuple(each.name for each in local.volumes if each.pair in missing),
            )
