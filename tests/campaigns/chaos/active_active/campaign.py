"""Main loop of the active/active chaos test: inject faults under load, recover after each, then check the history."""

import asyncio
import itertools
import os
import signal
import sqlite3
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from storage_model.pair.states import Arbiter, PairState
from storage_model.pair.timeouts import P_VOL_HEAD_START_SECONDS, STARTUP_GRACE_SECONDS
from storage_model.protocol.pair_status import HostService, StatusFlag
from target.emulator.faults.proxy import CutMode
from target.testing.harness.waiting import wait_until
from tests.campaigns.chaos.active_active import pausable_array
from tests.campaigns.chaos.active_active.history import Operation, around, first_impossible
from tests.campaigns.chaos.active_active.hosts import BLOCKS, Host
from tests.support.config_sections import section
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.witness_process import WitnessProcess

_VOLUME = "data0"
HOSTS_PER_SITE = 5
HEALING_SECONDS = 40.0
_CALM_SECONDS = 0.5
"""Delay between faults."""


@dataclass
class Report:
    """Result of a run. ``silences`` has, per fault, the longest time in seconds in which no command completed."""

    commands: int = 0
    silences: list[tuple[str, float]] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)


class Campaign:
    """One chaos test run. ``log`` receives one line per fault; ``leased`` selects lease-based reads.

    In the names of the faults, A is berlin, which has the P-VOL at first, and B is paris.
    """

    def __init__(
        self, directory: Path, witness: WitnessProcess, random: Random, log: Callable[[str], None], *, leased: bool
    ) -> None:
        self._leased = leased
        self._random = random
        self._log = log
        self._files: dict[ManagedSite, Path] = {}
        self.sites = ManagedSites(directory, has_cable=True)
        self.witness = self.sites.witness = witness
        self.histories: list[list[Operation]] = [[] for _ in range(BLOCKS)]
        self.hosts: list[Host] = []
        self.faults: dict[str, Callable[[float], Awaitable[None]]] = {
            "link cut": lambda seconds: self._link(CutMode.RESET, seconds),
            "link silent": lambda seconds: self._link(CutMode.SILENT, seconds),
            "array A killed": lambda seconds: self._killed(self.sites.berlin, seconds),
            "array B killed": lambda seconds: self._killed(self.sites.paris, seconds),
            "array A frozen": lambda seconds: self._frozen(self.sites.berlin, seconds),
            "array B frozen": lambda seconds: self._frozen(self.sites.paris, seconds),
            "machine A paused": lambda seconds: self._paused(self.sites.berlin, seconds),
            "machine B paused": lambda seconds: self._paused(self.sites.paris, seconds),
            "array A lost power": lambda seconds: self._dark(self.sites.berlin, seconds),
            "array B lost power": lambda seconds: self._dark(self.sites.paris, seconds),
            "array A stopped": lambda seconds: self._stopped(self.sites.berlin, seconds),
            "witness killed": self._witness_killed,
            "witness lost for A": lambda seconds: self._path_cut(0, seconds),
            "witness lost, then the link": self._witness_then_link,
            "witness restored behind the loser": self._witness_restored,
        }
        self.bearable = [fault for fault in self.faults if not (leased and fault.endswith("paused"))]
        """Default faults. Excludes VM pauses with lease-based reads, because that combination returns stale data."""

    async def start(self) -> None:
        """Set up the sites, add the volume and the hosts, and wait until the volume is failover-ready."""
        sites = self.sites
        await self.witness.start()
        await self.witness.back_up()
        await self.witness.kill()  # the sites start it again

        # Commands give both sites the same address of the witness. Only a file can send one through a proxy.
        sites.berlin.use_file(section("[witness]", endpoints=[self.witness.urls[0]]))
        sites.berlin.module = sites.paris.module = pausable_array.__name__
        await sites.start()

        reads = "lease" if self._leased else None
        await sites.berlin.manage("volume add", name=_VOLUME, size="1MiB", mode="active/active", reads=reads)
        numbers = itertools.count(1)
        for site in sites.berlin, sites.paris:
            self._files[site] = (await site.list_files())[_VOLUME]
            for number in range(HOSTS_PER_SITE):
                account = await site.add_host(f"{site.site}{number}", [_VOLUME])
                self.hosts.append(Host(account, site, Random(self._random.random()), numbers, self.histories))
        await self.whole()

    async def whole(self) -> None:
        """Wait until both arrays report that the link is up and the witness is the arbiter."""
        await self._arbiter_is(Arbiter.WITNESS)

    async def _arbiter_is(self, arbiter: Arbiter) -> None:
        async def agreed() -> bool:
            statuses = [await array.status(0) for array in (self.sites.berlin, self.sites.paris)]
            # During a tiebreak, the link can be up again and the arbiter unchanged, although a suspension follows.
            return all(
                status.arbiter is arbiter
                and StatusFlag.LINK_UP in status.flags
                and status.host_service is HostService.READ_WRITE
                for status in statuses
            )

        await wait_until(agreed, within=HEALING_SECONDS, what=f"both mirror, and the arbiter is {arbiter.name}")

    async def run(self, faults: list[str], seconds: float) -> Report:
        """Inject the faults in sequence under load, each for 0.5 to 1.5 times ``seconds``, and check the results."""
        report = Report()
        tasks = [asyncio.create_task(host.run()) for host in self.hosts]
        try:
            for fault in faults:
                await asyncio.sleep(_CALM_SECONDS)
                began = time.monotonic()
                await self.faults[fault](seconds * (0.5 + self._random.random()))
                await self.whole()
                silence = self._silence(began)
                report.silences.append((fault, silence))
                self._log(f"{fault}: {silence:.2f} s without an answer, whole after {time.monotonic() - began:.1f} s")
            await asyncio.sleep(_CALM_SECONDS)
        finally:
            for task in tasks:
                task.cancel()
            ended = await asyncio.gather(*tasks, return_exceptions=True)
            for host in self.hosts:
                host.close()
        report.violations += [repr(error) for error in ended if not isinstance(error, asyncio.CancelledError)]
        await self._check(report)
        return report

    async def _check(self, report: Report) -> None:
        report.commands = sum(map(len, self.histories))
        for lba, history in enumerate(self.histories):
            if violation := first_impossible(history):
                lines = "\n  ".join(map(str, around(history, violation)))
                report.violations.append(f"block {lba}: impossible: {violation}; before it:\n  {lines}")
        await wait_until(self._are_replicas_equal, within=10, what="equal copies")

    def _are_replicas_equal(self) -> bool:
        return self._files[self.sites.berlin].read_bytes() == self._files[self.sites.paris].read_bytes()

    async def _until_suspended(self, array: ManagedSite) -> None:
        async def is_suspended() -> bool:
            return (await array.status(0)).state is PairState.PSUE

        await wait_until(is_suspended, within=HEALING_SECONDS, what=f"PSUE at {array.site}")

    def _silence(self, since: float) -> float:
        """Return the longest interval after ``since``, in seconds, in which no command completed."""
        ends = sorted(end for host in self.hosts for end in host.good if end >= since)
        return max((after - before for before, after in itertools.pairwise([since, *ends])), default=0.0)

    # ---------------------------------------------------------------------------------------------------------- faults

    async def _link(self, mode: CutMode, seconds: float) -> None:
        self.sites.cable.cut(mode)
        await asyncio.sleep(seconds)
        self.sites.cable.restore()

    async def _killed(self, array: ManagedSite, seconds: float) -> None:
        await array.kill()
        await asyncio.sleep(seconds)
        await array.start()

    async def _dark(self, array: ManagedSite, seconds: float) -> None:
        """Simulate a power failure: kill the array, discard its latest writes, and change the recorded boot ID."""
        file = self._files[array]
        earlier = file.read_bytes()
        await wait_until(lambda: file.read_bytes() != earlier, what="a write")
        await array.kill()
        file.write_bytes(earlier)
        with closing(sqlite3.connect(array.state / "metadata.sqlite")) as state, state:
            state.execute("UPDATE running SET boot = 'the one before'")
            state.execute("UPDATE pair SET record = json_remove(record, '$.is_clean')")  # as if never flushed
        await asyncio.sleep(seconds)
        await array.start()

    async def _witness_restored(self, seconds: float) -> None:
        """Let A take over, restore the witness from an older backup, and restart B with the link still down."""
        self.sites.cable.cut(CutMode.RESET)
        await self.sites.paris.kill()
        await self._until_suspended(self.sites.berlin)
        await self.witness.restore()
        await self.sites.paris.start()
        await asyncio.sleep(STARTUP_GRACE_SECONDS + P_VOL_HEAD_START_SECONDS + seconds)
        self.sites.cable.restore()

    async def _stopped(self, array: ManagedSite, seconds: float) -> None:
        await array.stop()
        await asyncio.sleep(seconds)
        await array.start()

    async def _frozen(self, array: ManagedSite, seconds: float) -> None:
        os.kill(array.process.pid, signal.SIGSTOP)
        await asyncio.sleep(seconds)
        os.kill(array.process.pid, signal.SIGCONT)

    async def _paused(self, array: ManagedSite, seconds: float) -> None:
        """Pause an array and its clock until the peer takes over, then resume it with the link silently cut."""
        other = self.sites.paris if array is self.sites.berlin else self.sites.berlin
        os.kill(array.process.pid, pausable_array.PAUSE)
        self.sites.cable.cut(CutMode.SILENT)
        try:
            await self._until_suspended(other)
            await asyncio.sleep(seconds / 2)
        finally:
            os.kill(array.process.pid, signal.SIGCONT)
        await asyncio.sleep(seconds / 2)
        self.sites.cable.restore()

    async def _witness_killed(self, seconds: float) -> None:
        await self.witness.kill()
        await asyncio.sleep(seconds)
        await self.witness.start()

    async def _path_cut(self, number: int, seconds: float) -> None:
        self.witness.paths[number].cut(CutMode.RESET)
        await asyncio.sleep(seconds)
        self.witness.paths[number].restore()

    async def _witness_then_link(self, seconds: float) -> None:
        await self.witness.kill()
        await self._arbiter_is(Arbiter.P_VOL)
        await self._link(CutMode.RESET, seconds)
        await self.witness.start()

    async def stop(self) -> None:
        """Stop the arrays and the witness."""
        await self.sites.stop()
