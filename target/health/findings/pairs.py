"""The findings on the redundancy of a pair, each with the least destructive command that restores it."""

from collections.abc import Iterator

from storage_model.options.sizes import format_bytes, format_exact_size
from storage_model.pair.extents import Extents
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_json import (
    INCONSISTENT_SIDES,
    advise_resync,
    sides_needing_force,
)
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.advice import RESYNC, Advice, Fix, advise
from target.api.health_report import Finding, Kind
from target.api.site_facts import CauseKind, DiskState, Service, VolumeVerb
from target.api.verification import Outcome
from target.catalog.settings import Mode
from target.health.findings.service import list_stalled_sites, suggest_replacement
from target.health.findings.snapshots import check_resync_image
from target.health.findings.volume_view import VolumeView
from target.management.pair_control.group_advice import (
    advise_for_pair,
    advise_recreation,
    advise_repair,
    awaits_choice,
    list_resync_choices,
)

_MAX_SHOWN_EXTENTS = 8


def check_pair(view: VolumeView) -> Iterator[Finding]:
    """Yield the reasons why the volume's pair does not have two equal, current replicas."""
    status = view.status
    unfinished = list(_check_unfinished(view))
    yield from unfinished
    if status is None or view.volume.service is Service.OFFLINE:
        return

    yield from _check_settings(view)
    if status.role is PairRole.SMPL:
        if not unfinished:  # an unfinished command already explains why the pair is missing
            yield from _check_unpaired(view, status)
        yield from _check_half_copies(view)
        return

    # If the peer has lost its state or has replaced this array, check_link gives the advice for the whole site.
    if not (view.link.rebuilds or view.link.retirement):
        damage = [*_check_split_brain(view, status), *_check_damage(view, status), *_check_held_resync(view, status)]
        is_restoring = CauseKind.RESTORE in (view.volume.cause_kind, view.remote and view.remote.cause_kind)
        if damage:
            yield from damage
        elif not is_restoring:  # a restore splits the pair on purpose, and resyncs it afterwards
            yield from _check_suspension(view, status)

    yield from _check_half_copies(view)
    yield from check_resync_image(view)
    yield from _check_blocks(view, status)
    yield from _check_only_replica(view, status)
    if status.state is PairState.COPY and view.has(StatusFlag.LINK_UP):
        yield view.report(Kind.COPYING, "copying")


