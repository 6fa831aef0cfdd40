"""The answer for each node of a cluster: is the storage ready for it to take over, if the owner failed now?

A *cluster* is a group with an active/passive quorum disk, and the hosts that reserve that disk through shims.
:func:`_find_obstacle` gives the answer. The table of ``pairvol status``, the findings, the metrics and the web UI only
present it. Whether the group would also survive the loss of an array is its ``Protection``.

A node is ready only on evidence: it has sent a command to each data volume at its own site, and its sessions have the
secrets that its next login needs. The arrays see neither its multipath maps nor its cluster software, so no text may
claim that a node can take over.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from storage_model.errors import list_names
from storage_model.nexus import shorten_name
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.advice import Fix, advise
from target.api.commands.hosts import format_setup_line
from target.api.health_report import ClusterHealth, Finding, Kind, Level, NodeHealth
from target.api.site_facts import DiskState, QuorumHost, Service, WriteState
from target.health.findings.service import suggest_takeover
from target.health.findings.volume_view import VolumeView
from target.management.pair_control.group_advice import advise_for_pair

_CLEAR_REGISTRATIONS = Fix(
    "At one of its hosts",
    "sg_persist --out --register-ignore --param-sark=1 /dev/sdX; sg_persist --out --clear --param-rk=1 /dev/sdX",
)
_RESCAN = "iscsiadm -m session --rescan"


@dataclass(frozen=True, slots=True)
class _Obstacle:
    """The ``reason`` why a node could not run the service. It is short enough for a table, unlike ``detail``."""

    reason: str
    detail: str = ""
    fixes: tuple[Fix, ...] = ()
    kind: Kind = Kind.QUORUM_BLOCKED
    level: Level = Level.AT_RISK
    site: str = ""
    """The only site whose nodes are affected, or ""."""
    is_finding: bool = True
    """False if the obstacle is normal, because the cluster is being set up or was stopped."""


@dataclass(frozen=True, slots=True)
class _Node:
    """A ``host`` as the array of its ``site`` sees it. ``site`` is "" if the host has none."""

    host: QuorumHost
    site: str
    is_owner: bool
    has_session: bool
    """True if the host is logged in at either site."""
    has_old_secret: bool
    """True if the host or its shim has a session at either site that could not log in again."""
    is_served_remotely: bool = False
    """True for an owner that has lost the quorum disk with its array, and still writes at the other site."""


@dataclass(frozen=True, slots=True)
class _Cluster:
    """A quorum ``disk`` with its ``status``. ``volumes`` has the whole group, including the disk."""

    disk: VolumeView
    status: PairStatus
    volumes: Sequence[tuple[VolumeView, PairStatus]]
    nodes: Sequence[_Node]

    @property
    def is_running(self) -> bool:
        """True if the disk has an owner, or has lost it in a failover. A cluster that stops releases the disk."""
        return self.status.owner is not None or self.disk.volume.has_taken_over

    @property
    def can_commit_claim(self) -> bool:
        """True if a claim at this site gets both votes, or needs only one."""
        return self.disk.has(StatusFlag.LINK_UP) or self.disk.volume.can_arbitrate_alone


def assess_clusters(views: Sequence[VolumeView]) -> Iterator[tuple[ClusterHealth, list[Finding]]]:
    """Yield the nodes and the findings of each cluster."""
    groups: dict[str, list[tuple[VolumeView, PairStatus]]] = {}
    for view in views:
        if view.status is not None and view.volume.unfinished_command is None:
            groups.setdefault(view.status.group_name, []).append((view, view.status))

    for volumes in groups.values():
        if disks := [(view, status) for view, status in volumes if status.is_won_by_claim]:
            disk, status = disks[0]
            nodes = list(_list_nodes(disk, status))
            if status.owner is None:
                data = [view for view, _ in volumes if view is not disk]
                nodes = [_detect_remote_owner(node, data) if node.has_session else node for node in nodes]
            yield _assess(_Cluster(disk, status, volumes, nodes))


def _detect_remote_owner(node: _Node, data: Sequence[VolumeView]) -> _Node:
    """Return ``node`` as the owner if it writes to one of the volumes ``data`` at the other site's primary.

    The last win alone would prove nothing, because a node stays the winner when its service stops.
    """
    for view in data:
        replica = view.remote if node.site == view.site else view.volume
        if replica is None or replica.service is not Service.READ_WRITE:
            continue
        if node.host.name in replica.list_writers(WriteState.ADMITTED, WriteState.STALLED):
            return replace(node, is_owner=True, is_served_remotely=True)
    return node


def _list_nodes(disk: VolumeView, status: PairStatus) -> Iterator[_Node]:
    """Yield the nodes of the cluster that uses the quorum disk ``disk``, each with the site that it belongs to.

    A node is a host that must reserve the disk through a shim, or that has a session through one. Other initiators,
    which hand-written access rules may admit, are left out.
    """
    here = {host.name: host for host in disk.volume.quorum_hosts}
    at_peer = {} if disk.remote is None else {host.name: host for host in disk.remote.quorum_hosts}
    owner = "" if status.owner is None else status.owner.initiator_name
    if status.local_owner and disk.volume.has_lost_tiebreak:
        owner = ""  # the peer has won the tiebreak, and does not keep an owner that is at this site

    for name in sorted(here.keys() | at_peer.keys()):
        # A host belongs to its `near` site or, under hand-written rules, to the site whose shim relays it.
        seen = [(site, hosts[name]) for site, hosts in ((disk.site, here), (disk.peer, at_peer)) if name in hosts]
        homes = [(site, host) for site, host in seen if (host.is_near if host.needs_shim else host.is_relayed)]
        has_session = any(host.is_logged_in for _, host in seen)
        has_old_secret = any(host.has_old_secret for _, host in seen)

        if homes:
            site, host = homes[0]
            yield _Node(host, site, name == owner, has_session, has_old_secret)
        elif (host := seen[0][1]).needs_shim:
            # No report has the host as near. It is therefore at the opposite site, unless it has no `near` setting.
            other_site = disk.peer if name in here else disk.site
            site = "" if host.is_near is None else other_site
            yield _Node(host, site, name == owner, has_session, has_old_secret)


# The answer


def _find_obstacle(cluster: _Cluster, node: _Node, defects: Sequence[_Obstacle]) -> _Obstacle | None:
    """Return the reason why ``node`` could not win the quorum disk now and write to its group, or None if it could.

    For the owner, return the reason why it cannot continue. The obstacles that need an operator come first.

    An obstacle with ``is_finding`` False raises no alert, for example because the cluster was stopped.
    """
    disk = cluster.disk
    if not node.site:
        return _describe_missing_site(disk, node.host.name)
    if node.is_served_remotely:
        return _check_remote_owner(cluster, node)
    if node.site == disk.peer and not disk.link.is_up:
        is_finding = cluster.is_running and not _is_unknown(cluster, node)
        return _Obstacle(f"{disk.peer} is not connected", is_finding=is_finding)
    if (replica := disk.get_replica(node.site)) is not None and replica.service is Service.OFFLINE:
        return _Obstacle(f"{replica.name} is offline at {node.site}", is_finding=cluster.is_running)

    # A defect applies to all nodes of its site or, if it has no site, to every node but the owner.
    obstacles = chain(
        (each for each in defects if each.site == node.site or not (each.site or node.is_owner)),
        _check_access(cluster, node),
        _check_secret(node),
        _check_shim(cluster, node),
        (replace(each, is_finding=cluster.is_running) for each in _check_group(cluster, node)),
        _check_login(cluster, node),
        _check_use(cluster, node),
    )
    return next(obstacles, None)


def _check_remote_owner(cluster: _Cluster, node: _Node) -> _Obstacle | None:
    """Return the reason why an owner whose array has returned cannot win the quorum disk back, or None."""
    if cluster.status.replication_state is not PairState.PAIR:
        return None
    return next(chain(_check_secret(node), _check_shim(cluster, node), _check_login(cluster, node)), None)


def _is_unknown(cluster: _Cluster, node: _Node) -> bool:
    """Return True for a node of the disconnected peer, if that array may be serving the group alone."""
    disk = cluster.disk
    return node.site == disk.peer and not disk.link.is_up and disk.volume.service is not Service.READ_WRITE


def _describe_missing_site(disk: VolumeView, name: str) -> _Obstacle:
    fixes = tuple(
        Fix(f"If {shorten_name(name)} is at {site}", format_command("pairvol host set {} --near {}", name, site))
        for site in (disk.local.argument, disk.link.peer_argument)
    )
    return _Obstacle("it has no site, and therefore no shim", fixes=fixes, kind=Kind.SHIM_MISSING)


def _check_access(cluster: _Cluster, node: _Node) -> Iterator[_Obstacle]:
    host = node.host
    if host.luns is None:
        return

    replicas = (view.get_replica(node.site) for view, _ in cluster.volumes)
    if missing := [each.name for each in replicas if each is not None and each.lun not in host.luns]:
        fix = _suggest_setup(node, missing)
        yield _Obstacle(f"it has no access to {list_names(missing)}", fixes=(fix,), kind=Kind.HOST_LACKS_VOLUME)


def _check_use(cluster: _Cluster, node: _Node) -> Iterator[_Obstacle]:
    """Yield an obstacle if the node has not attached each data volume at its own site, to which a win moves them."""
    replicas = (view.get_replica(node.site) for view, _ in cluster.volumes)
    if unused := [each.name for each in replicas if each is not None and each.lun in node.host.unused_luns]:
        reason = f"it has sent no command to {list_names(unused)} at {node.site}"
        fixes = (_suggest_setup(node),)
        yield _Obstacle(reason, fixes=fixes, kind=Kind.HOST_LACKS_VOLUME, is_finding=cluster.is_running)


def _check_secret(node: _Node) -> Iterator[_Obstacle]:
    if not node.has_old_secret:
        return

    fix = _suggest_setup(node)
    if node.is_owner:  # the script does not log out under a running service
        fix = replace(fix, condition=f"First move the service to another node. {fix.condition}")
    reason = "it is logged in with an old CHAP secret"
    yield _Obstacle(reason, "its next reconnection will fail", (fix,), Kind.OLD_SECRET)


def _check_shim(cluster: _Cluster, node: _Node) -> Iterator[_Obstacle]:
    if node.host.needs_shim and not node.host.is_shim_connected:
        is_finding = cluster.is_running or node.has_session
        obstacle = _describe_setup(node, f"its shim is not connected to {node.site}", is_finding=is_finding)
        start = Fix(f"If the shim has stopped, run on {shorten_name(node.host.name)}", "systemctl start pairvol-shim")
        yield replace(obstacle, fixes=(start, *obstacle.fixes))


def _check_login(cluster: _Cluster, node: _Node) -> Iterator[_Obstacle]:
    if node.host.is_relayed:
        return
    if node.has_session:
        yield _describe_setup(node, "it is logged in, but not through its shim", is_finding=True)
    else:
        # Some clusters stop by logging out everywhere, without a RELEASE.
        is_finding = cluster.is_running and any(each.has_session for each in cluster.nodes)
        yield _describe_setup(node, "it is not logged in", is_finding=is_finding)


def _describe_setup(node: _Node, reason: str, *, is_finding: bool) -> _Obstacle:
    fix = _suggest_setup(node)
    return _Obstacle(reason, fixes=(fix,), kind=Kind.SHIM_MISSING, site=node.site, is_finding=is_finding)


def _suggest_setup(node: _Node, volumes: Sequence[str] = ()) -> Fix:
    """Return the line that gives the node ``volumes``, and runs its setup script."""
    name = node.host.name
    if not node.host.needs_shim:  # only a hand-written access rule lacks that, and its host has no script
        return Fix(f"Correct the access rule or the login of {shorten_name(name)}, and run there", _RESCAN)
    return Fix(f"To set up {shorten_name(name)}, with its address as HOST", format_setup_line(name, volumes))


def _check_group(cluster: _Cluster, node: _Node) -> Iterator[_Obstacle]:
    """Yield the states of the group's pairs that would fail the node's claim or its writes."""
    disk = cluster.disk
    for view, status in cluster.volumes:
        if reason := _describe_outage(view, status, node.site):
            yield _Obstacle(reason)
    if node.is_owner:
        return

    if not cluster.can_commit_claim:
        premise = f"{shorten_name(cluster.status.local_owner)} has stopped"
        fixes = suggest_takeover(disk, node.host.name, premise) if cluster.status.local_owner else ()
        yield _Obstacle(f"a new owner needs the vote of {disk.peer}", fixes=fixes)

    # To win the quorum disk, the node must resync it, and make each secondary at the node's site the primary. Neither
    # is allowed in COPY or PSUE (Figure 4 of the patent).
    for view, status in cluster.volumes:
        replica = view.get_replica(node.site)
        needs_resync = view is disk and (replica is None or not replica.can_arbitrate_alone)
        needs_swap = status.site_of("s") == node.site
        if (needs_resync or needs_swap) and status.state in (PairState.COPY, PairState.PSUE):
            yield _Obstacle(f"{status.volume_name} is {status.state.label}", "it must be in sync first")


def _describe_outage(view: VolumeView, status: PairStatus, site: str) -> str:
    """Return the reason why not even an owner at ``site`` could use the volume, or ""."""
    name = view.volume.name
    replica = view.get_replica(site)
    service = view.volume.service if site == view.site else view.peer_service

    if status.role is PairRole.SMPL and status.is_won_by_claim:
        return f"{name} is not replicated"
    if view.is_failing_over:
        return "the tiebreak is not decided yet"
    if view.volume.has_lost_tiebreak and site == view.site:
        return f"{view.peer} has won the tiebreak"
    if replica is not None and replica.disk is DiskState.STALLED:
        return f"the disk of {name} is stalled at {site}"
    if service in (Service.READ_WRITE, Service.UNKNOWN) or view.is_only_renewed:
        return ""
    if service is Service.STANDBY and view.has(StatusFlag.LINK_UP):
        return ""  # a win makes it the primary
    return f"{name} is not served at {site}"


def _list_defects(cluster: _Cluster) -> Iterator[_Obstacle]:
    """Yield the obstacles of the group that only an operator can remove. They are findings even without nodes."""
    disk = cluster.status
    if disk.role is PairRole.SMPL or cluster.disk.volume.service is Service.OFFLINE:
        return

    if cluster.disk.volume.has_registrations:
        reason = f"{disk.volume_name} has persistent registrations"
        yield _Obstacle(reason, "they exclude RESERVE", (_CLEAR_REGISTRATIONS,))
    elif disk.owner is None:
        yield from _check_ownerless(cluster)

    for view, status in cluster.volumes:
        if view is not cluster.disk:
            yield from _check_member(view, status, disk)


def _check_ownerless(cluster: _Cluster) -> Iterator[_Obstacle]:
    """Yield the reasons why no node can win a quorum disk without an owner: it is not armed, or a vote is missing."""
    disk = cluster.disk
    if cluster.status.state is PairState.PAIR and disk.is_replicating and not disk.volume.should_arm:
        fix = Fix.of("To arm it", advise_for_pair("pair split", cluster.status))
        yield _Obstacle(f"{disk.volume.name} has no owner, and is not armed", fixes=(fix,))

    # The primary accepts writes, so no other finding advises the takeover, which changes only the owner.
    can_race = cluster.can_commit_claim and disk.volume.should_arm
    if disk.is_peer_missing and disk.volume.service is Service.READ_WRITE and not can_race:
        candidate = disk.find_candidate()
        yield _Obstacle(
            f"a new owner needs the vote of {disk.peer}",
            fixes=suggest_takeover(disk, candidate) if candidate else (),
            level=Level.NO_SERVICE if candidate else Level.AT_RISK,
            site=disk.site,
        )


def _check_member(view: VolumeView, status: PairStatus, disk: PairStatus) -> Iterator[_Obstacle]:
    """Yield the reason, if any, why the group member ``view`` would not follow the winner of the quorum ``disk``."""
    name = view.volume.name
    if status.is_won_by_claim:
        # Commands refuse this, but a group from 0.2.0 can have it.
        fix = Fix.of("To give it its own group", advise("volume set", name, group="NEW_GROUP"))
        detail = "the group's volumes follow the winner of neither"
        yield _Obstacle(f"{name} is a second quorum disk", detail, (fix,), Kind.GROUP_DIVIDED)
    elif view.has(StatusFlag.S_VOL_WRITABLE) and status.role is disk.role:
        site = disk.site_of("s")
        detail = "a win would replace its data with the writes of that secondary"
        yield _Obstacle(f"{name} is split and writable at {site}", detail, site=site)
    elif view.is_replicating and status.role is not disk.role:
        site = disk.site_of("p")
        fix = Fix.of("To move it", advise("pair swap", status.pair_name, single=True, to=disk.argument_of("p")))
        yield _Obstacle(f"the primary of {name} is not at {site}", fixes=(fix,), kind=Kind.GROUP_DIVIDED, site=site)


# Its presentation


def _assess(cluster: _Cluster) -> tuple[ClusterHealth, list[Finding]]:
    """Return the table of the cluster's nodes, and one finding for each obstacle."""
    defects = list(_list_defects(cluster))
    blocked: dict[_Obstacle, list[_Node]] = {each: [] for each in defects}

    rows = []
    for node in cluster.nodes:
        obstacle = _find_obstacle(cluster, node, defects)
        can_take_over = None if _is_unknown(cluster, node) else obstacle is None
        reason = "" if obstacle is None else obstacle.reason
        rows.append(NodeHealth(node.host.name, node.site, node.is_owner, can_take_over, reason))
        if obstacle is not None and obstacle.is_finding:
            blocked.setdefault(obstacle, []).append(node)

    status = cluster.status
    summary = ClusterHealth(status.group_name, status.volume_name, _describe_failover(cluster, rows), tuple(rows))
    findings = [_report(cluster, obstacle, nodes) for obstacle, nodes in blocked.items()]
    return summary, findings


