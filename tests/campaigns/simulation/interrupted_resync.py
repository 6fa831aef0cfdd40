"""The loss of the source's site during the resync of active/active pairs, and a forced takeover at the target."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING

from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.cli_operator import TAKEOVER
from tests.campaigns.simulation.persistent_faults import Fault, Mode, Part

if TYPE_CHECKING:
    from tests.campaigns.simulation.active_active import ActiveActiveCluster

_POLL_SECONDS = 0.2
_TIMEOUT_SECONDS = 30.0


class InterruptedResync:
    """The steps of the scenario. A *step* of ``target`` is the start of any operation on one of its disks."""

    def __init__(self, cluster: ActiveActiveCluster, target: SimulatedArray) -> None:
        self._cluster = cluster
        self._sites = cluster.sites
        self._target = target
        self._source = self._sites.peer_of(target)

    async def diverge(self) -> None:
        """Stop the target, write to every region at the source, and start the target again."""
        cluster = self._cluster
        await cluster.write_every_region(self._source.name)
        cluster.faults.inject(fault := Fault(Part.ARRAY, Mode.DEAD, self._target))
        await cluster.write_every_region(self._source.name)
        cluster.faults.repair(fault)

    async def cut_power_in_resync(self, step: int, *, also_at_source: bool) -> bool:
        """Cut the power at a step of the resync, and restart the target. Return False if the resync ends first."""
        is_cut = await self._cut_power_at(step, lambda: self._sites.is_failover_ready and not self._has_snapshots)
        if also_at_source:
            self._kill_source()
        self._target.start()
        return is_cut

    async def lose_source(self, writes: int) -> None:
        """Cut the source's power when the resync is about to write for the given time, or has ended."""
        reached = asyncio.Event()

        def count(array: SimulatedArray) -> None:
            nonlocal writes
            if (writes := writes - 1) == 0:
                reached.set()

        self._sites.images.overwriting = count
        await self._wait(reached, lambda: self._sites.is_failover_ready)
        self._kill_source()

    def _kill_source(self) -> None:
        self._cluster.expect_operator()
        self._cluster.faults.inject(Fault(Part.ARRAY, Mode.DEAD, self._source))

    async def take_over(self, step: int | None = None) -> bool:
        """Force a takeover at the target, and repeat it after a power loss at ``step``. Return True if one occurred."""
        await asyncio.sleep(4.0)  # until the target has noticed that its peer is gone
        first = asyncio.create_task(self._insist())
        is_cut = step is not None and await self._cut_power_at(step, lambda: first.done() and not self._has_snapshots)
        self._target.start()
        await first
        if is_cut:
            await asyncio.sleep(4.0)
            await self._insist()
        await self._cluster.write_first_region(self._target.name)  # the restore must have marked the others dirty
        return is_cut

    async def _insist(self) -> None:
        for name in self._cluster.operator.names:
            await self._cluster.operator.insist(self._target, TAKEOVER, name)

    @property
    def _has_snapshots(self) -> bool:
        return bool(self._target.state.snapshots)

    async def _cut_power_at(self, step: int, has_ended: Callable[[], bool]) -> bool:
        target = self._target
        is_cut = asyncio.Event()

        def cut() -> None:
            self._sites.journal.fault("array lost power", target.name)
            self._sites.kill(target, power=True)
            is_cut.set()

        def count() -> None:
            nonlocal step
            if (step := step - 1) == -1 and target.process is not None:
                target.process.pause()  # it cannot be killed while it is running
                self._sites.loop.call_soon(cut, context=Context())

        target.disk.device.starting = target.state.device.starting = count
        await self._wait(is_cut, has_ended)
        target.disk.device.starting = target.state.device.starting = lambda: None
        return is_cut.is_set()

    async def _wait(self, event: asyncio.Event, has_ended: Callable[[], bool]) -> None:
        for _ in range(round(_TIMEOUT_SECONDS / _POLL_SECONDS)):
            if event.is_set() or has_ended():
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(event.wait(), _POLL_SECONDS)
