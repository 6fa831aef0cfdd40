"""The races: two sites with a witness and default settings, a node with a shim at each, and one fault in each race."""

import asyncio
import itertools
import os
import signal
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from enum import StrEnum
from pathlib import Path
from random import Random
from statistics import median

from initiator_shim.config import ShimConfig
from initiator_shim.initiator.transport import DEFAULT_ISID
from storage_model.errors import PairvolError
from storage_model.options.token import ShimToken
from storage_model.pair.protection import Protection
from storage_model.pair.timeouts import HOST_PATH_TIMEOUT_SECONDS
from target.emulator.faults.proxy import CutMode, Direction
from target.testing.harness.arrays import Shim
from target.testing.harness.processes import free_port, running
from target.testing.harness.waiting import wait_until
from tests.campaigns.chaos.journal import Journal
from tests.campaigns.chaos.quorum.history import ClusterHistory
from tests.campaigns.chaos.quorum.nodes import QUORUM_LUN, ChaosCluster, Node
from tests.campaigns.simulation.clients import Client
from tests.support.managed_sites import ManagedSite, ManagedSites

_DATA_LUN = 1
_FAILOVER_SECONDS = 60.0
_RECOVERY_SECONDS = 150.0
_OBSERVATION_SECONDS = 1.5
"""The time for which a fault outlasts the failover, so that a second owner can show itself."""
_LINK_DELAY_SECONDS = 0.005
_CLAIM_SECONDS = 0.08
"""The approximate duration of a claim over that link."""
_SITUATIONS = ((False, True), (True, True), (True, False), (False, True), (True, True), (False, False), (True, False))
"""Whether the disk is free, and whether the fault hits the latest owner's site. Their number is prime, so that each
meets each fault."""


class Fault(StrEnum):
    """A fault of the link, or of one site's array."""

    CUT = "cut"
    BLACKHOLE = "blackhole"
    ONE_WAY = "one-way"
    KILL = "kill"
    STOP = "stop"
    FREEZE = "freeze"


