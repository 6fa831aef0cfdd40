"""The rounds of the leak check. Each is a race for the quorum disk with one fault, during an operator's procedure."""

import asyncio
import itertools
import time
from contextlib import AsyncExitStack
from pathlib import Path

from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.campaigns.chaos.leaks.procedures import PROCEDURES
from tests.campaigns.chaos.leaks.resources import ResourceHistory, measure_directory, measure_process
from tests.campaigns.chaos.quorum.campaign import Fault, Races
from tests.campaigns.chaos.quorum.nodes import Node
from tests.support.hosts import GOOD, REGIONS, VOLUME_BYTES, Host
from tests.support.managed_sites import ManagedSite
from tests.support.witness_process import SecureWitnessProcess

MIN_MINUTES_FOR_TRENDS = 30
"""In a shorter run, the schedules have not filled their retentions by half time."""
_VOLUMES = {"db": "--active-active --group shop", "logs": "--active-passive --auto-failover --group files"}
_FIRST_LUN = 2
_WRITE_PAUSE_SECONDS = 0.05
_REPETITION_SECONDS = 150.0
_SNAPSHOT_EXISTS = "already has a snapshot"
"""The documented result of a repeated ``snapshot create``, if the interrupted one has completed."""


class LeakCheck(Races):
    """A run of about ``minutes``. A restart would hide a leak, so the only process that restarts is paris's array."""

    def __init__(self, directory: Path, seed: int, minutes: float) -> None:
        super().__init__(directory, seed, 0, tuple(Fault), None)
        self._sites.witness = SecureWitnessProcess(directory)
        self._sites.uses_cli = True
        self._vault = ManagedSite(directory, "oslo")
        self._writer = Host("writer")
        self._resources = ResourceHistory(directory / "resources.csv")
        self._minutes = minutes
        self._began = time.monotonic()

    async def run(self) -> bool:
        await super().run()
        if self._minutes >= MIN_MINUTES_FOR_TRENDS:
            self.journal.violations += [
                f"growth of {each}" for each in self._resources.list_trends() if each.is_excessive
            ]
        return not self.journal.violations

    def summary(self) -> str:
        return "\n".join((super().summary(), *map(str, self._resources.list_trends())))

    @property
    def _progress(self) -> float:
        return (time.monotonic() - self._began) / (60 * self._minutes)

    def _has_race(self, number: int) -> bool:
        return self._progress < 1

    def _select_victim(self, fault: Fault, planned: ManagedSite) -> ManagedSite:
        return self._sites.paris if fault in (Fault.KILL, Fault.STOP) else planned

    async def _set_up(self, cleanup: AsyncExitStack) -> None:
        """Add volumes, and schedules so short that snapshots and recovery points expire throughout the run."""
        token = self._vault.init_vault("all:10min")
        await cleanup.enter_async_context(running(self._vault))
        await super()._set_up(cleanup)

        commands = [f"volume add {name} {VOLUME_BYTES} {options}" for name, options in _VOLUMES.items()]
        commands.append(f"host add {self._writer.iqn} --no-chap --volume {' '.join(_VOLUMES)}")
        for group in ("shop", "files"):
            commands.append(f"snapshot schedule {group} --every 1min --keep 5")
            commands.append(f"backup add {group} {token} --every 2min")
        for command in commands:
            (await self._sites.berlin.cli(*command.split(), "--json")).json()
        # Manual points are otherwise kept for 30 days.
        (await self._vault.cli("backup", "vault", "--hold", "10min", "--force", "--json")).json()

        tasks = await cleanup.enter_async_context(asyncio.TaskGroup())
        cleanup.callback(self._writer.disconnect, self._arrays)
        for site in self._arrays:
            cleanup.callback(tasks.create_task(self._write(site)).cancel)
        self._began = time.monotonic()

    async def _write(self, site: ManagedSite) -> None:
        for number in itertools.count():
            lun = _FIRST_LUN + number % len(_VOLUMES)
            region = self._random.randrange(REGIONS)
            outcome = await self._writer.write(site, lun, range(region, region + 1), str(number))
            self.journal.counts["writes to other groups"] += outcome == GOOD
            await asyncio.sleep(_WRITE_PAUSE_SECONDS)

    async def _race(self, number: int, fault: Fault, owner: Node) -> None:
        procedure = self._random.choice(PROCEDURES)
        values = {"round": number, "site": self._random.choice(self._arrays).site}
        commands = [command.format(**values, size=VOLUME_BYTES + (number << 20)) for command in procedure.commands]
        site = self._random.choice(self._arrays)
        print(f"{self._progress:4.0%} {procedure.name} at {site.site}", flush=True)

        async with asyncio.TaskGroup() as tasks:
            race = tasks.create_task(self._race_after(self._random.uniform(0, len(commands)), number, fault, owner))
            for command in commands:
                if not await self._try(site, command):
                    await race
                    await self._repeat(site, command)
        await self._recover()
        self._measure()

    async def _race_after(self, seconds: float, number: int, fault: Fault, owner: Node) -> None:
        await asyncio.sleep(seconds)
        await super()._race(number, fault, owner)

    async def _try(self, site: ManagedSite, command: str) -> bool:
        """Run a command, and return whether it has succeeded."""
        result = await site.cli(*command.split())
        self.journal.note(f"{site.site}$ pairvol {command}: exit status {result.status} {result.error.strip()}")
        self.journal.counts["commands"] += 1
        if "Traceback" in result.error:
            self.journal.violated(f"pairvol {command} printed a traceback:\n{result.error}")
        return result.status == 0 or _SNAPSHOT_EXISTS in result.error

    async def _repeat(self, site: ManagedSite, command: str) -> None:
        """Repeat a command that the fault has interrupted, until it succeeds. Raises WaitTimeout."""
        self.journal.counts["repeated commands"] += 1
        await wait_until(lambda: self._try(site, command), within=_REPETITION_SECONDS, interval=3, what=command)

    def _measure(self) -> None:
        witness = self._sites.witness
        self._resources.add(self._progress, "witness", measure_process(witness.pid) | measure_directory(witness.state))
        for site in (*self._arrays, self._vault):
            values = measure_process(site.process.pid) | measure_directory(site.state)
            self._resources.add(self._progress, site.site, values)
        for shim in self._shims:
            self._resources.add(self._progress, shim.name, measure_process(shim.process.pid))
