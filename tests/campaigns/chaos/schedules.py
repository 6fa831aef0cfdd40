"""``scripts/verify chaos schedules``: many volumes with short schedules under a writing host, without any fault."""

import argparse
import asyncio
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from random import Random

from target.testing.harness.processes import running
from tests.campaigns.chaos import runner
from tests.campaigns.chaos.journal import Journal
from tests.support.hosts import GOOD, REGIONS, VOLUME_BYTES, Host
from tests.support.managed_sites import ManagedSite, ManagedSites

SUMMARY = "many volumes with snapshots and backups each minute, and no fault"
DESCRIPTION = (
    "Load test of the schedules, on two sites with a witness and a vault. Half of the volumes are active/active, and "
    "half active/passive. A host writes to all. No link or write may fail, no run may be missed, and health may "
    "report nothing."
)
EPILOG = runner.EPILOG

_EVERY_SECONDS = 60
_LATE_SECONDS = 15
"""The time that the last runs get to finish."""
_POLL_SECONDS = 2.0
_WRITE_PAUSE_SECONDS = 0.01
_MODES = ("active/active", "active/passive")


class Campaign:
    """One run of ``minutes`` after the setup."""

    def __init__(self, directory: Path, seed: int, volume_count: int, minutes: int) -> None:
        self.journal = Journal(directory / "journal.log")
        self._random = Random(seed)
        self._minutes = minutes
        self._names = [f"v{number}" for number in range(volume_count)]
        self._sites = ManagedSites(directory)
        self._berlin = self._sites.berlin
        self._vault = ManagedSite(directory, "oslo")
        self._host = Host("writer")
        self._findings: set[str] = set()
        self._snapshot_times: defaultdict[str, set[float]] = defaultdict(set)

    async def run(self) -> bool:
        async with AsyncExitStack() as stack:
            stack.callback(self.journal.close)
            token = self._vault.init_vault(None)
            await stack.enter_async_context(running(self._vault))
            await stack.enter_async_context(self._sites)
            stack.push_async_callback(self._host.log_out)
            await self._set_up(token)

            began_at = time.time()
            deadline = time.monotonic() + self._minutes * _EVERY_SECONDS + _LATE_SECONDS
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write(deadline))
                tasks.create_task(self._watch(deadline))

            await self._count_runs(began_at)
            self._count_failures()
        return not self.journal.violations

    async def _set_up(self, token: str) -> None:
        berlin = self._berlin
        for lun, name in enumerate(self._names):
            await berlin.manage("volume add", name=name, size=str(VOLUME_BYTES), mode=_MODES[lun % 2], lun=lun)
        added = await berlin.cli("host", "add", self._host.iqn, "--no-chap", "--volume", *self._names)
        assert added.status == 0, added.error
        for lun in range(len(self._names)):  # health expects a path to each site
            await self._host.find_path(berlin, lun)
            await self._host.find_path(self._sites.paris, lun)

        for name in self._names:
            await berlin.manage("snapshot schedule", name=name, every="1min", keep=3)
            await berlin.manage("backup add", name=name, token=token, every="1min")

    async def _write(self, deadline: float) -> None:
        counts = self.journal.counts
        while (started_at := time.monotonic()) < deadline:
            lun = self._random.randrange(len(self._names))
            region = self._random.randrange(REGIONS)
            outcome = await self._host.write(self._berlin, lun, range(region, region + 1), str(counts["writes"]))
            if outcome != GOOD:
                self.journal.violated(f"a write to {self._names[lun]} has failed: {outcome}")

            counts["writes"] += 1
            counts["slowest write (ms)"] = max(
                counts["slowest write (ms)"], int(1000 * (time.monotonic() - started_at))
            )
            await asyncio.sleep(_WRITE_PAUSE_SECONDS)

    async def _watch(self, deadline: float) -> None:
        polls = count()
        while time.monotonic() < deadline:
            for site in (self._berlin, self._sites.paris, self._vault):
                findings = (await site.manage("health"))["findings"]
                self._findings.update(f"{site.site}: {each['subject']}: {each['text']}" for each in findings)
                self.journal.counts["health polls"] += 1
            if next(polls) % 10 == 0:  # before they expire
                await self._note_snapshots()
                print(f"{max(0, deadline - time.monotonic()):.0f} s left, {len(self._findings)} findings", flush=True)
            await asyncio.sleep(_POLL_SECONDS)

    async def _note_snapshots(self) -> None:
        for each in (await self._berlin.manage("snapshot list"))["snapshots"]:
            if (each["kind"], each["state"]) == ("scheduled", "valid"):
                self._snapshot_times[each["name"]].add(each["created_at"])

    async def _count_runs(self, began_at: float) -> None:
        """Count the periods that have begun during the run, with and without a result."""
        await self._note_snapshots()
        counts = self.journal.counts
        per_second: Counter[int] = Counter()
        for command, kind in (("snapshot schedule list", "snapshots"), ("backup list", "backups")):
            for schedule in (await self._berlin.manage(command))["schedules"]:
                name = schedule["name"]
                times = self._snapshot_times[name] if kind == "snapshots" else await self._list_point_times(name)
                first_at = began_at + (schedule["at_seconds"] - began_at) % _EVERY_SECONDS
                periods = {int((each - first_at) // _EVERY_SECONDS) for each in times}
                completed = len(periods.intersection(range(self._minutes)))

                counts[f"{kind} completed"] += completed
                counts[f"{kind} missed"] += self._minutes - completed
                per_second.update(int(each) for each in times if each >= first_at)
        counts["most runs in a second"] = max(per_second.values(), default=0)

    async def _list_point_times(self, name: str) -> set[float]:
        points = (await self._vault.manage("backup list", name=name))["points"]
        return {each["created_at"] for each in points if not each["problem"]}

    def _count_failures(self) -> None:
        counts = self.journal.counts
        counts["link failures"] = max(site.log.count(" is down: ") for site in (self._berlin, self._sites.paris))
        counts["health findings"] = len(self._findings)
        for name in ("link failures", "snapshots missed", "backups missed"):
            if counts[name]:
                self.journal.violated(f"{name}: {counts[name]}")
        for finding in sorted(self._findings):
            self.journal.violated(f"health at {finding}")

    def summary(self) -> str:
        return "\n".join(f"{name:22} {number}" for name, number in self.journal.counts.items())


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=int, default=10, metavar="N", help="duration (default: %(default)s)")
    parser.add_argument("--volumes", type=int, default=50, metavar="N", help="number of volumes (default: %(default)s)")
    runner.add_arguments(parser)


def run(options: argparse.Namespace) -> int:
    """Run the load test and return the exit status (listed in --help)."""
    if min(options.minutes, options.volumes) < 1:
        return runner.refuse("--minutes and --volumes must be at least 1")
    return runner.conduct(
        options,
        lambda directory, seed: Campaign(directory, seed, options.volumes, options.minutes),
        lambda seed: f"schedules --minutes {options.minutes} --volumes {options.volumes} --seed {seed}",
    )
