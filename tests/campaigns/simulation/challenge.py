"""One challenge of an owner that renews every second, with one fault at a chosen moment, in virtual time.

The nodes act like the resource agent, or like another client, whose plain RESERVE never leads to an early arming.
"""

import asyncio
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from initiator_shim.resource_agent.defender import TICK_SECONDS
from tests.campaigns.chaos.quorum.nodes import Node
from tests.campaigns.simulation.arrays import substituted
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import DATA, QUORUM, Features
from tests.campaigns.simulation.persistent_faults import Fault, Mode, Part
from tests.campaigns.simulation.quorum_cluster import NodeMachine, QuorumCluster, counting_early_armings
from tests.campaigns.simulation.run import run_until_violation, surroundings
from tests.campaigns.simulation.sites import SimulatedSites

_LINK_DELAY_SECONDS = 0.005
_SETTLING_SECONDS = 3.0


class Mishap(Enum):
    """A fault during the challenge. The *array* is the owner's, and the *peer* is at the other site."""

    NONE = "none"
    LINK_RESET = "link reset"
    LINK_SILENT = "link silent"
    PEER_KILLED = "peer killed"
    PEER_PAUSED = "peer paused"
    ARRAY_KILLED = "array killed"
    ARRAY_PAUSED = "array paused"
    ARRAYS_PAUSED = "both arrays paused"
    HYPERVISOR_PAUSED = "both arrays and the owner paused"
    SHIM_KILLED = "shim killed"
    SHIM_PAUSED = "shim paused"
    OWNER_PAUSED = "owner paused"


@dataclass(frozen=True)
class Case:
    """A fault that lasts for ``seconds``. Its start and the challenger's are in seconds after a renewal was sent."""

    mishap: Mishap
    seconds: float
    fault_at: float
    challenge_at: float
    is_rival_near: bool = False
    """Whether the challenger is at the owner's site."""
    has_witness: bool = True
    is_owner_dead: bool = False
    """Whether the owner's machine loses power after that renewal."""


class Outcome(NamedTuple):
    """The result of a challenge, and its duration in seconds."""

    is_owner_replaced: bool
    is_armed_early: bool
    seconds: float


def run_challenge(case: Case, *, is_paced: bool) -> Outcome:
    """Run ``case``, which must violate no invariant."""
    pairs = QUORUM, DATA
    features = Features(
        pairs, group=pairs, reports_staleness=case.has_witness, has_auto_failover=True, has_cluster=True
    )
    sites = SimulatedSites(0, features)
    challenge = _Challenge(sites, case, is_paced=is_paced)

    with substituted(sites.random), counting_early_armings(sites), surroundings(sites, 0, verbose=False):
        run_until_violation(sites, challenge.run())
    assert not sites.journal.violations, sites.journal.tail(40)
    assert challenge.outcome is not None
    return challenge.outcome


class _Challenge(QuorumCluster):
    def __init__(self, sites: SimulatedSites, case: Case, *, is_paced: bool) -> None:
        super().__init__(sites)
        self.outcome: Outcome | None = None
        self._case = case
        self._owner = self._hosts[0]
        self._rival = self._hosts[1 if case.is_rival_near else 2]
        self._renewal_begins = asyncio.Event()

        self._cluster.patience = 0.0
        self._cluster.paced_share = float(is_paced)
        self._cluster.arming_poll_seconds = 0.1
        for path in sites.link:
            path.delay = _LINK_DELAY_SECONDS
        for array in sites.arrays:
            array.disk.device.slowness = array.state.device.slowness = 1.0

    async def run(self) -> None:
        for array in self._sites.arrays:
            array.start()
        await self._create_pairs()
        owner, rival = [await self._boot(each) for each in (self._owner, self._rival)]

        assert await self._owner.call(owner.win)
        assert self._owner.cluster is not None
        _ = self._owner.cluster.start(self._defend(owner))
        await asyncio.sleep(_SETTLING_SECONDS)
        self._renewal_begins.clear()
        await self._renewal_begins.wait()

        if self._case.is_owner_dead:
            self._sites.loop.call_later(TICK_SECONDS / 2, self._owner.crash)
        fault = asyncio.create_task(self._inject())
        await asyncio.sleep(self._case.challenge_at)
        began = self._sites.loop.now()
        has_won = await self._rival.call(rival.win)
        self.outcome = Outcome(has_won, bool(self._journal.outcomes["early armings"]), self._sites.loop.now() - began)

        if fault.done():
            fault.result()
        fault.cancel()
        await asyncio.wait([fault])

    async def _boot(self, machine: NodeMachine) -> Node:
        """Start the shim, and return a node that sends nothing by itself."""
        machine.start_shim()
        machine.cluster = Process(machine.name, machine.machine, self._sites.loop)
        await asyncio.sleep(TICK_SECONDS)
        return machine.make_node()

    async def _defend(self, owner: Node) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self._renewal_begins.set()
            await owner.renew()

    async def _inject(self) -> None:
        await asyncio.sleep(self._case.fault_at)
        array, peer = self._sites.arrays
        match self._case.mishap:
            case Mishap.LINK_RESET:
                self._faults.inject(Fault(Part.LINK, Mode.DEAD, array))
                await asyncio.sleep(self._case.seconds)
                self._faults.repair_all()
            case Mishap.LINK_SILENT:
                self._sites.network.block(array.name, peer.name)
                self._sites.network.block(peer.name, array.name)
            case Mishap.PEER_KILLED:
                peer.kill(power=False)
            case Mishap.ARRAY_KILLED:
                array.kill(power=False)
                await asyncio.sleep(self._case.seconds)
                array.start()
            case Mishap.SHIM_KILLED:
                self._owner.kill_shim()
                await asyncio.sleep(self._case.seconds)
                self._owner.start_shim()
            case Mishap.PEER_PAUSED:
                await self._pause(peer.process)
            case Mishap.ARRAY_PAUSED:
                await self._pause(array.process)
            case Mishap.ARRAYS_PAUSED:
                await self._pause(array.process, peer.process)
            case Mishap.HYPERVISOR_PAUSED:
                await self._pause(array.process, peer.process, self._owner.cluster)
            case Mishap.SHIM_PAUSED:
                await self._pause(self._owner.shim)
            case Mishap.OWNER_PAUSED:
                await self._pause(self._owner.cluster)

    async def _pause(self, *processes: Process | None) -> None:
        running = [each for each in processes if each is not None]
        for process in running:
            process.pause()
        await asyncio.sleep(self._case.seconds)
        for process in running:
            process.resume()
