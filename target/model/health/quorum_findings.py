"""The findings on an active/passive quorum disk: hosts without a shim, and states in which no host can win."""

from collections.abc import Iterator

from storage_model.nexus import shorten_name
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.model.health.facts import QuorumHost, Service, VolumeFacts
from target.model.health.report import Finding, Fix, Kind, Level
from target.model.health.service_findings import suggest_takeover
from target.model.health.volume_view import VolumeView

_NO_WINNER = "no host can win the quorum disk"
_CONSEQUENCE = "that host cannot win the quorum disk"
_CLEAR_REGISTRATIONS = Fix(
    "At one of its hosts",
    "sg_persist --out --register-ignore --param-sark=1 /dev/sdX; sg_persist --out --clear --param-rk=1 /dev/sdX",
)


def check_quorum_disk(view: VolumeView) -> Iterator[Finding]:
    """Yield the reasons why a host's RESERVE would fail even if the disk's owner were dead."""
    status = view.status
    if status is None or not status.is_won_by_claim or view.volume.service is Service.OFFLINE:
        return
    yield from _check_shims(view)
    if status.role is PairRole.SMPL:
        return
    if view.volume.has_registrations:
        detail = "it has persistent registrations, which exclude RESERVE"
        yield view.report(Kind.QUORUM_BLOCKED, _NO_WINNER, detail, _CLEAR_REGISTRATIONS)
    elif view.is_peer_missing:
        yield _report_missing_peer(view, status)
    elif status.state is PairState.PSUE:
        yield view.report(Kind.QUORUM_BLOCKED, _describe_winners(status), "a new owner needs both replicas in sync")
    elif status.state is PairState.PAIR and status.owner is None and not view.volume.should_arm:
        fix = Fix("To arm it", f"pairvol pair split {status.selector}")
        yield view.report(Kind.QUORUM_BLOCKED, _NO_WINNER, "it has no owner, and is not armed", fix)


def check_group_member(view: VolumeView) -> Iterator[Finding]:
    """Yield the reasons why the winner of the group's quorum disk could not write to the volume."""
    if view.quorum_disk is None or view.status is None:
        return
    disk = view.quorum_disk.status
    if disk is None or view.status.pair_name == disk.pair_name:
        return
    if not view.status.is_won_by_claim and view.volume.unfinished_command is None:
        yield from _check_access(view, view.quorum_disk.volume)
    if view.status.is_won_by_claim:
        text = f"group {disk.group_name} has another quorum disk, {disk.volume_name}"
        fix = Fix("To give it its own group", f"pairvol volume set {disk.volume_name} --group NEW_GROUP")
        yield view.report(Kind.GROUP_DIVIDED, text, "the group's volumes follow the winner of neither", fix)
    elif view.has(StatusFlag.S_VOL_WRITABLE) and view.status.role is disk.role:
        site = disk.site_of("s")
        detail = f"a win would replace this volume's data with the writes of its split secondary at {site}"
        yield view.report(Kind.QUORUM_BLOCKED, f"no host at {site} can win the quorum disk {disk.volume_name}", detail)
    elif view.is_replicating and {disk.role, view.status.role} == {PairRole.P_VOL, PairRole.S_VOL}:
        site = disk.site_of("p")
        text = f"the primary is not at {site}, which has that of the quorum disk {disk.volume_name}"
        fix = Fix("To move it", f"pairvol pair swap {view.status.pair_name} --single --to {disk.argument_of('p')}")
        yield view.report(Kind.GROUP_DIVIDED, text, f"an owner at {site} cannot write to it there", fix)


def _describe_winners(status: PairStatus) -> str:
    return _NO_WINNER if status.owner is None else f"only {status.owner.initiator_name} can reserve the quorum disk"


def _check_access(view: VolumeView, disk: VolumeFacts) -> Iterator[Finding]:
    """Check that each host that can win ``disk`` through its own shim has the volume.

    Only ``host add`` gives a host its own shim. Other rules may admit initiators that are not nodes of the cluster.
    """
    for host in disk.quorum_hosts:
        has_shim = host.needs_shim and host.is_near is not None
        if has_shim and host.luns is not None and view.volume.lun not in host.luns:
            command = f"pairvol host set {host.name} --volume {view.volume.name}"
            fix = Fix(f"To give {view.volume.name} to {shorten_name(host.name)}", command)
            detail = f"that host can win the quorum disk {disk.name}, but could not run the service"
            yield view.report(Kind.HOST_LACKS_VOLUME, f"{host.name} has no access", detail, fix)


def _report_missing_peer(view: VolumeView, status: PairStatus) -> Finding:
    """Return the finding for a disk whose owner only a takeover can change, because a win needs both arrays."""
    detail = f"a new owner needs the vote of {view.peer}, or a takeover"
    candidates = view.list_candidates()
    if owner := status.local_owner:
        others = [name for name in candidates if name != owner]
        fixes = suggest_takeover(view, others, f"{shorten_name(owner)} has stopped") if others else ()
        return view.report(Kind.QUORUM_BLOCKED, _describe_winners(status), detail, *fixes)
    text = f"{_NO_WINNER} at {view.site}"
    if not candidates:
        detail += f", but no host near {view.site} has the disk (see recovery.md#site-loss-with-a-quorum-disk)"
        return view.report(Kind.QUORUM_BLOCKED, text, detail, site=view.site)
    fixes = suggest_takeover(view, candidates)
    return view.report(Kind.QUORUM_BLOCKED, text, detail, *fixes, site=view.site, level=Level.NO_SERVICE)


def _check_shims(view: VolumeView) -> Iterator[Finding]:
    """Check the hosts that have their own shims. The arrays cannot tell which shim any other initiator uses."""
    here = view.volume.quorum_hosts
    at_peer = () if view.remote is None else view.remote.quorum_hosts
    logged_in = {host.name for host in (*here, *at_peer) if host.is_logged_in}
    for host in here:
        if host.needs_shim and host.is_near is None:
            yield _report_unknown_site(view, host)
    for site, hosts in ((view.site, here), (view.peer, at_peer)):
        for host in hosts:
            if host.needs_shim and host.is_near:
                yield from _check_shim(view, site, host, is_logged_in=host.name in logged_in)


def _report_unknown_site(view: VolumeView, host: QuorumHost) -> Finding:
    fixes = (
        Fix(f"If {shorten_name(host.name)} is at {site}", f"pairvol host set {host.name} --near {site}")
        for site in (view.local.argument, view.link.peer_argument)
    )
    return view.report(Kind.SHIM_MISSING, f"{host.name} has no shim, because it has no site", _CONSEQUENCE, *fixes)


def _check_shim(view: VolumeView, site: str, host: QuorumHost, *, is_logged_in: bool) -> Iterator[Finding]:
    if not host.is_shim_connected:
        text = f"the shim of {host.name} is not connected to {site}"
    elif is_logged_in and not host.is_relayed:
        text = f"{host.name} is logged in, but not through its shim"
    else:
        return
    fix = Fix(f"For the commands to run on {shorten_name(host.name)}", f"pairvol host add {host.name}")
    yield view.report(Kind.SHIM_MISSING, text, _CONSEQUENCE, fix, site=site)
