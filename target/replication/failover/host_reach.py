"""The head start at the witness for the array that the hosts reach. [C]

An array that has lost its storage network can still reach the witness. If it won the tiebreak, it would fence the only
array that could serve the hosts. Each heartbeat therefore reports whether its sender has a host. After a link loss, an
array whose peer has reported one pings its own hosts, and delays its claim until one of them answers, by at most
``NO_HOST_DELAY_SECONDS``.

The answer applies to the whole array, because one claim covers many groups. Only a delay depends on it, so a wrong
answer cannot cause two winners.
"""

import logging
from asyncio import Task, TaskGroup, create_task
from collections.abc import Iterator, Mapping

from storage_model.nexus import ITNexus
from storage_model.pair.states import Arbiter
from storage_model.pair.timeouts import HEARTBEAT_INTERVAL_SECONDS, NO_HOST_DELAY_SECONDS
from target.replication.control.control import PairControl
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Sleep

log = logging.getLogger("pairvol.pair")


class HostReach:
    """The hosts of the pairs whose arbiter is the witness. ``controls`` is the live mapping of all pairs, by name."""

    def __init__(self, controls: Mapping[str, PairControl], sleep: Sleep) -> None:
        self._controls = controls
        self._sleep = sleep
        self._has_peer_hosts = False
        self._has_answer = False
        self._is_stopped = False
        self._pings: Task[None] | None = None

    @property
    def has_hosts(self) -> bool:
        """True if a host is logged in at this array."""
        return any(replica.hooks.list_hosts() for replica in self._list_replicas())

    def lacks_hosts(self) -> bool:
        """Return True if the peer had a host, and no host of this array has answered since the link went down."""
        return self._has_peer_hosts and not self._has_answer

    def on_peer_report(self, *, has_hosts: bool) -> None:
        self._has_peer_hosts = has_hosts

    def on_link_down(self) -> None:
        """Start pinging the hosts, if their answer can matter."""
        self._cancel_pings()
        self._has_answer = False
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
        """Ping all hosts, in several rounds, because a host may log in only after its other path has failed."""
        async with TaskGroup() as pings:
            for _ in range(round(NO_HOST_DELAY_SECONDS / HEARTBEAT_INTERVAL_SECONDS)):
                hosts = {host: replica for replica in self._list_replicas() for host in replica.hooks.list_hosts()}
                for host, replica in hosts.items():
                    pings.create_task(self._ping(replica, host))

                await self._sleep(HEARTBEAT_INTERVAL_SECONDS)
                if self._has_answer:
                    return

            if waiting := next((each for each in self._list_replicas() if not each.link.is_up), None):
                log.warning("tiebreak: no host answers this array; %s gets the head start", waiting.sites.peer)

    async def _ping(self, replica: Replica, host: ITNexus) -> None:
        if await replica.hooks.ping_host(host):
            self._has_answer = True
