"""The cost of background work for hosts: a failover, resyncs, backups, and a busy neighbour.

Each experiment has a new installation. The host writes 4 KiB at random over a whole active/active volume, as fast as it
can. Its reference is the same load on the same volume, undisturbed.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Self

from scripts.benchmark.figures import Figure, Figures, select_medians
from scripts.benchmark.measured_sites import DISTANT, MeasuredSites, Setup, SharedVolume, wait_for_state
from scripts.benchmark.programs import Trace
from scripts.benchmark.rows import GIB, MIB, TIB, Load, format_size
from scripts.benchmark.timeline import Phase, Timeline
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.testing.harness.waiting import wait_until

_VOLUME_BYTES = 256 * MIB
_NEIGHBOUR_BYTES = 128 * MIB
_LARGE_VOLUME_BYTES = 4 * TIB
_SCATTERED_WRITES = 240
_SAMPLE_SECONDS = 0.2
_COMPARING = re.compile(r"comparing (\d+) dirty regions")


@dataclass(frozen=True, slots=True)
class Impact:
    """A host's IOPS with and without background work, and the work's duration and amount, or 0 if unknown."""

    iops: float
    undisturbed_iops: float
    seconds: float = 0
    copied_bytes: int = 0

    @property
    def ratio(self) -> float:
        return self.iops / self.undisturbed_iops

    def __str__(self) -> str:
        duration = f", for {self.seconds:.1f} s" if self.seconds else ""
        return f"{self.ratio:.2f} ({self.iops:,.0f} instead of {self.undisturbed_iops:,.0f} IOPS){duration}"


@dataclass(frozen=True, slots=True)
class Background:
    """The results of one or more experiments, by description. ``|`` combines them."""

    impacts: dict[str, Impact] = field(default_factory=dict)
    figures: Figures = field(default_factory=dict)
    timeline: Timeline | None = None

    def __or__(self, other: Self) -> Background:
        return Background(self.impacts | other.impacts, self.figures | other.figures, other.timeline or self.timeline)

    @staticmethod
    def select_medians(rounds: Sequence[Background]) -> Background:
        """Return the median of each result of one experiment. The timeline belongs to the median of its resync."""
        impacts = {}
        timeline = None
        for name in rounds[0].impacts:
            ordered = sorted(rounds, key=lambda each: each.impacts[name].ratio)
            middle = ordered[len(rounds) // 2]
            impacts[name] = middle.impacts[name]
            timeline = middle.timeline
        return Background(impacts, select_medians([each.figures for each in rounds]), timeline)

    def list_results(self) -> dict[str, object]:
        return {f"host writes during {name}": impact for name, impact in self.impacts.items()} | {**self.figures}


class _Host:
    """The writer of ``volume`` at berlin."""

    def __init__(self, setup: Setup, sites: MeasuredSites, volume: SharedVolume) -> None:
        self._setup = setup
        self._sites = sites
        self._url = volume.berlin_url
        self._load = Load(write_percent=100, span=volume.size_bytes)

    async def measure_iops(self) -> float:
        sample = await self._setup.programs.run(self._url, self._load, seconds=self._setup.seconds)
        await self._sites.write_back()
        return sample.iops

    async def measure_during(
        self, work: Callable[[], Awaitable[object]], copied_bytes: int, undisturbed_iops: float
    ) -> Impact:
        trace, _ = await self._setup.programs.run_during(self._url, self._load, work)
        await self._sites.write_back()
        return Impact(round(trace.iops), undisturbed_iops, round(trace.seconds, 3), copied_bytes)


async def copies(setup: Setup) -> Background:
    """Measure the host while replication is suspended, during a resync, and during a backup."""
    async with MeasuredSites.run(setup) as sites:
        volume = await sites.add_full_volume("db", setup.length(_VOLUME_BYTES))
        return await _measure_copies(setup, sites, volume, "")


async def distant(setup: Setup) -> Background:
    """Measure the same as :func:`copies`, with a delay on the link and on the path to the vault."""
    async with MeasuredSites.run(setup, DISTANT) as sites:
        volume = await sites.add_full_volume("db", setup.length(_VOLUME_BYTES))
        return await _measure_copies(setup, sites, volume, ", 2 ms link")


async def _measure_copies(setup: Setup, sites: MeasuredSites, volume: SharedVolume, suffix: str) -> Background:
    host = _Host(setup, sites, volume)
    size_bytes = volume.size_bytes
    undisturbed_iops = await host.measure_iops()

    async def resync() -> None:
        await sites.berlin.manage("pair resync", name=volume.name)
        await wait_for_state(sites.berlin, volume.name, "in-sync")

    await sites.berlin.manage("pair split", name=volume.name, force=True)
    impacts = {}
    if not suffix:  # the delayed link concerns only the copies
        impacts["suspended replication"] = Impact(await host.measure_iops(), undisturbed_iops)
    await sites.overwrite(volume, size_bytes)
    name = f"a resync of {format_size(size_bytes)}{suffix}"
    impacts[name] = await host.measure_during(resync, size_bytes, undisturbed_iops)

    await sites.add_backup(volume)
    changed_bytes = max(MIB, size_bytes // 2)
    await sites.overwrite(volume, changed_bytes)
    back_up = partial(sites.berlin.manage, "backup run", name=volume.name)
    name = f"a backup of {format_size(changed_bytes)}{suffix}"
    impacts[name] = await host.measure_during(back_up, changed_bytes, undisturbed_iops)
    return Background(impacts)


class _Period(NamedTuple):
    """A phase of the timeline. Its times are those of ``time.monotonic``."""

    name: str
    start: float
    end: float
    is_event: bool


async def failover(setup: Setup) -> Background:
    """Record a host at paris through the loss of berlin's array, the resync after its return, and a backup."""
    async with MeasuredSites.run(setup) as sites:
        volume = await sites.add_full_volume("db", setup.length(_VOLUME_BYTES))
        await sites.add_backup(volume)
        load = Load(write_percent=100, span=volume.size_bytes)
        steps = partial(_run_failover_steps, sites, volume, 2 * setup.seconds)
        trace, periods = await setup.programs.run_during(volume.paris_url, load, steps)
    timeline = _build_timeline(trace, periods)
    position = [phase.name for phase in timeline.phases].index("resync")
    resync = timeline.phases[position]
    undisturbed = timeline.phases[position + 1]  # unlike before the failover, paris is the primary site in both
    return Background({"the resync after a crash": Impact(resync.iops, undisturbed.iops, resync.seconds)}, {}, timeline)


