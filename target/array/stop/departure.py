"""The first part of a planned stop, in which the array moves its hosts and groups to the peer while it serves. [IO]

The rules of a stop:

1. The array keeps serving while a resync that the peer needs for a takeover can finish in time (``ResyncWait``).
2. A group that is in sync is handed over at once if that costs no host its service. It is handed over in any case after
   ``STOP_GRACE_SECONDS``, because a kill or a link failure could otherwise strand it.
3. A handover is as invisible as a swap: both arrays hold their hosts' commands (``PairGroup.hand_over_gracefully``).
4. After a link loss, the array leaves the tiebreak at the witness to its peer (``Tiebreak``).
5. Only a host with multipath software gets NOT READY. Linux then leaves the path at once, whereas it waits 5 s for one
   that has closed. For any other host that answer is an I/O error, so it is served, or gets BUSY, which it retries.
   The evidence for multipath is path checks at both sites (``path_checks``), for which the array waits.

An active/active volume is usable at both sites, so each host moves by itself. An active/passive volume is usable only
at its primary site, so its hosts move by the handover of its group.

Each round decides again from the peer's report. Without a report, only rules 1, 4 and 5 apply.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from math import inf

from storage_model.errors import UserError, list_names
from storage_model.formats import from_json_value
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import (
    STOP_FLUSH_TIMEOUT_SECONDS,
    STOP_GRACE_SECONDS,
    STOP_PATH_CHANGE_SECONDS,
    STOP_PATH_CHECKS_SECONDS,
)
from target.api.site_facts import SiteFacts
from target.array.peering.peer import Peer
from target.array.stop.host_paths import REPORT_HOST_PATHS, HostPaths, HostPathsReport, summarise_paths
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
_VOLUMES_PER_ROUND = 100
"""With more volumes, the rounds are further apart, because each visits all volumes at both arrays."""
_HANDOVER_RETRY_SECONDS = 5.0


class _Wait(Enum):
    """The longest wait that still lies ahead of a stop."""

    NONE = auto()
    PATH_CHANGE = auto()
    """Hosts must send a command to get NOT READY, which takes a few seconds at most."""
    PATH_CHECKS = auto()
    RESYNC = auto()


@dataclass(slots=True)
class _GroupHosts:
    """The hosts that use a group at this array. The sets have initiator names."""

    movable_paths: list[tuple[LogicalUnit, ITNexus]] = field(default_factory=list)
    """The paths on which NOT READY makes the host continue at the peer."""
    unmovable: set[str] = field(default_factory=set)
    """The hosts that might get an I/O error from NOT READY on one of their volumes."""
    reconnecting: set[str] = field(default_factory=set)
    """Those ``unmovable`` hosts that check their paths at one site, and will probably do so at both within seconds."""
    single_site: set[str] = field(default_factory=set)
    """Those ``unmovable`` hosts that are not logged in at the peer."""


class Departure:
    """One planned stop. ``list_users`` returns the nexuses that use an LU, and ``facts`` are this array's."""

    def __init__(
        self,
        peer: Peer,
        volumes: ServedVolumes,
        list_users: Callable[[LogicalUnit], Collection[ITNexus]],
        facts: SiteFacts,
    ) -> None:
        self._peer = peer
        self._volumes = volumes
        self._list_users = list_users
        self._overdue_hosts = {each.pair: each.single_site_hosts for each in facts.volumes}

        self._started_at = time.monotonic()
        self._attempted_at: dict[PairGroup, float] = {}
        self._rejected_since: dict[tuple[LogicalUnit, ITNexus], float] = {}
        self._logged: set[str] = set()

    async def run(self, report: Callable[[str], None]) -> None:
        """Return when the sessions can be closed. ``report`` gets the progress. May be cancelled at any time."""
        round_seconds = _ROUND_SECONDS * max(1, len(self._volumes.units) / _VOLUMES_PER_ROUND)
        resyncs = self._peer.start_resync_wait()
        self._spare_unchecked_hosts()

        while True:
            at_peer = await self._fetch_peer_paths()
            is_resyncing = resyncs.poll(report)
            if progress := await self._run_round(at_peer, is_resyncing=is_resyncing):
                self._log_once(progress)
                report(progress)

            # Poll again before the end, because the link may have failed during the round.
            if not (is_resyncing or progress or resyncs.poll(report)):
                break
            await asyncio.sleep(round_seconds)

        resyncs.log_obstacles()

    @property
    def _elapsed_seconds(self) -> float:
        return time.monotonic() - self._started_at

    def _spare_unchecked_hosts(self) -> None:
        """Let the hosts without path checks get BUSY from an active/active volume, if the peer wins its tiebreak."""
        for volume in self._volumes.values():
            if volume.control is not None and volume.control.group.is_active_active:
                here = summarise_paths(self._list_users(volume.unit), volume.unit.path_checks, time.monotonic())
                volume.unit.retrying_hosts = here.logged_in - here.checked

    async def _fetch_peer_paths(self) -> Mapping[str, HostPaths] | None:
        """Return the peer's hosts by pair name, or None if it is absent, is stopping too, or refuses the call."""
        if self._peer.rpc is None or not any(each.has_auto_failover for each in self._peer.replicas):
            return None
        try:
            reply = await self._peer.rpc.call(REPORT_HOST_PATHS, {})
            return from_json_value(HostPathsReport, reply).pairs
        except LinkDown, UserError, ValueError:
            return None

    async def _run_round(self, at_peer: Mapping[str, HostPaths] | None, *, is_resyncing: bool) -> str:
        """Move the hosts and groups that can move now. Return the reason to wait for hosts, or ""."""
        if at_peer is None:
            self._set_rejected_paths(())
            return ""

        groups = await self._classify_groups(at_peer)
        reconnecting = {name for hosts in groups.values() for name in hosts.reconnecting}
        wait = _Wait.NONE
        if is_resyncing:
            wait = _Wait.RESYNC
        elif reconnecting:
            wait = _Wait.PATH_CHECKS
        elif any(hosts.movable_paths for hosts in groups.values()):
            wait = _Wait.PATH_CHANGE

        await self._hand_over({group: hosts for group, hosts in groups.items() if self._is_due(group, hosts, wait)})
        self._end_retries()

        # The hosts leave after the handover, so that it finds none of their commands in flight between the arrays.
        paths = []
        for group, hosts in groups.items():
            if group.is_active_active or _is_handed_over(group):
                paths += hosts.movable_paths
        self._set_rejected_paths(paths)

        peer = self._peer.sites.peer
        if reconnecting:
            return f"waiting for {list_names(sorted(reconnecting))} to check the paths to both sites"
        if remaining := self._list_remaining_hosts():
            return f"waiting for the next command of {list_names(sorted(remaining))}, which moves it to {peer}"
        return ""

    async def _classify_groups(self, at_peer: Mapping[str, HostPaths]) -> dict[PairGroup, _GroupHosts]:
        """Return the hosts of each group with automatic failover that the peer could serve alone."""
        members: dict[PairGroup, list[tuple[LogicalUnit, Replica]]] = {}
        for volume in self._volumes.values():
            if volume.control is not None and volume.control.replica.has_auto_failover:
                members.setdefault(volume.control.group, []).append((volume.unit, volume.control.replica))

        groups = {}
        for group, volumes in members.items():
            if all(replica.is_connected and not depends_on_this_array(replica) for _, replica in volumes):
                groups[group] = self._classify_hosts(group, volumes, at_peer)
                await asyncio.sleep(0)
        return groups

    def _classify_hosts(
        self, group: PairGroup, volumes: Collection[tuple[LogicalUnit, Replica]], at_peer: Mapping[str, HostPaths]
    ) -> _GroupHosts:
        hosts = _GroupHosts()
        quorum_hosts = set()
        for unit, replica in volumes:
            if replica.identity.is_won_by_claim:
                quorum_hosts |= {each.initiator_name for each in self._list_users(unit)}
            else:
                self._add_hosts(hosts, unit, replica, at_peer.get(replica.identity.name, HostPaths()))

        # A node uses its quorum disk at one site only, and continues without it if it can write its data volumes.
        data_hosts = hosts.unmovable.union(nexus.initiator_name for _, nexus in hosts.movable_paths)
        hosts.single_site |= quorum_hosts - data_hosts
        hosts.unmovable |= hosts.single_site

        # The wait can outlast the grace time only if the group has left, and its hosts are served through the peer.
        can_wait_longer = group.is_active_active and _is_handed_over(group) and not hosts.single_site
        if self._elapsed_seconds >= (STOP_PATH_CHECKS_SECONDS if can_wait_longer else STOP_GRACE_SECONDS):
            hosts.reconnecting.clear()
        return hosts

    def _add_hosts(self, hosts: _GroupHosts, unit: LogicalUnit, replica: Replica, there: HostPaths) -> None:
        """Add the hosts of one data volume to ``hosts``. ``there`` has its hosts at the peer."""
        nexuses = self._list_users(unit)
        here = summarise_paths(nexuses, unit.path_checks, time.monotonic())
        hosts.single_site |= here.logged_in - there.logged_in

        if unit.reservation.scsi2_holder is not None:  # the holder's other paths get RESERVATION CONFLICT
            hosts.unmovable |= here.logged_in
            return

        # For an active/passive volume, one check at the peer suffices. A host without multipath gets NOT READY from
        # that volume in any case, because this array returns as the secondary.
        movable = here.checked & there.usable
        if replica.identity.is_active_active:
            movable &= there.checked
        hosts.movable_paths += [(unit, each) for each in nexuses if each.initiator_name in movable]

        unmovable = here.logged_in - movable
        checked = unmovable & (here.checked | there.checked)
        hosts.unmovable |= unmovable
        hosts.reconnecting |= checked.difference(self._overdue_hosts.get(replica.identity.name, ()))

    def _is_due(self, group: PairGroup, hosts: _GroupHosts, wait: _Wait) -> bool:
        """Return True if ``group`` is to be handed over now, while the sessions are open."""
        if not is_in_sync(group):
            return False
        if self._elapsed_seconds >= STOP_GRACE_SECONDS:  # even in the last round, because the sessions close slowly
            return True
        if wait is _Wait.NONE:
            return False

        # No host notices the handover of an active/active group, unless the link fails afterwards.
        if group.is_active_active or not hosts.unmovable:
            return not hosts.single_site

        # The handover of an active/passive group ends the service of its unmovable hosts, so it comes late.
        if hosts.reconnecting:
            return False
        if wait is _Wait.RESYNC:
            return not hosts.single_site
        return wait is _Wait.PATH_CHANGE and bool(hosts.movable_paths)

    async def _hand_over(self, due: Mapping[PairGroup, _GroupHosts]) -> None:
        """Hand over the groups ``due``, except those for which that has just failed."""
        now = time.monotonic()
        groups = [each for each in due if now - self._attempted_at.get(each, -inf) >= _HANDOVER_RETRY_SECONDS]
        if not groups or not self._peer.can_hand_over_early:
            return

        for volume in self._volumes.values():
            if volume.control is not None and volume.control.group in due:
                volume.unit.retrying_hosts = frozenset(due[volume.control.group].unmovable)

        # Flush first, so that the peer learns of any disk failure.
        flushes = [partial(local_disk.flush, replica) for group in groups for replica in group.replicas.values()]
        await flush_all(flushes, STOP_FLUSH_TIMEOUT_SECONDS)
        await self._peer.hand_over_early(groups)
        self._attempted_at |= dict.fromkeys(groups, time.monotonic())

    def _end_retries(self) -> None:
        """Stop answering BUSY for active/passive groups, which would stall a multipath host that checks no paths."""
        for volume in self._volumes.values():
            if volume.control is not None and not volume.control.group.is_active_active:
                handed_over_at = self._attempted_at.get(volume.control.group, inf)
                if time.monotonic() - handed_over_at >= STOP_PATH_CHECKS_SECONDS:
                    volume.unit.retrying_hosts = frozenset()

    def _set_rejected_paths(self, paths: Collection[tuple[LogicalUnit, ITNexus]]) -> None:
        """Answer exactly these paths with NOT READY. One whose host has lost its other path is served again."""
        for volume in self._volumes.values():
            volume.unit.departing_nexuses.clear()
        for unit, nexus in paths:
            unit.departing_nexuses.add(nexus)
            self._rejected_since.setdefault((unit, nexus), time.monotonic())

    def _list_remaining_hosts(self) -> set[str]:
        """Return the hosts that have not yet received NOT READY on a path that has just been rejected."""
        now = time.monotonic()
        return {
            nexus.initiator_name
            for (unit, nexus), since in self._rejected_since.items()
            if now - since < STOP_PATH_CHANGE_SECONDS and unit.path_checks.is_usable(nexus, now)
        }

    def _log_once(self, progress: str) -> None:
        if progress not in self._logged:
            self._logged.add(progress)
            log.info("stop: %s; hosts are served meanwhile, and a second signal skips the wait", progress)


def _is_handed_over(group: PairGroup) -> bool:
    """Return True if the peer has the primaries of ``group``, and no longer mirrors them to this array."""
    return not is_in_sync(group) and all(each.role is PairRole.S_VOL for each in group.replicas.members)