def _report(cluster: _Cluster, obstacle: _Obstacle, nodes: Sequence[_Node]) -> Finding:
    names = list_names([shorten_name(node.host.name) for node in nodes])
    if not nodes:
        effect = f"no node at {obstacle.site} can take over" if obstacle.site else "no node can take over"
    elif any(node.is_served_remotely for node in nodes):
        effect = f"{names} cannot win the quorum disk back"
    elif any(node.is_owner for node in nodes) and obstacle.kind is Kind.SHIM_MISSING:
        effect = f"{names} cannot defend the quorum disk"
    elif any(node.is_owner for node in nodes):
        effect = f"{names} cannot run the service"
    else:
        effect = f"{names} cannot take over"

    text = f"{effect}: {obstacle.reason}"
    return cluster.disk.report(
        obstacle.kind, text, obstacle.detail, *obstacle.fixes, site=obstacle.site, level=obstacle.level
    )


def _describe_failover(cluster: _Cluster, nodes: Sequence[NodeHealth]) -> str:
    """Return what the loss of a site would mean for the cluster."""
    if cluster.disk.volume.service is Service.OFFLINE:
        return "the quorum disk is offline"
    if not cluster.status.has_auto_failover:
        return "manual failover; the loss of a site needs a takeover"
    if not cluster.disk.local.witness.is_configured:
        return f"no witness; the loss of {cluster.status.site_of('p')} needs a takeover"
    if cluster.status.protection is not Protection.PROTECTED:
        return "not protected against the loss of a site"

    # The volumes would fail over, but the service also needs a node at the surviving site.
    able_sites = {node.site for node in nodes if node.can_take_over}
    if lacking := [site for site in (cluster.disk.site, cluster.disk.peer) if site not in able_sites]:
        return f"no node at {' or '.join(lacking)} has its storage ready"
    return "storage protected against the loss of either site"