async def _run_failover_steps(sites: MeasuredSites, volume: SharedVolume, quiet_seconds: float) -> list[_Period]:
    periods = []

    async def record(name: str, step: Awaitable[object], *, is_event: bool = False) -> None:
        start = time.monotonic()
        await step
        periods.append(_Period(name, start, time.monotonic(), is_event))

    async def serve_alone() -> None:
        await asyncio.sleep(quiet_seconds)
        await sites.start_killed_array(volume)

    await record("in sync", asyncio.sleep(quiet_seconds))
    await record("failover", sites.fail_over(volume), is_event=True)
    await record("one site", serve_alone())
    await record("resync", wait_for_state(sites.paris, volume.name, "in-sync"), is_event=True)
    await record("in sync", asyncio.sleep(quiet_seconds))
    await record("backup", sites.paris.manage("backup run", name=volume.name), is_event=True)
    await record("in sync", asyncio.sleep(quiet_seconds))
    return periods


def _build_timeline(trace: Trace, periods: list[_Period]) -> Timeline:
    phases = (
        Phase(name, round(end - start, 3), round(trace.get_iops_between(start, end)), is_event)
        for name, start, end, is_event in periods
    )
    starts = (trace.started_at + number * _SAMPLE_SECONDS for number in range(int(trace.seconds / _SAMPLE_SECONDS)))
    samples = (round(trace.get_iops_between(start, start + _SAMPLE_SECONDS)) for start in starts)
    return Timeline(tuple(phases), _SAMPLE_SECONDS, tuple(samples))


async def neighbour(setup: Setup) -> Background:
    """Measure single small writes and a stream of large writes to another volume, each alone and both together."""
    size_bytes = setup.length(_NEIGHBOUR_BYTES)
    small = Load(write_percent=100, depth=1, span=size_bytes)
    large = Load(write_percent=100, length=MIB, depth=8, span=size_bytes, is_sequential=True)
    async with MeasuredSites.run(setup) as sites:
        quiet = await sites.add_full_volume("quiet", size_bytes)
        noisy = await sites.add_full_volume("noisy", size_bytes)
        write_small = partial(setup.programs.run, quiet.berlin_url, small, seconds=setup.seconds)
        small_alone = await write_small()
        large_alone = await setup.programs.run(noisy.berlin_url, large, seconds=setup.seconds)
        await sites.write_back()
        large_beside, small_beside = await setup.programs.run_during(noisy.berlin_url, large, write_small)
    latency = Figure(round(1000 / small_beside.iops, 3), "ms", f"{1000 / small_alone.iops:.3g} ms alone")
    speed = Figure(round(large_beside.iops), "MiB/s", f"{large_alone.iops:,.0f} MiB/s alone")
    return Background(
        figures={
            "mean latency of a write at depth 1, beside 1 MiB writes to another volume": latency,
            "speed of those 1 MiB writes, at depth 8": speed,
        }
    )


async def scattered(setup: Setup) -> Background:
    """Measure the bytes that the resync has to compare after a few scattered writes and a crash.

    The log has the amount before the resync skips holes, so it is the same as for a volume that is full of data.
    """
    async with MeasuredSites.run(setup) as sites:
        volume = await sites.add_volume("large", setup.length(_LARGE_VOLUME_BYTES))
        writes = Load(write_percent=100, depth=1, span=volume.size_bytes)
        await setup.programs.run(volume.berlin_url, writes, count=_SCATTERED_WRITES)
        await sites.fail_over(volume)
        await sites.start_killed_array(volume)
        counts = await wait_until(lambda: _COMPARING.findall(sites.paris.log), what=f"log line {_COMPARING.pattern}")
    size = format_size(volume.size_bytes)
    name = f"data to compare after a crash that follows {_SCATTERED_WRITES} scattered writes to {size}"
    return Background(figures={name: Figure(round(int(counts[-1]) * REGION_BYTES / GIB, 3), "GiB")})


EXPERIMENTS: dict[str, Callable[[Setup], Awaitable[Background]]] = {
    experiment.__name__: experiment for experiment in (copies, distant, failover, neighbour, scattered)
}