class Races:
    """A run of ``count`` races. With ``variant``, the arrays run that mutant."""

    def __init__(self, directory: Path, seed: int, count: int, faults: Sequence[Fault], variant: str | None) -> None:
        self.journal = journal = Journal(directory / "journal.log")
        self._directory = directory
        self._count = count
        self._faults = faults
        self._random = Random(seed)
        self._outages: defaultdict[Fault, list[float]] = defaultdict(list)
        self._history = ClusterHistory(lambda invariant, text: journal.violated(text))
        self._cluster = ChaosCluster(
            self._history, Random(seed), journal.note, journal.counts, (_DATA_LUN,), block_bytes=512, pause=0.2
        )

        self._sites = ManagedSites(directory, has_cable=True)
        self._shims: list[Shim] = []
        self._arrays = self._sites.berlin, self._sites.paris
        if variant is not None:
            for array in self._arrays:
                array.module = "tests.campaigns.chaos.quorum.bad_array"
                array.arguments.insert(0, variant)

    async def run(self) -> bool:
        """Return whether all checks have passed. Raises PairvolError if the run cannot continue."""
        async with AsyncExitStack() as cleanup:
            cleanup.callback(self.journal.close)
            await self._set_up(cleanup)

            tasks = await cleanup.enter_async_context(asyncio.TaskGroup())
            for node in self._cluster.nodes.values():
                cleanup.callback(tasks.create_task(node.run()).cancel)
            self._cluster.is_enabled.set()

            owner = await self._recover()
            for number in itertools.takewhile(self._has_race, itertools.count(1)):
                await self._race(number, self._faults[(number - 1) % len(self._faults)], owner)
                if self.journal.violations:
                    return False
                owner = await self._recover()

            await owner.read_everything()
            self._history.check_blocks()
            self._check_logs()
        return not self.journal.violations

    def summary(self) -> str:
        counts = [f"{name:<22}{count:,}" for name, count in sorted(self.journal.counts.items())]
        outages = [
            f"{fault:<22}{len(seconds)} races; service after {median(seconds):.1f} s, at most {max(seconds):.1f} s"
            for fault, seconds in self._outages.items()
        ]
        return "\n".join(counts + outages)

    def _has_race(self, number: int) -> bool:
        return number <= self._count

    async def _set_up(self, cleanup: AsyncExitStack) -> None:
        berlin, paris = self._arrays
        self._sites.cable.delay = _LINK_DELAY_SECONDS
        await cleanup.enter_async_context(self._sites)

        for volume in ("quorum 16M --quorum", "data 16M --active-passive"):
            (await berlin.cli(*f"volume add {volume} --group cluster --json".split())).json()
        await self._add_node(berlin, paris, cleanup)
        await self._add_node(paris, berlin, cleanup)

    async def _add_node(self, near: ManagedSite, far: ManagedSite, cleanup: AsyncExitStack) -> None:
        name = f"node-{near.site}"
        initiator = f"iqn.2026-11.org.example:{name}"
        added = await near.cli("host", "add", initiator, "--near", near.site, "--group", "cluster", "--json")
        token = added.json()["shim"]["token"]
        shim = Shim(self._directory, "--listen", f"127.0.0.1:{free_port()}", token, name=f"shim-{near.site}")
        await cleanup.enter_async_context(running(shim))
        self._shims.append(shim)

        chap = ShimConfig.from_token(ShimToken.decode(token)).chap
        paths = [
            Client(initiator, DEFAULT_ISID, *each.address, HOST_PATH_TIMEOUT_SECONDS, target=each.iqn, chap=chap)
            for each in (shim, far)
        ]
        for path in paths:
            cleanup.callback(path.close)
        self._cluster.nodes[name] = Node(name, near.site, paths[0], paths[1], self._cluster)

    async def _race(self, number: int, fault: Fault, owner: Node) -> None:
        """Inject a fault while both nodes claim the free disk, or while one renews it and the other claims it."""
        is_free, hits_owner = _SITUATIONS[(number - 1) % len(_SITUATIONS)]
        (standby,) = (each for each in self._arrays if each.site != owner.site)
        victim = self._select_victim(fault, self._sites[owner.site] if hits_owner else standby)
        title = f"race {number} for {'a free' if is_free else 'an owned'} disk: {fault} at {victim.site}"

        if is_free:
            await _within(_FAILOVER_SECONDS, self._cluster.disable(), f"{title}: the nodes have not stopped")
            self._cluster.start_race(2 * _CLAIM_SECONDS)
            await asyncio.sleep(self._random.uniform(0, _CLAIM_SECONDS))
            is_won = any(self._history.has_tenure(name) for name in self._cluster.nodes)
            self.journal.counts["faults during a claim"] += not is_won

        self.journal.note(title)
        began = time.monotonic()
        async with self._inject(fault, victim):
            winner = await _within(_FAILOVER_SECONDS, self._cluster.wait_for_service(), f"{title}: no service")
            self._outages[fault].append(time.monotonic() - began)
            await asyncio.sleep(_OBSERVATION_SECONDS)

        self.journal.note("repaired")
        self.journal.counts["races"] += 1
        self.journal.counts["changes of site"] += winner is not owner
        print(f"{title}; {owner.name} -> {winner.name} after {self._outages[fault][-1]:.1f} s", flush=True)

    def _select_victim(self, fault: Fault, planned: ManagedSite) -> ManagedSite:
        return planned

    @asynccontextmanager
    async def _inject(self, fault: Fault, victim: ManagedSite) -> AsyncIterator[None]:
        match fault:
            case Fault.CUT | Fault.BLACKHOLE:
                self._sites.cable.cut(CutMode.RESET if fault is Fault.CUT else CutMode.SILENT)
                yield
                self._sites.cable.restore()
            case Fault.ONE_WAY:
                self._sites.cable.hold(Direction.TO_TARGET if victim is self._sites.paris else Direction.FROM_TARGET)
                yield
                self._sites.cable.release()
            case Fault.KILL | Fault.STOP:
                await (victim.kill() if fault is Fault.KILL else victim.stop())
                yield
                async with self._isolate_sites():
                    await victim.start()
            case Fault.FREEZE:
                victim.process.send_signal(signal.SIGSTOP)
                yield
                async with self._isolate_sites():
                    victim.process.send_signal(signal.SIGCONT)

    @asynccontextmanager
    async def _isolate_sites(self) -> AsyncIterator[None]:
        """Let an array return without the link and the witness, so that it cannot know of the takeover."""
        self._sites.cable.cut(CutMode.SILENT)
        os.kill(self._sites.witness.pid, signal.SIGSTOP)
        yield
        await asyncio.sleep(_OBSERVATION_SECONDS)
        os.kill(self._sites.witness.pid, signal.SIGCONT)
        self._sites.cable.restore()

    async def _recover(self) -> Node:
        """Wait until the group is protected again without an operator, and return the owner."""

        async def is_protected() -> bool:
            for array in self._arrays:
                for lun in (QUORUM_LUN, _DATA_LUN):
                    if (await array.status(lun)).protection is not Protection.PROTECTED:
                        return False
            return True

        await wait_until(is_protected, within=_RECOVERY_SECONDS, interval=0.5, what="the group is protected")
        return await _within(_FAILOVER_SECONDS, self._cluster.wait_for_service(), "no service without a fault")

    def _check_logs(self) -> None:
        for log in self._directory.glob("*.log"):
            if "Traceback" in log.read_text(errors="replace"):
                self.journal.violated(f"{log} contains a traceback")


async def _within[T](seconds: float, work: Awaitable[T], otherwise: str) -> T:
    try:
        return await asyncio.wait_for(work, seconds)
    except TimeoutError:
        raise PairvolError(f"{otherwise} within {seconds:g} s") from None
