"""The head start at the witness for the array that the hosts reach. [C]

An array that has lost its storage network can still reach the witness. If it won the tiebreak, it would fence the only
array that could serve the hosts. Each heartbeat therefore reports whether its sender has a host. After a link loss, an
array whose peer has reported one pings its own hosts. The fewer of them answer, the longer it delays its claims.
The delays are further apart than the head start of a P-VOL.

The hosts of a group are those that are attached to one of its volumes at either array, which the arrays report to each
other (``target.scsi.unit.attachments``). One answer counts for all groups of its host, so they are claimed together.
Only a delay depends on the answers, so a wrong one cannot cause two winners.
"""

import logging
from asyncio import Task, TaskGroup, create_task
from collections.abc import Callable, Iterator, Mapping

from storage_model.errors import list_names
from storage_model.nexus import ITNexus
from storage_model.pair.states import Arbiter
from storage_model.pair.timeouts import HEARTBEAT_INTERVAL_SECONDS, NO_HOST_DELAY_SECONDS, UNREACHABLE_DELAY_SECONDS
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Sleep

log = logging.getLogger("pairvol.pair")


class HostReach:
    """The hosts of the pairs whose arbiter is the witness. ``controls`` is the live mapping of all pairs, by name."""

    def __init__(self, controls: Mapping[str, PairControl], has_lost_portals: Callable[[], bool], sleep: Sleep) -> None:
        self._controls = controls
        self._has_lost_portals = has_lost_portals
        self.has_portal = True
        """False if no host could connect, as of the latest :meth:`check_portals`."""
        self._sleep = sleep
        self._has_peer_hosts = False
        self._answered: dict[str, ITNexus] = {}
        """A nexus of each host that has answered since the link went down, by initiator name."""
        self._is_stopped = False
        self._pings: Task[None] | None = None

    @property
    def has_hosts(self) -> bool:
        """True if a host is logged in at this array."""
        return any(replica.unit.list_nexuses() for replica in self._list_replicas())

    def find_claim_delay(self, group: PairGroup) -> float:
        """Return the seconds by which to delay the claim of ``group``. The first case that applies decides:

        - The peer had no host at all: none.
        - No host at all has answered: the longer delay, even for a group without hosts, because this array seems to be
          cut off.
        - A host of the group has answered, and may write to it: none.
        - Otherwise the shorter delay if a host of the group has not answered. A read-only host therefore cannot keep
          the group from a writer that reaches only the peer, and a group without hosts is not delayed.
        """
        if not self._has_peer_hosts:
            return 0.0
        if not self._answered:
            return UNREACHABLE_DELAY_SECONDS

        delay_seconds = 0.0
        for replica in group.replicas.values():
            for host in replica.unit.list_attached_hosts():
                nexus = self._answered.get(host)
                if nexus is None:
                    delay_seconds = NO_HOST_DELAY_SECONDS
                elif replica.unit.has_write_access(nexus):
                    return 0.0
        return delay_seconds

    def check_portals(self) -> None:
        """Test whether hosts could connect. That takes system calls, so the groups share the result."""
        self.has_portal = not self._has_lost_portals()

    def on_peer_report(self, *, has_hosts: bool) -> None:
        self._has_peer_hosts = has_hosts

    def on_link_down(self) -> None:
        """Start pinging the hosts, if their answer can matter."""
        self.check_portals()
        self._cancel_pings()
        self._answered.clear()
        if self._has_peer_hosts and not self._is_stopped:
            self._pings = create_task(self._ping_hosts())

    def stop(self) -> None:
        """Cancel the pings in flight, and send no more."""
        self._is_stopped = True
        self._cancel_pings()

    def _cancel_pings(self) -> None:
        if self._pings is not None:
            self._pings.cancel()

    def _list_replicas(self) -> Iterator[Replica]:
        witness = Arbiter.WITNESS  # read once, because each heartbeat can visit all pairs
        return (each.replica for each in self._controls.values() if each.replica.current.arbiter is witness)

    async def _ping_hosts(self) -> None:
        async with TaskGroup() as pings:
            await self._ping_repeatedly(pings, NO_HOST_DELAY_SECONDS)
            self._log_delayed_groups()
            await self._ping_repeatedly(pings, UNREACHABLE_DELAY_SECONDS - NO_HOST_DELAY_SECONDS)

    async def _ping_repeatedly(self, pings: TaskGroup, seconds: float) -> None:
        """Ping all hosts, in several rounds, because a host may log in only after its other path has failed."""
        for _ in range(round(seconds / HEARTBEAT_INTERVAL_SECONDS)):
            nexuses = {nexus: replica for replica in self._list_replicas() for nexus in replica.unit.list_nexuses()}
            for nexus, replica in nexuses.items():
                if nexus.initiator_name not in self._answered:
                    pings.create_task(self._ping(replica, nexus))
            await self._sleep(HEARTBEAT_INTERVAL_SECONDS)

    async def _ping(self, replica: Replica, nexus: ITNexus) -> None:
        if await replica.unit.ping(nexus):
            self._answered[nexus.initiator_name] = nexus

    def _log_delayed_groups(self) -> None:
        disconnected = (each.identity.name for each in self._list_replicas() if not each.link.is_up)
        groups = dict.fromkeys(self._controls[name].group for name in disconnected)
        if delayed := [group.replicas for group in groups if self.find_claim_delay(group)]:
            log.warning(
                "tiebreak: no host that writes to %s answers this array; %s gets the head start",
                list_names([name for replicas in delayed for name in replicas]),
                delayed[0].sites.peer,
            )