def check_protection(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding if a pair in PAIR with automatic failover would not survive the loss of a site."""
    status = view.status
    if status is None or status.replication_state is not PairState.PAIR or not view.link.is_up:
        return
    if view.has_passive_failover and not view.local.witness.is_configured:
        return  # the witness is optional for this mode
    if status.protection not in (Protection.NONE, Protection.PROTECTED):
        reason = status.protection.describe(view.peer, view.site)
        yield view.report(Kind.NOT_PROTECTED, "not protected against the loss of a site", reason)


def _check_settings(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding if the pair cannot grow, only one of its volumes has grown, or another setting differs."""
    volume = view.volume
    if volume.growth_problem:
        yield view.report(Kind.SIZES_DIFFER, "the pair is smaller than its volumes", volume.growth_problem)
    elif volume.peer_size_bytes not in (None, volume.size_bytes) and view.status and view.status.role != PairRole.SMPL:
        sizes = volume.size_bytes, volume.peer_size_bytes or 0
        text = f"{format_bytes(sizes[0])} at {view.site}, but {format_bytes(sizes[1])} at {view.peer}"

        smaller_site = view.site if sizes[0] < sizes[1] else view.peer
        condition = f"To complete the growth, once {smaller_site} has the space"
        fix = Fix.of(condition, advise("volume grow", volume.name, format_exact_size(max(sizes))))
        if not volume.is_managed:
            fix = Fix(f"{condition}, raise the size in its configuration file, and run there", "pairvol config reload")

        detail = volume.mismatch and "replication waits for that (see running-two-sites.md#grow-a-volume)"
        yield view.report(Kind.SIZES_DIFFER, f"the sizes differ: {text}", detail, fix)
    elif volume.mismatch:
        detail = "they cannot be mirrored until both arrays are configured with the same value"
        yield view.report(Kind.SETTINGS_DIFFER, f"the volumes do not match: {volume.mismatch}", detail)


def _check_unfinished(view: VolumeView) -> Iterator[Finding]:
    if verb := view.volume.unfinished_command or (view.remote and view.remote.unfinished_command):
        name = view.volume.name
        fixes = [Fix.of("If that lasts, repeat it, or run", advise("volume remove", name))]
        if verb is VolumeVerb.SET:  # the volume is in use, and has lost its mode and its group with its pair
            fixes = [
                Fix.of(f"To make it {Mode.ACTIVE_ACTIVE}", advise("volume set", name, active_active=True)),
                Fix.of(f"To make it {Mode.ACTIVE_PASSIVE}", advise("volume set", name, active_passive=True)),
            ]
            if view.status is None:  # the new pair may never come, if the other site is lost or has abandoned it
                condition = f"To serve the old replica at {view.site} as a local volume, run there"
                fixes.append(Fix.of(condition, advise("volume set", name, local=True)))
        yield view.report(
            Kind.NOT_CREATED, format_command("hidden from hosts: pairvol volume {} has not finished", verb), "", *fixes
        )


def _check_unpaired(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield the finding for a configured pair in SMPL: this site has lost its record, or it was never created."""
    create = advise("cci paircreate -d" if status.is_name_shared else "cci paircreate", status.pair_name)
    if view.has(StatusFlag.QUARANTINED):
        text = f"{view.site} has no record of the pair, but it was created before"
        fix = Fix(f"For the command that rebuilds it, run at {view.peer}", "pairvol health")
        if view.has(StatusFlag.LINK_UP):
            fix = Fix.of(f"If the pair was deleted at {view.peer}, run there", create)
        yield view.report(Kind.ROLLED_BACK, text, "", fix, site=view.site)
        return

    text = "not replicated: the pair has not been created"
    if view.has(StatusFlag.LINK_UP) and not view.volume.mismatch:
        fix = Fix.of("At the site that has the data", create)

        # If the disk has failed at exactly one site, the advice names the other as the source.
        has_failed_here = view.volume.disk is DiskState.FAILED
        if view.remote is not None and has_failed_here != (view.remote.disk is DiskState.FAILED):
            failed, source = (view.site, view.peer) if has_failed_here else (view.peer, view.site)
            condition = f"To keep the data of {source}, and lose all writes that only {failed} has, run at {source}"
            fix = Fix.of(condition, create.with_options(overwrite=True))
        yield view.report(Kind.NOT_CREATED, text, "if pairvol volume add was interrupted, repeat it", fix)
    else:
        yield view.report(Kind.NOT_CREATED, text)


def suggest_resync(view: VolumeView, condition: str = "", source: str = "", loss: str = "") -> tuple[Fix, ...]:
    """Return the resync of the volume's group from each reasonable source, or only from the site ``source``.

    ``loss`` names the data that the resync discards.
    """
    assert view.status is not None
    has_dead_store = any(each is not None and each.store_problem for each in (view.volume, view.remote))
    if view.have_both_taken_over or has_dead_store:
        return ()

    condition = condition or ("" if view.has(StatusFlag.LINK_UP) else f"Once {view.peer} is connected")
    start = f"{condition}, to" if condition else "To"
    fixes = []
    for choice in list_resync_choices(view.status, view.group):
        if source in ("", choice.site):
            warning = f" and lose {loss}" if loss else ""
            warning += "" if choice.tear is None else f", although {choice.tear.text}"
            fixes.append(Fix.of(f"{start} keep the data of {choice.site}{warning}", *choice.requests))
    return tuple(fixes)


def _check_split_brain(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield a finding for a split brain. A disconnected array cannot tell whether its peer was promoted too."""
    if not view.is_split_brain:
        return

    fixes = suggest_resync(view)
    name = status.group_name
    # A resync needs a connected pair. If the pair may never connect again, also advise deleting and recreating it.
    if not view.has(StatusFlag.LINK_UP | StatusFlag.SUPERSEDED):
        cause = "If both sites have taken over"
        if view.have_both_taken_over:
            is_blocked = view.link.pairs_only_here or view.link.pairs_only_at_peer  # the new pair could not connect
            cause = "Once both sites have the same pairs" if is_blocked else "Because both sites have taken over"
        condition = f"{cause}, stop the hosts, which lose their reservations, and run at the site whose data you keep"
        fixes += (Fix.of(condition, *advise_recreation(name)),)

    detail = "stop the hosts, then choose the data to keep: the other site's writes are discarded"
    if not view.has(StatusFlag.QUORUM):
        detail += ", and a new WWID can interrupt the hosts at both sites"
    is_served_at_both = view.volume.service is Service.READ_WRITE and view.peer_service is Service.READ_WRITE
    if status.is_active_active and view.has(StatusFlag.LINK_UP) and is_served_at_both:
        detail += (
            f". Hosts at both sites now use the data of {status.site_of('p')}, so choosing {status.site_of('s')} also"
            " discards what they write now"
        )
    detail += " (see recovery.md#split-brain)"

    yield view.report(Kind.SPLIT_BRAIN, "SPLIT BRAIN: each replica has data that the other lacks", detail, *fixes)


def _check_half_copies(view: VolumeView) -> Iterator[Finding]:
    for site, volume in ((view.site, view.volume), (view.peer, view.remote)):
        if volume is not None and volume.is_half_copied:
            text = f"inconsistent: the data at {site} is from a copy that never finished"
            detail = "it gets no snapshot or backup; for better data, see recovery.md#site-loss-during-a-resync"
            condition = f"If no better copy exists, and you have checked the data, at {site}"
            fixes = () if view.is_split_brain else (Fix.of(condition, advise("volume accept", volume.name)),)
            yield view.report(Kind.INCONSISTENT, text, detail, *fixes, site=site)


def _may_have_yielded(view: VolumeView) -> bool:
    """Return True if a forced takeover at the peer may have fenced this replica, which is recorded as a rollback."""
    return view.has(StatusFlag.PEER_SUPERSEDED) and not view.has(StatusFlag.LINK_UP)


def _check_damage(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield a finding for each replica whose disk has failed, and for each that is quarantined."""
    since = status.suspended_at or None
    for site, failed, quarantined in (
        (view.site, StatusFlag.DISK_FAILED, StatusFlag.QUARANTINED),
        (view.peer, StatusFlag.PEER_DISK_FAILED, StatusFlag.PEER_QUARANTINED),
    ):
        if view.has(failed):
            fixes = suggest_resync(view, "If the volume does not resync by itself after you repair the disk")
            if len(sides_needing_force(status)) == 1:  # the other replica is intact
                fixes += suggest_replacement(view, site)
            text = f"disk failed: the replica at {site} has lost writes"
            have_both_failed = view.has(StatusFlag.DISK_FAILED) and view.has(StatusFlag.PEER_DISK_FAILED)
            detail = "if both disks are lost, see recovery.md#restore-a-damaged-volume" if have_both_failed else ""
            yield view.report(Kind.DISK_FAILED, text, detail, *fixes, site=site, since=since)

        # No resync is advised while a forced takeover at the peer may be the cause of the quarantine.
        if view.has(quarantined) and site == view.site and _may_have_yielded(view):
            text = f"fenced: {site} had taken over, and now rejects host I/O"
            detail = (
                f"either {view.peer} was promoted by force since, and may lack writes that {site} has acknowledged, or"
                f" {site} was restored to an earlier state"
            )
            yield view.report(Kind.ROLLED_BACK, text, detail, site=site)
        elif view.has(quarantined):
            text = f"rolled back: {site} has an earlier state and rejects host I/O"
            yield view.report(Kind.ROLLED_BACK, text, "", *suggest_resync(view), site=site)


def _check_held_resync(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield a finding if the automatic resync waits for space at the secondary."""
    is_held = view.volume.is_resync_held or (view.remote is not None and view.remote.is_resync_held)
    if is_held and status.state is PairState.PSUE and view.has(StatusFlag.LINK_UP):
        source = status.site_of("p")
        target = status.site_of("s")
        text = f"stale: the resync waits, because {target} has no room for a resync image"
        detail = f"it starts by itself once you free space at {target}"
        condition = f"If you accept that {target} may have no consistent copy until the resync ends"
        fixes = suggest_resync(view, condition, source)
        yield view.report(Kind.RESYNC_HELD, text, detail, *fixes, site=target, since=status.suspended_at or None)


def _check_suspension(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield the most specific finding for a suspended pair whose replicas are undamaged.

    The cases, in order: an operator's split (PSUS), an interrupted copy, a replica that is stale or superseded, and a
    suspension by a fault (PSUE) after which neither replica is known to lack writes.
    """
    is_connected = view.has(StatusFlag.LINK_UP)
    is_stale_here = view.has(StatusFlag.STALE | StatusFlag.SUPERSEDED)
    inconsistent = [status.site_of(side) for flag, side in INCONSISTENT_SIDES.items() if view.has(flag)]

    if status.state is PairState.PSUS and (is_connected or not is_stale_here):
        # An armed quorum disk is split on purpose, so that the next RESERVE can race for it.
        if not view.is_armed:
            yield _report_split(view, status)
    elif inconsistent:
        text = f"inconsistent: the copy to {inconsistent[0]} was interrupted"
        yield view.report(Kind.INCONSISTENT, text, "", *suggest_resync(view), site=inconsistent[0])
    elif is_stale_here or view.has(StatusFlag.PEER_STALE | StatusFlag.PEER_SUPERSEDED):
        yield _report_stale(view, status, is_stale_here)
    elif status.state is PairState.PSUE and (is_connected or view.volume.service is Service.READ_WRITE):
        source = "" if view.has(StatusFlag.S_VOL_WRITABLE) else status.site_of("p")
        fixes = _suggest_manual_resync(view, source)
        detail = _predict_resync(view, status, "the volume")
        yield view.report(Kind.SUSPENDED, "replication is suspended", detail, *fixes, since=status.suspended_at or None)


def _report_split(view: VolumeView, status: PairStatus) -> Finding:
    loss = f" and discard all writes at {status.site_of('s')}" if view.has(StatusFlag.S_VOL_WRITABLE) else ""
    resume = Fix.of(f"To resume{loss}", _advise_end_of_split(view, status))
    fixes = () if _is_group_waiting(view) else (resume,)
    return view.report(Kind.SPLIT, "split: writes are not replicated", "", *fixes)


def _report_stale(view: VolumeView, status: PairStatus, is_stale_here: bool) -> Finding:
    stale, current = (view.site, view.peer) if is_stale_here else (view.peer, view.site)
    text = f"stale: the replica at {stale} lacks writes that {current} has acknowledged"
    detail = _predict_resync(view, status, stale)

    # Until the replicas reconnect, a split brain cannot be ruled out.
    awaits_link = not view.has(StatusFlag.LINK_UP) and status.state is not PairState.PSUS
    if view.has(StatusFlag.SUPERSEDED | StatusFlag.PEER_SUPERSEDED):
        text = f"superseded: {current} took over without the replica at {stale}"
        if awaits_link:
            detail += f", unless it has writes that {current} lacks"
    elif awaits_link and not is_stale_here and status.host_service is HostService.NONE:
        detail = f"if {stale} has taken over, you must choose the data to keep when the replicas reconnect"

    fixes = _suggest_manual_resync(view, current)
    return view.report(Kind.STALE, text, detail, *fixes, site=stale, since=status.suspended_at or None)


def _is_group_waiting(view: VolumeView) -> bool:
    """Return True if an operator must choose a member's resync source. That member's finding has the commands."""
    return any(map(awaits_choice, view.group))


def _predict_resync(view: VolumeView, status: PairStatus, subject: str) -> str:
    """Return a sentence on the event after which ``subject`` resyncs by itself, or "" if it waits for none."""
    if view.has(StatusFlag.LINK_UP):
        return f"{subject} resyncs with the rest of group {status.group_name}" if _is_group_waiting(view) else ""
    return "" if status.state is PairState.PSUS else f"{subject} resyncs when the replicas reconnect"


def _suggest_manual_resync(view: VolumeView, source: str) -> tuple[Fix, ...]:
    if not view.has(StatusFlag.LINK_UP) or _is_group_waiting(view) or list_stalled_sites(view):
        return ()
    if (replica := view.get_replica(source)) is not None and replica.has_stopped_uncleanly:
        return ()  # it may have lost its cache, so the arrays are about to choose the source
    return suggest_resync(view, "If it stays suspended (the resync normally starts by itself)", source)


def _advise_end_of_split(view: VolumeView, status: PairStatus) -> Advice:
    """Return the resync of a split pair. A group that was split as a whole resumes as a whole."""
    split = status.role, PairState.PSUS, status.flags & StatusFlag.S_VOL_WRITABLE
    others = [each for each in view.group if each.pair_name != status.pair_name and not each.is_armed_mirror]
    is_whole = all((each.role, each.state, each.flags & StatusFlag.S_VOL_WRITABLE) == split for each in others)
    if status.is_active_active or (others and is_whole):
        return advise(RESYNC, status.group_name)
    return advise_for_pair(RESYNC, status)


def _check_blocks(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield the findings on blocks that a copy cannot read or a verify has found different, and on a failed verify."""
    if status.unreadable:
        text = f"unreadable: the copy source cannot read {_format_extents(status.unreadable)}"
        detail = "the copy completes once a host has rewritten these blocks or the disk is repaired"
        yield view.report(Kind.UNREADABLE, text, detail)

    if status.mismatches:
        text = f"mismatch: verify found different data in {_format_extents(status.mismatches)}"
        changed = view.volume.changed_site
        fixes = _suggest_repair(view, status) if view.is_replicating else suggest_resync(view)
        detail = "a repair keeps the overwritten data in a snapshot (see pairvol snapshot list, export and delete)"
        if changed:
            text += f"; the store at {changed} was changed outside pairvol"
            detail = f"hosts get the other site's data there, or a medium error without it; {detail}"
        if not view.is_replicating:
            detail += "; no resync starts by itself if hosts have written those regions"
        yield view.report(Kind.MISMATCH, text, detail, *fixes)

    if (last := view.volume.verification.last) is not None and last.outcome is Outcome.FAILED:
        fix = Fix.of("After fixing the cause", advise("volume verify", view.volume.name))
        yield view.report(Kind.VERIFY_FAILED, "the last verify has failed", last.problem, fix)


def _suggest_repair(view: VolumeView, status: PairStatus) -> Iterator[Fix]:
    """Yield the repair from each site. That which keeps the data of a changed store comes last."""
    changed_site = view.volume.changed_site
    owner_site = next((each.sites.of(each.owner_serial) for each in view.group if _pins_primary(each)), "")
    for side in sorted(advise_resync(status), key=lambda side: status.site_of(side) == changed_site):
        site = status.site_of(side)
        condition = f"To keep the data of {site}{', with that change' if site == changed_site else ''}"
        if owner_site in ("", site):
            yield Fix.of(condition, *advise_repair(status.group_name, status.argument_of(side)))
        else:
            yield Fix.of(f"{condition}, move the cluster's service to a node at {site}, and repeat", advise("health"))


def _pins_primary(status: PairStatus) -> bool:
    """Return True for a quorum disk whose group changes its primary only if another host wins."""
    return status.is_won_by_claim and status.owner is not None


def _format_extents(extents: Extents) -> str:
    shown = ", ".join(f"{end - start} bytes at offset {start}" for start, end in extents[:_MAX_SHOWN_EXTENTS])
    return shown + (", and more (see pairvol cci pairdisplay --json)" if len(extents) > _MAX_SHOWN_EXTENTS else "")


def _check_only_replica(view: VolumeView, status: PairStatus) -> Iterator[Finding]:
    """Yield a finding if hosts depend on one site, because the other replica cannot take over without data loss."""
    if status.state is PairState.PAIR or view.is_armed or view.is_split_brain:
        return

    if status.state is PairState.COPY:
        if view.volume.is_current and view.remote is not None and view.remote.is_current:
            return  # the copy has ended, or has just begun
        site = view.site if view.volume.is_current else view.peer
    elif view.volume.is_current and view.volume.service is Service.READ_WRITE:
        site = view.site
    elif view.remote is not None and view.remote.is_current and view.remote.service is Service.READ_WRITE:
        site = view.peer
    else:
        return

    text = f"{site} has the only current replica"
    yield view.report(Kind.ONLY_REPLICA, text, f"stopping {site} stops service", site=site)
