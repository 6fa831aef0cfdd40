"""The rounds of the soak test. Each has one procedure and one fault, and ends with the checks."""

import asyncio
import itertools
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

from storage_model.errors import PairvolError, UserError
from target.api.health_report import Level
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.campaigns.chaos.journal import Journal
from tests.campaigns.chaos.soak.faults import FAULTS, Fault
from tests.campaigns.chaos.soak.hosts import QuorumHost, WriterLog
from tests.campaigns.chaos.soak.installation import SITES, VAULT, VOLUME_MIB, VOLUMES, CommandFailed, SoakMachines
from tests.campaigns.chaos.soak.ownership_history import Answer, OwnershipHistory, Request
from tests.campaigns.chaos.soak.ownership_recorder import OwnershipRecorder, short_name
from tests.campaigns.chaos.soak.procedures import PROCEDURES, Procedure
from tests.campaigns.chaos.soak.resources import ResourceHistory, measure
from tests.system.linux.guest_files import guest_files

RECOVERY_SECONDS = 300.0
"""Limit for the return to health without an operator."""
RESTART_PHASE = 1 / 3
"""The part of the run in which any process may be restarted. The others then have time to show a leak."""
ALWAYS_RESTARTED = ("paris", "node2")
MIN_SECONDS_FOR_TRENDS = 1800
"""In a shorter run, the schedules have not filled their retentions by half time."""
_FAULT_SECONDS = (0.5, 2.0, 5.0, 10.0, 20.0)
_QUIET_SECONDS = 8.0
_SNAPSHOT_EXISTS = "already has a snapshot"
"""The documented result of a repeated ``snapshot create``, if the interrupted one has completed."""
_ROUNDS_PER_RESTORE = 8
_RESTORES = (("db", "shop", "restored"), ("data", "files", "restored-data"))
"""Each volume with its group, and its name after ``backup restore GROUP --as restored``."""


