"""The findings on the service that hosts get from a volume, and on its disks."""

from collections.abc import Iterator

from storage_model.errors import MAX_LISTED_NAMES, list_names
from storage_model.nexus import shorten_name
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_json import sides_needing_force
from storage_model.protocol.pair_status import HostService, ImageState, PairStatus, StatusFlag
from target.api.advice import TAKEOVER, Fix, advise
from target.api.commands.hosts import advise_reattach
from target.api.health_report import DELETED_FILE_FIX, Finding, Kind, Level
from target.api.plan import Loss, LossKind, name_omitted_member
from target.api.schedule_status import ScheduleKind
from target.api.site_facts import CauseKind, DiskState, ReadFailure, Service, VolumeFacts
from target.health.findings.volume_view import VolumeView
from target.management.pair_control.group_advice import find_resync_tear

_REFUSALS = {
    Service.READ_ONLY: "hosts can only read",
    Service.HELD: "hosts are waiting",
    Service.REFUSED: "hosts are refused",
    Service.OFFLINE: "offline",
}
_STALE_FLAGS = StatusFlag.STALE | StatusFlag.SUPERSEDED | StatusFlag.QUARANTINED


def check_service(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding for each site that does not serve the volume although it should."""
    volume = view.volume
    peer_service = view.peer_service
    is_group_served = _is_group_served(view)

    if view.is_failing_over:
        text = f"{_REFUSALS[Service.HELD]} at {view.site}"
        detail = "a tiebreak is deciding which site continues"
        yield view.report(Kind.NOT_SERVED, text, detail, site=view.site, since=volume.service_since)
        return

    if volume.service in _REFUSALS:
        level = Level.AT_RISK if is_group_served else Level.NO_SERVICE
        yield _report_refusal(view, view.site, volume, level, *suggest_takeover(view, _find_needed_owner(view)))
    elif volume.service is Service.STANDBY and view.status is not None and view.is_peer_missing:
        # Standby is normal for a secondary, but the primary that hosts should use is now missing.
        is_readable = view.status.host_service is not HostService.NONE
        may_be_served = is_group_served or (is_readable and not view.link.is_up)
        yield view.report(
            Kind.NOT_SERVED,
            f"{_REFUSALS[Service.READ_ONLY if is_readable else Service.REFUSED]} at {view.site}",
            _add_risk(view, "this is the secondary"),
            *suggest_takeover(view, _find_needed_owner(view)),
            site=view.site,
            since=view.status.suspended_at or None,
            level=Level.AT_RISK if may_be_served else Level.NO_SERVICE,
        )

    if view.remote is not None and peer_service in _REFUSALS:
        level = Level.AT_RISK if volume.service is Service.READ_WRITE else Level.NO_SERVICE
        yield _report_refusal(view, view.peer, view.remote, level)


def _is_group_served(view: VolumeView) -> bool:
    """Return True if the hosts of a cluster, or of a group that fails over, do not need this replica's service."""
    if view.quorum_disk is None and not view.has_passive_failover:
        return False
    return view.peer_service is Service.READ_WRITE or view.volume.has_lost_tiebreak or view.is_only_renewed


def _report_refusal(view: VolumeView, site: str, volume: VolumeFacts, level: Level, *fixes: Fix) -> Finding:
    """Return the finding for a ``volume`` that ``site`` does not serve.

    ``fixes`` has the takeover command, if a takeover is possible. It is replaced in two cases: for an offline volume by
    the commands that recover the backing store, and during an unfinished restore by those that end the restore.
    """
    kind = Kind.NOT_SERVED
    detail = volume.cause
    if volume.service is Service.OFFLINE:
        kind = Kind.OFFLINE
        fixes = (*_suggest_store_recovery(view, site, volume), *_suggest_restore(view, site, volume))
    elif volume.cause_kind is CauseKind.RESTORE:
        fixes = tuple(_suggest_end_of_restore(view, site, volume))
    elif volume is view.volume:
        detail = _add_risk(view, detail)

    text = f"{_REFUSALS[volume.service]} at {site}"
    return view.report(kind, text, detail, *fixes, site=site, since=volume.service_since, level=level)


def _suggest_store_recovery(view: VolumeView, site: str, volume: VolumeFacts) -> Iterator[Fix]:
    """Yield the commands that bring an offline volume online without a backup."""
    yield Fix(f"After fixing the cause, at {site}", "pairvol config reload")

    accept = advise("volume accept", volume.name)
    if volume.has_snapshots:
        accept = accept.accepting(LossKind.SNAPSHOTS, volume.name)

    if volume.cause_kind is CauseKind.SIDE_FILES:
        yield Fix.of(f"If the side files are lost, and with them the snapshots, at {site}", accept)
    elif volume.pair and volume.cause_kind is not CauseKind.GROUP:
        yield from suggest_replacement(view, site)
    elif volume.cause_kind is CauseKind.FOREIGN_STORE:
        accept = accept.accepting(LossKind.HOST_DISK, volume.name)
        if _is_backed_up(view, volume):
            accept = accept.accepting(LossKind.DATA, volume.name)
        yield Fix.of(f"To serve that disk's data instead, with a new WWID and no snapshots, at {site}", accept)

    if volume.is_managed and volume.cause_kind in (CauseKind.OTHER, CauseKind.FOREIGN_STORE):
        yield Fix.of(f"If the store has a new path, at {site}", advise("volume move", volume.name, file="PATH"))


def _suggest_restore(view: VolumeView, site: str, volume: VolumeFacts) -> Iterator[Fix]:
    """Yield the restore of an offline volume from its backup, unless the other site has a replica."""
    other = view.remote if site == view.site else view.volume
    has_replica = bool(volume.pair) and other is not None and other.service is not Service.OFFLINE
    is_lost = volume.cause_kind in (CauseKind.OTHER, CauseKind.FOREIGN_STORE)
    if has_replica or not (is_lost and _is_backed_up(view, volume)):
        return

    name = volume.pair or volume.name
    condition = "If both replicas are lost" if volume.pair else "If the disk is lost"
    restore = advise("backup restore", name, "latest").accepting(LossKind.DATA, name)
    if volume.pair:  # the restore takes over
        restore = restore.accepting(LossKind.DATA, view.peer if site == view.site else view.site)
    if volume.has_snapshots:
        condition += ", with the snapshots"
        restore = restore.accepting(LossKind.SNAPSHOTS, name)

    # A volume that has the name of its group is restored together with that group.
    others = [each.name for each in view.local.volumes if each.group == volume.group and each.name != view.volume.name]
    if volume.group not in ("", name) and others:
        condition += f", and the rest of group {volume.group} may keep newer data"
        for member in others:
            restore = restore.accepting(LossKind.DATA, name_omitted_member(volume.group, member))
    yield Fix.of(f"{condition}, to restore the newest recovery point to a new store, at {site}", restore)


def _is_backed_up(view: VolumeView, volume: VolumeFacts) -> bool:
    names = volume.name, volume.pair, volume.group
    return any(each.name in names and each.kind is ScheduleKind.BACKUP for each in view.local.schedules)


def _suggest_end_of_restore(view: VolumeView, site: str, volume: VolumeFacts) -> Iterator[Fix]:
    if (restore := volume.restore) is None:
        yield Fix("To see the state of the snapshot", "pairvol snapshot list")
        return
    if volume.can_continue_restore:
        yield Fix.of(f"To wait for it or, after fixing an error, to continue it, at {site}", restore)
    if volume.disk is not DiskState.STALLED:  # an abort waits for the disk
        connected = f", once {view.peer} is connected" if volume.pair and not view.link.is_up else ""
        name = restore.operands[0]  # the volume or group
        abort = restore.with_options(abort=True).accepting(LossKind.DATA, name)
        yield Fix.of(f"If it cannot finish, to abort it{connected}, at {site}", abort)


def _is_known_bad(status: PairStatus) -> bool:
    has_image = status.image is not None and status.image.state is not ImageState.KEPT
    return has_image or bool(status.flags & _STALE_FLAGS) or status.own_side in sides_needing_force(status)


def _add_risk(view: VolumeView, cause: str) -> str:
    """Return ``cause`` with a warning of lost writes after a forced takeover, if the array cannot rule them out."""
    if view.status is None or view.status.role is PairRole.SMPL or view.has(StatusFlag.LINK_UP):
        return cause
    if view.has_passive_failover and view.volume.has_lost_tiebreak:
        return f"{view.peer} won the tiebreak and has continued alone, so no takeover is needed while it runs"
    if _is_known_bad(view.status) or view.volume.service is Service.READ_ONLY:
        return cause
    risk = f"this replica may be stale, if {view.peer} has continued alone"
    return f"{cause}; {risk}" if cause else risk


def _find_needed_owner(view: VolumeView) -> str:
    """Return the host to name in a takeover of the volume's group, or "" if the hosts can race after it.

    They cannot for a quorum disk that was never armed. A split one would not be taken over, or might lose its WWID.
    """
    disk = view.quorum_disk
    if disk is None or disk.status is None or disk.status.local_owner:
        return ""
    is_in_service = disk.status.owner is not None or disk.volume.should_arm
    return "" if is_in_service and disk.status.replication_state is not PairState.PSUS else disk.find_candidate()


def suggest_takeover(view: VolumeView, owner: str, premise: str = "") -> tuple[Fix, ...]:
    """Return the forced takeover of the volume's group, if one can help.

    ``owner`` is the host to name as the owner of the quorum disk, or "". ``premise`` is a further condition for that.
    """
    takeover = _find_takeover(view)
    if takeover is None:
        return ()
    if not owner:
        return (takeover,)

    condition = f"{takeover.condition}, and {premise}" if premise else takeover.condition
    request = takeover.requests[0].with_options(owner=owner)
    return (Fix.of(f"{condition}, to continue on {shorten_name(owner)}", request),)


def _find_takeover(view: VolumeView) -> Fix | None:
    """Return the forced takeover with a condition that names its loss, or None if a takeover must not be advised."""
    status = view.status
    if status is None or status.role is PairRole.SMPL or not view.is_peer_missing:
        return None
    # A takeover is no remedy if the peer is running (it has lost its state, has replaced this array, or refuses the
    # link), or if this array has self-fenced.
    if view.link.rebuilds or view.link.retirement or view.link.greeting or status.is_isolated:
        return None

    request = advise(TAKEOVER, status.group_name or status.pair_name)
    # A host that keeps running would continue with its cache on a replica that may lack its latest writes.
    condition = f"Stop the hosts that have used {view.peer}. "
    condition += f"If the volume at {view.peer} is lost" if view.link.is_up else f"If {view.peer} is certainly off"

    # A takeover affects the whole group, so the worst member decides which loss the operator must accept.
    members = [each for each in view.group if each.role is not PairRole.SMPL]
    images = {each.pair_name: each.image.state for each in members if each.image is not None}
    if {ImageState.RESTORING, ImageState.RESTORE_FAILED}.intersection(images.values()):
        return None  # an earlier takeover has already begun to restore a resync image
    if ImageState.RESTORABLE in images.values():  # --incomplete would discard the images of the whole group
        return Fix.of(f"{condition}, and you accept the older data of the resync image", request)
    if any(map(_is_known_bad, members)):
        return Fix.of(f"{condition}, and you accept the loss of its newer data", request.with_options(incomplete=True))

    if view.has_passive_failover and view.volume.has_lost_tiebreak:
        return Fix.of(f"{condition}, and you accept the loss of any newer data", request)
    if status.role is PairRole.P_VOL and status.host_service is HostService.NONE:  # for example, after a restart
        condition += ", and has not taken over"
    if view.volume.has_lost_power:
        condition += ", and you accept the loss of unflushed writes"
    return Fix.of(condition, request)


def suggest_replacement(view: VolumeView, site: str) -> tuple[Fix, ...]:
    """Return the command that rebuilds the replica at ``site`` on a new disk, from the other site's replica.

    The advice names each loss in its condition, and has the ``--accept`` option for it.
    """
    argument = view.local.argument if site == view.site else view.link.peer_argument
    request = advise("volume move", view.volume.name, site=argument)

    if site == view.site:
        other = view.peer
        is_other_stale = view.has(StatusFlag.PEER_STALE | StatusFlag.PEER_SUPERSEDED)
    else:
        other = view.site
        is_other_stale = view.has(StatusFlag.STALE | StatusFlag.SUPERSEDED)
    volume = view.get_replica(site)

    losses = []
    if volume is not None and volume.has_snapshots:
        losses.append(Loss(LossKind.SNAPSHOTS, volume.name, "the snapshots there"))
    if is_other_stale:
        losses.append(Loss(LossKind.DATA, view.volume.pair, f"the writes that {other} lacks"))
        losses.append(Loss(LossKind.HOST_DISK, view.volume.pair, "the WWID"))
    # The rebuild may revert this volume to the other site's data, while the rest of its group keeps newer data.
    if (
        view.status is not None
        and find_resync_tear([view.status], view.group, other)
        and not view.status.is_active_active
    ):
        group = view.status.group_name
        losses.append(Loss(LossKind.DATA, group, f"the consistency of group {group}"))

    condition = f"If the disk at {site} is lost"
    if losses:
        condition = f"{condition}, and with it {' and '.join(loss.text for loss in losses)}"
        request = request.accepting_all(losses)
    if volume is not None and not volume.is_managed and volume.service is not Service.OFFLINE:
        condition += ", after naming a new one in its configuration file and restarting that array"
    return (Fix.of(condition if view.link.is_up else f"{condition}, once {view.peer} is connected", request),)


def list_stalled_sites(view: VolumeView) -> list[str]:
    """Return the sites at which the volume's disk hangs."""
    volumes = (view.site, view.volume), (view.peer, view.remote)
    return [site for site, volume in volumes if volume is not None and volume.disk is DiskState.STALLED]


def check_disks(view: VolumeView) -> Iterator[Finding]:
    """Yield the findings on faulty disks, deleted files and hosts with a stale LUN mapping, at both sites."""
    is_paired = view.status is not None and view.status.state is not PairState.SMPL
    for site, volume in ((view.site, view.volume), (view.peer, view.remote)):
        if volume is None:
            continue

        since = volume.disk_since
        if volume.store_problem:
            yield _report_dead_store(view, site, volume.store_problem, is_paired=is_paired)
        elif volume.disk is DiskState.SLOW:
            yield view.report(Kind.DISK_SLOW, f"the disk at {site} is slow", site=site, since=since)
        elif volume.disk is DiskState.STALLED:
            fixes = suggest_replacement(view, site) if is_paired and list_stalled_sites(view) == [site] else ()
            yield view.report(Kind.DISK_STALLED, f"disk I/O is stalled at {site}", "", *fixes, site=site, since=since)
        elif volume.disk is DiskState.FAILED and not is_paired:  # check_pair covers paired volumes
            detail = "fix the disk, then rewrite the lost blocks from a host or a backup"
            accept = advise("volume accept", volume.name).accepting(LossKind.DATA, volume.name)
            fix = Fix.of(f"If you have checked the data, at {site}", accept)
            text = f"disk failed: {site} has lost writes"
            yield view.report(Kind.DISK_FAILED, text, detail, fix, site=site, since=since)

        is_explained = bool(volume.store_problem) and not is_paired
        if volume.foreign_write_at is not None:
            yield _report_foreign_write(view, site, volume)
            is_explained |= volume.read_failure is not None and not volume.read_failure.is_whole_disk
        if volume.read_failure is not None and not is_explained:
            yield _report_read_failure(view, site, volume, volume.read_failure)

        if volume.erase_problem:
            text = f"{_REFUSALS[Service.REFUSED]} at {site}"
            yield view.report(Kind.NOT_SERVED, text, volume.erase_problem, site=site, level=Level.NO_SERVICE)

        if volume.is_file_deleted:
            yield _report_deleted_file(view, site)

        if volume.stale_hosts:
            hosts = list_names([shorten_name(host) for host in volume.stale_hosts])
            text = f"stale LUN mapping of {hosts} at {site}"
            detail = "the WWID has changed, and the old disk may still be mounted, so I/O is rejected"
            fixes = tuple(_suggest_reattach(host, volume.name, site) for host in volume.stale_hosts[:MAX_LISTED_NAMES])
            yield view.report(Kind.STALE_LUN_MAPPING, text, detail, *fixes, site=site)


def is_unreadable(view: VolumeView, volume: VolumeFacts) -> bool:
    """Return True if ``volume``, of either site, admits hosts but fails their reads."""
    if volume.erase_problem:
        return True
    state = PairState.SMPL if view.status is None else view.status.replication_state
    is_gone = bool(volume.store_problem) and state is PairState.SMPL
    do_reads_fail = volume.read_failure is not None and volume.read_failure.is_whole_disk

    # The data is read from the other site instead if the pair is in sync, or by a stale active/active replica.
    is_in_sync = view.is_replicating and state is PairState.PAIR
    other = view.remote if volume is view.volume else view.volume
    is_stale = not volume.is_current and other is not None and other.is_current and other.read_failure is None
    is_forwarding = is_stale and view.status is not None and view.status.is_active_active
    return volume.service is Service.READ_WRITE and (is_gone or do_reads_fail) and not (is_in_sync or is_forwarding)


def _report_read_failure(view: VolumeView, site: str, volume: VolumeFacts, failure: ReadFailure) -> Finding:
    if not failure.is_whole_disk:
        text = f"bad block: {site} cannot read the data at byte {failure.offset_bytes}"
        detail = "rewrite it from a host or a backup; see recovery.md#a-block-is-bad"
        return view.report(Kind.BAD_BLOCK, text, detail, site=site, since=failure.since)

    level = Level.NO_SERVICE if is_unreadable(view, volume) else Level.AT_RISK

    other = view.remote if site == view.site else view.volume
    is_paired = view.status is not None and view.status.state is not PairState.SMPL
    has_source = is_paired and other is not None and other.is_current and other.read_failure is None
    fixes = suggest_replacement(view, site) if has_source else ()

    text = f"disk reads fail at {site}"
    detail = "check the disk and its file system; the array's log has the error"
    return view.report(Kind.DISK_UNREADABLE, text, detail, *fixes, site=site, since=failure.since, level=level)


def _report_foreign_write(view: VolumeView, site: str, volume: VolumeFacts) -> Finding:
    text = f"another program or the disk has changed the store at {site}"
    detail = "hosts and snapshots may return wrong data"
    if volume.read_failure is not None:
        detail += f", and reads fail at byte {volume.read_failure.offset_bytes}, as they do in a truncated file"
    fix = Fix.of(f"After checking or restoring the data, at {site}", advise("volume accept", volume.name))
    return view.report(Kind.MISMATCH, text, detail, fix, site=site, since=volume.foreign_write_at)


def _report_dead_store(view: VolumeView, site: str, problem: str, *, is_paired: bool) -> Finding:
    text = f"disk failed: the file system or device of the store at {site} is gone"
    detail = f"{problem}; mount or connect the original again, and the array reopens it by itself"
    if is_paired:
        return view.report(Kind.DISK_FAILED, text, detail, *suggest_replacement(view, site), site=site)

    detail += f". If it is lost, restart {site}: the volume then goes offline, and health shows how to recover it"
    return view.report(Kind.DISK_FAILED, text, detail, site=site, level=Level.NO_SERVICE)


def _report_deleted_file(view: VolumeView, site: str) -> Finding:
    text = f"the volume file at {site} was deleted while in use"
    detail = f"{site} copies its data to a new file, which a clean stop completes; {DELETED_FILE_FIX}"
    return view.report(Kind.FILE_DELETED, text, detail, site=site)


def _suggest_reattach(host: str, volume: str, site: str) -> Fix:
    condition = f"After detaching the old disk on {shorten_name(host)}, at {site}"
    return Fix.of(condition, advise_reattach(host, [volume]))
