"""The first part of a planned stop, in which the array moves its hosts and groups to the peer while it serves. [IO]

Linux waits 5 s for a path whose connection has closed, but leaves a path at once if that answers NOT READY. Without
multipath software, the same answer is an I/O error. So only those hosts get it whose path checks at both sites show
such software (``path_checks``). The others are served until ``Array.stop`` closes their sessions.

- An active/active volume is usable at both sites, so each host moves by itself, and needs no handover.
- An active/passive volume is usable only at its primary site, so its hosts move together, by the group's handover.

Meanwhile, the stop may wait for a resync (``PlannedStop``), for hosts to find the path to a peer that has just
returned, or for them to notice the NOT READY. A kill or a link failure during such a wait would stop the groups that
are still here. A group is therefore handed over at once if all its hosts are logged in at the peer.

Each round decides anew from the peer's report. If there is none, the stop proceeds as it does after a second signal.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from storage_model.errors import UserError, list_names
from storage_model.formats import from_json_value
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import (
    STOP_FLUSH_TIMEOUT_SECONDS,
    STOP_PATH_CHANGE_SECONDS,
    STOP_PATH_CHECKS_SECONDS,
    STOP_PATH_RETURN_SECONDS,
)
from target.api.site_facts import SiteFacts
from target.array.host_paths import REPORT_HOST_PATHS, HostPaths, HostPathsReport, summarise_paths
from target.array.peer import Peer
from target.array.served_volume import ServedVolume
from target.array.volumes import ServedVolumes
from target.replication.control.group import PairGroup
from target.replication.failover.handover_queue import is_in_sync
from target.replication.failover.planned_stop import depends_on_this_array
from target.replication.link.interface import LinkDown
from target.replication.replica import local_disk
from target.replication.replica.replica import Replica
from target.scsi.unit.logical_unit import LogicalUnit
from target.volumes.shutdown import flush_all

log = logging.getLogger("pairvol.array")

_ROUND_SECONDS = 0.25


@dataclass(slots=True)
class _GroupHosts:
    """The hosts that use a group at this array. The sets have initiator names."""

    names: set[str] = field(default_factory=set)
    moving_paths: list[tuple[LogicalUnit, ITNexus]] = field(default_factory=list)
    staying: set[str] = field(default_factory=set)
    """The hosts that might get an I/O error from NOT READY on one of their volumes."""
    returning: set[str] = field(default_factory=set)
    """Those of ``staying`` that will probably be able to move within seconds."""
    single_site: set[str] = field(default_factory=set)
    """Those of ``staying`` that are not logged in at the peer."""


class Departure:
    """One planned stop. ``list_users`` returns the nexuses that use a LUN, and ``facts`` are this array's."""

    def __init__(
        self, peer: Peer, volumes: ServedVolumes, list_users: Callable[[int], Collection[ITNexus]], facts: SiteFacts
    ) -> None:
        self._peer = peer
        self._volumes = volumes
        self._list_users = list_users
        self._overdue_hosts = {each.pair: each.single_site_hosts for each in facts.volumes}

        self._ready_since: dict[PairGroup, float] = {}
        self._moved_at: dict[tuple[LogicalUnit, ITNexus], float] = {}
        self._failed_groups: set[PairGroup] = set()
        self._logged: set[str] = set()

    async def run(self, report: Callable[[str], None]) -> None:
        """Return when the sessions can be closed. ``report`` gets the progress. May be cancelled at any time."""
        resyncs = asyncio.create_task(self._peer.wait_for_resyncs(report))
        try:
            while True:
                at_peer = await self._fetch_peer_paths()
                is_resyncing = not resyncs.done()

                awaited = await self._run_round(at_peer, is_resyncing=is_resyncing)
                if awaited:
                    progress = f"waiting for {list_names(sorted(awaited))} to use {self._peer.sites.peer}"
                    self._log_once(progress)
                    report(progress)
                elif not is_resyncing:
                    return resyncs.result()
                await asyncio.sleep(_ROUND_SECONDS)
        finally:
            resyncs.cancel()

    async def _fetch_peer_paths(self) -> Mapping[str, HostPaths] | None:
        """Return the peer's hosts by pair name, or None if it is absent, is stopping too, or has release 0.4.0."""
        if self._peer.rpc is None or not any(each.has_auto_failover for each in self._peer.replicas):
            return None
        try:
            reply = await self._peer.rpc.call(REPORT_HOST_PATHS, {})
            return from_json_value(HostPathsReport, reply).pairs
        except (LinkDown, UserError, ValueError):
            return None

    async def _run_round(self, at_peer: Mapping[str, HostPaths] | None, *, is_resyncing: bool) -> set[str]:
        """Move the hosts and groups that can move now. Return the names of the hosts that the stop must wait for."""
        groups = {} if at_peer is None else self._classify_groups(at_peer)
        returning = {name for hosts in groups.values() for name in hosts.returning}

        is_delayed = is_resyncing or any(hosts.returning or hosts.moving_paths for hosts in groups.values())
        due = [
            group
            for group, hosts in groups.items()
            if _should_hand_over(group, hosts, is_resyncing=is_resyncing, is_delayed=is_delayed)
        ]
        handed_over = await self._hand_over(due)

        # The hosts leave after the handover, so that no command is on its way between the arrays during that.
        moved = []
        for group, hosts in groups.items():
            if group.is_active_active or group in handed_over:
                moved += hosts.moving_paths
        self._reject(moved)
        return set() if at_peer is None else returning | self._list_unaware_hosts()

    def _classify_groups(self, at_peer: Mapping[str, HostPaths]) -> dict[PairGroup, _GroupHosts]:
        """Return the hosts of each group with automatic failover that the peer could serve alone."""
        members: dict[PairGroup, list[tuple[ServedVolume, Replica]]] = {}
        for volume in self._volumes.values():
            if volume.control is not None and volume.control.replica.has_auto_failover:
                members.setdefault(volume.control.group, []).append((volume, volume.control.replica))

        groups = {}
        for group, volumes in members.items():
            if all(replica.is_connected and not depends_on_this_array(replica) for _, replica in volumes):
                groups[group] = self._classify_hosts(group, volumes, at_peer)
        return groups

    def _classify_hosts(
        self, group: PairGroup, volumes: Collection[tuple[ServedVolume, Replica]], at_peer: Mapping[str, HostPaths]
    ) -> _GroupHosts:
        now = time.monotonic()
        hosts = _GroupHosts()
        quorum_hosts = set()
        for volume, replica in volumes:
            if replica.identity.is_won_by_claim:
                quorum_hosts |= {each.initiator_name for each in self._list_users(volume.unit.lun)}
            else:
                self._add_hosts(hosts, volume.unit, replica, at_peer.get(replica.identity.name, HostPaths()))

        # A node uses its quorum disk at one site only, and continues without it if it can write its data volumes.
        hosts.single_site |= quorum_hosts - hosts.names
        hosts.staying |= hosts.single_site
        hosts.names |= quorum_hosts

        limit_seconds = STOP_PATH_CHECKS_SECONDS if group.is_active_active else STOP_PATH_RETURN_SECONDS
        if now - self._ready_since.setdefault(group, now) >= limit_seconds:
            hosts.returning.clear()
        return hosts

    def _add_hosts(self, hosts: _GroupHosts, unit: LogicalUnit, replica: Replica, there: HostPaths) -> None:
        """Add the hosts of one data volume to ``hosts``. ``there`` has its hosts at the peer."""
        nexuses = self._list_users(unit.lun)
        here = summarise_paths(nexuses, unit.path_checks, time.monotonic())
        hosts.names |= here.logged_in
        hosts.single_site |= here.logged_in - there.logged_in

        # Nobody writes to an active/passive secondary. A SCSI-2 reservation binds its holder to one session.
        is_active_active = replica.identity.is_active_active
        if not (is_active_active or replica.role is PairRole.P_VOL) or unit.reservation.scsi2_holder is not None:
            hosts.staying |= here.logged_in
            return

        # Without multipath, a host loses an active/passive volume to the handover in any case. One check at the peer
        # therefore suffices, which keeps the wait for a returning peer below the stop timeout of a container.
        moving = here.checked & there.usable
        if is_active_active:
            moving &= there.checked
        hosts.moving_paths += [(unit, each) for each in nexuses if each.initiator_name in moving]

        staying = here.logged_in - moving
        checked = staying & (here.checked | there.checked)
        hosts.staying |= staying
        hosts.returning |= checked.difference(self._overdue_hosts.get(replica.identity.name, ()))

    async def _hand_over(self, groups: Collection[PairGroup]) -> set[PairGroup]:
        """Hand over ``groups``, and return those for which that has succeeded. ``Array.stop`` retries the others."""
        groups = [each for each in groups if each not in self._failed_groups]
        if not groups or not self._peer.can_hand_over_early:
            return set()

        # Flush first, so that the peer learns of any disk failure.
        flushes = [partial(local_disk.flush, replica) for group in groups for replica in group.replicas.values()]
        await flush_all(flushes, STOP_FLUSH_TIMEOUT_SECONDS)
        await self._peer.hand_over_early(groups)

        self._failed_groups.update(filter(is_in_sync, groups))
        return set(groups) - self._failed_groups

    def _reject(self, paths: Collection[tuple[LogicalUnit, ITNexus]]) -> None:
        """Answer exactly these paths with NOT READY. One whose host has lost its other path is served again."""
        for volume in self._volumes.values():
            volume.unit.departing_nexuses.clear()
        for unit, nexus in paths:
            unit.departing_nexuses.add(nexus)
            self._moved_at.setdefault((unit, nexus), time.monotonic())

    def _list_unaware_hosts(self) -> set[str]:
        """Return the hosts that have not yet sent a command on a path that they must leave, but still may."""
        now = time.monotonic()
        return {
            nexus.initiator_name
            for (unit, nexus), moved_at in self._moved_at.items()
            if now - moved_at < STOP_PATH_CHANGE_SECONDS and unit.path_checks.is_usable(nexus, now)
        }

    def _log_once(self, progress: str) -> None:
        if progress not in self._logged:
            self._logged.add(progress)
            log.info("stop: %s; a second signal skips the wait", progress)


def _should_hand_over(group: PairGroup, hosts: _GroupHosts, *, is_resyncing: bool, is_delayed: bool) -> bool:
    """Return True if ``group`` is to be handed over before the sessions close.

    ``is_delayed`` is True if the stop waits for anything, and ``is_resyncing`` if that may take minutes.
    """
    if hosts.single_site or not is_in_sync(group):
        return False

    # No host notices the handover of such a group.
    if group.is_active_active or not hosts.names:
        return is_delayed

    # The others answer NOT READY afterwards, so a host whose other path is still failed would have none.
    if hosts.returning:
        return False
    return is_resyncing or not hosts.staying