class Soak:
    """A run of about ``seconds`` after the setup. It continues after a violation, so that one run can find several."""

    def __init__(self, directory: Path, seed: int, seconds: float) -> None:
        self.journal = Journal(directory / "journal.log")
        self._seconds = seconds
        self._random = Random(seed)
        self._cleanup = AsyncExitStack()
        self._installation = SoakMachines(directory, self.journal, self._cleanup)
        self._recorder = OwnershipRecorder(OwnershipHistory(), self.journal)
        self._resources = ResourceHistory(directory / "resources.csv")
        self._writers: list[WriterLog] = []
        self._quorum_hosts: list[QuorumHost] = []
        self._began = 0.0

    async def run(self) -> bool:
        """Return whether all checks have passed. Raises PairvolError if the run cannot continue."""
        async with self._cleanup:
            self._cleanup.callback(self.journal.close)
            await self._set_up()
            procedures = self._shuffle_forever(PROCEDURES)
            faults = filter(self._is_allowed, self._shuffle_forever(FAULTS))
            for number in itertools.takewhile(lambda _: self._progress < 1, itertools.count(1)):
                await self._run_round(number, next(procedures), next(faults))
            self._check_logs()
            self._check_trends()
        return not self.journal.violations

    def summary(self) -> str:
        counts = (f"{name:<18}{count:,}" for name, count in self.journal.counts.items())
        return "\n".join((*counts, *map(str, self._resources.list_trends())))

    @property
    def _progress(self) -> float:
        return (time.monotonic() - self._began) / self._seconds

    def _shuffle_forever[T](self, items: Sequence[T]) -> Iterator[T]:
        while True:
            yield from self._random.sample(items, len(items))

    def _is_allowed(self, fault: Fault) -> bool:
        return not fault.is_restart or fault.machine in ALWAYS_RESTARTED or self._progress < RESTART_PHASE

    async def _set_up(self) -> None:
        print("setting up two sites, a witness, a vault and two Linux hosts", flush=True)
        await self._installation.start(self._cleanup.enter_context(guest_files()))
        for name, host in self._installation.hosts.items():
            self._writers += [WriterLog(name, host, each, self.journal) for each in VOLUMES]
            self._quorum_hosts.append(
                QuorumHost(name, host, self._recorder, self.journal, Random(self._random.random()))
            )
        await self._until_healthy()
        self._began = time.monotonic()

    async def _run_round(self, number: int, procedure: Procedure, fault: Fault) -> None:
        seconds = self._random.choice(_FAULT_SECONDS)
        machine = self._random.choice(SITES)
        values = {"round": number, "site": self._random.choice(SITES), "size": f"{VOLUME_MIB + number}M"}
        commands = [command.format(**values) for command in procedure.commands]
        title = f"round {number}: {procedure.name} at {machine}; {fault} for {seconds:g} s"
        print(f"{self._progress:4.0%} {title}", flush=True)
        self.journal.note(title)
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for host in self._quorum_hosts:
                tasks.create_task(host.run(stop))
            failover = self._recorder.begin(Request.FAILOVER, fault.machine)
            injection = tasks.create_task(self._inject(fault, self._random.uniform(0, 2 * len(commands)), seconds))
            await self._operate(machine, commands, injection)
            await injection
            await self._until_healthy()
            self._recorder.end(failover, Request.FAILOVER, fault.machine, Answer.UNKNOWN)
            await self._check_replicas()
            if number % _ROUNDS_PER_RESTORE == 1:
                await self._check_recovery_point(machine)
            await asyncio.sleep(_QUIET_SECONDS)
            stop.set()
        await self._check_owner()
        for name, samples in (await measure(self._installation)).items():
            self._resources.add(self._progress, name, samples)
        self.journal.counts["rounds"] += 1

    async def _inject(self, fault: Fault, delay: float, seconds: float) -> None:
        await asyncio.sleep(delay)
        self.journal.note("inject:", fault)
        async with fault.inject(self._installation, fault.machine):
            await asyncio.sleep(seconds)
        self.journal.note("repaired:", fault)

    async def _operate(self, machine: str, commands: list[str], injection: asyncio.Task[None]) -> None:
        """Run the commands. One that fails must succeed when it is repeated after the fault."""
        for command in commands:
            try:
                await self._installation.run(machine, command)
            except CommandFailed as error:
                self.journal.note("interrupted:", error)
                self.journal.counts["repeated commands"] += 1
                await injection
                await self._repeat(machine, command)

    async def _repeat(self, machine: str, command: str) -> None:
        async def succeeds() -> bool:
            try:
                await self._installation.run(machine, command)
            except CommandFailed as error:
                if _SNAPSHOT_EXISTS not in str(error):
                    raise
            return True

        try:
            await wait_until(succeeds, within=RECOVERY_SECONDS / 2, interval=5, retry_on=(CommandFailed,), what=command)
        except WaitTimeout as error:
            self.journal.violated(str(error))

    async def _until_healthy(self) -> None:
        """Wait until all arrays are healthy, and all writers have written again."""
        before = {writer: writer.update() for writer in self._writers}
        problems: list[str] = []

        async def has_recovered() -> bool:
            reports = [await self._installation.fetch_health(machine) for machine in (*SITES, VAULT)]
            problems[:] = [each.format_headline() for each in reports if each.level is not Level.HEALTHY]
            problems.extend(f"{each.name} is stalled" for each, last in before.items() if each.update() < last + 2)
            return not problems

        try:
            await wait_until(has_recovered, within=RECOVERY_SECONDS, interval=2, retry_on=(UserError,))
        except WaitTimeout as error:
            raise PairvolError(f"no recovery in {RECOVERY_SECONDS:g} s: {'; '.join(problems) or error}") from None
        self.journal.note("healthy")

    async def _check_replicas(self) -> None:
        """Check that both backing stores have all records that were acknowledged before both were found in sync."""
        acknowledged = {writer: writer.update() for writer in self._writers}
        await self._until_healthy()
        for site, (writer, last) in itertools.product(SITES, acknowledged.items()):
            replica = await self._installation.find_file(site, writer.volume)
            if lost := await asyncio.to_thread(writer.ring.find_lost, replica, last):
                self.journal.violated(f"{writer.name}: {replica} lacks the acknowledged records {lost[:10]}")

    async def _check_recovery_point(self, site: str) -> None:
        """Restore a new recovery point, and check that it is of one instant after the start of its backup."""
        volume, group, restored = self._random.choice(_RESTORES)
        acknowledged = {writer: writer.update() for writer in self._writers if writer.volume == volume}
        await self._repeat(site, f"backup run {group} --accept snapshots:{group}")
        await self._repeat(site, f"backup restore {group} latest --as restored")
        image = await self._installation.find_file(site, restored)
        for writer, last in acknowledged.items():
            instant = await asyncio.to_thread(writer.ring.find_instant, image)
            if instant is None or instant < last:
                self.journal.violated(
                    f"{writer.name}: the recovery point is of record {instant}, not of {last} or later"
                )
        for each in (await self._installation.query(site, "volume list"))["volumes"]:
            if each["name"].startswith("restored"):
                await self._repeat(site, f"volume remove {each['name']} --erase --force")
        self.journal.counts["restores"] += 1

    async def _check_owner(self) -> None:
        (disk,) = (each for each in (await self._installation.fetch_health("berlin")).volumes if each.name == "quorum")
        self._recorder.settle(short_name(disk.owner) or None)

    def _check_logs(self) -> None:
        directory = self._installation.directory
        for log in (*directory.glob("*.log"), *directory.glob("guest*/*.log")):
            if log.name != "journal.log" and "Traceback" in log.read_text(errors="replace"):
                self.journal.violated(f"{log} contains a traceback")

    def _check_trends(self) -> None:
        for trend in self._resources.list_trends():
            if trend.is_excessive and self._seconds >= MIN_SECONDS_FOR_TRENDS:
                self.journal.violated(f"growth of {trend}")
