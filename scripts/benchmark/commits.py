"""The time of a database's commits beside tgt, from recorded traces of PostgreSQL.

pairvol serves an active/active volume. tgt serves one unreplicated file on the same kind of disk, and has neither a
replication link nor snapshots.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from scripts.benchmark.builds import Build
from scripts.benchmark.command_traces import Operation, build_fill, read_recording
from scripts.benchmark.measured_sites import DISTANT, LOOPBACK, Hardware, MeasuredSites, Setup, SharedVolume
from scripts.benchmark.programs import tgt
from scripts.benchmark.rows import VOLUME_BYTES
from scripts.benchmark.servers import create_sparse

_DISTANT_SLOW_DISKS = Hardware(is_distant=True, has_slow_disks=True)

_RECORDINGS = {"pgbench, 1 client": "pgbench-1", "pgbench, 8 clients": "pgbench-8"}


@dataclass(frozen=True, slots=True)
class Replay:
    """A row of the table: a trace, and the conditions of its replay."""

    trace: str
    hardware: Hardware
    has_snapshot: bool = False

    def describe_conditions(self) -> str:
        return f"{self.hardware}, after a snapshot" if self.has_snapshot else str(self.hardware)

    def __str__(self) -> str:
        return f"{self.trace}: {self.describe_conditions()}"


REPLAYS = (
    Replay("pgbench, 1 client", LOOPBACK),
    Replay("pgbench, 1 client", LOOPBACK, has_snapshot=True),
    Replay("pgbench, 1 client", DISTANT),
    Replay("pgbench, 1 client", _DISTANT_SLOW_DISKS),
    Replay("pgbench, 8 clients", LOOPBACK),
    Replay("pgbench, 8 clients", DISTANT),
)


@dataclass(frozen=True, slots=True)
class Reference:
    """Another server's time per commit, and the median of the rounds' ratios, which is above 1 if it is slower."""

    milliseconds: float
    ratio: float


@dataclass(frozen=True, slots=True)
class CommitTime:
    """The median duration of a replay, divided by the number of its flushes."""

    milliseconds: float
    tgt: Reference
    other_build: Reference | None = None

    def __str__(self) -> str:
        text = f"{self.milliseconds:.2f} ms"
        for name, reference in ("tgt", self.tgt), ("other build", self.other_build):
            if reference is not None:
                text += f"  [{name}: {reference.milliseconds:.2f} ms, ratio {reference.ratio:.2f}]"
        return text


@dataclass(frozen=True, slots=True)
class _Pairvol:
    sites: MeasuredSites
    volume: SharedVolume

    @property
    def url(self) -> str:
        return self.volume.berlin_url

    @asynccontextmanager
    async def prepare(self, replay: Replay) -> AsyncIterator[str]:
        """Establish the conditions of one run, and yield the URL for it."""
        if replay.has_snapshot:
            await self.sites.berlin.manage("snapshot create", name=self.volume.name, snapshot="hourly")
        yield self.url
        if replay.has_snapshot:
            await self.sites.berlin.manage("snapshot delete", name=self.volume.name, snapshot="hourly", force=True)
            await self.sites.write_back()


@dataclass(frozen=True, slots=True)
class _Tgt:
    url: str

    @asynccontextmanager
    async def prepare(self, _: Replay) -> AsyncIterator[str]:
        yield self.url


async def _start_pairvol(setup: Setup, hardware: Hardware, stack: AsyncExitStack) -> _Pairvol:
    sites = await stack.enter_async_context(MeasuredSites.run(setup, hardware))
    return _Pairvol(sites, await sites.add_volume("db", VOLUME_BYTES))


async def _start_tgt(setup: Setup, hardware: Hardware, stack: AsyncExitStack) -> _Tgt:
    directory = Path(stack.enter_context(TemporaryDirectory(dir=setup.directory)))
    wrapper = setup.programs.slow_disk_wrapper if hardware.has_slow_disks else ()
    image = create_sparse(directory / "db.vol")
    return _Tgt(await stack.enter_async_context(tgt(directory, image, wrapper=wrapper)))


async def measure(
    replays: Sequence[Replay], setup: Setup, rounds: int, other_build: Build | None, report: Callable[[str], None]
) -> dict[str, CommitTime]:
    """Return the results by the name of their row, and ``report`` each one at once. Raises PairvolError."""
    results = {}
    for hardware, group in groupby(sorted(replays, key=lambda each: each.hardware), key=lambda each: each.hardware):
        async with AsyncExitStack() as stack:
            servers: list[_Pairvol | _Tgt] = [await _start_pairvol(setup, hardware, stack)]
            servers.append(await _start_tgt(setup, hardware, stack))
            if other_build is not None:
                servers.append(await _start_pairvol(replace(setup, build=other_build), hardware, stack))

            for replay in group:
                result = results[str(replay)] = await _compare(replay, servers, setup, rounds)
                report(f"{replay}: {result}")
    return results


async def _compare(replay: Replay, servers: Sequence[_Pairvol | _Tgt], setup: Setup, rounds: int) -> CommitTime:
    """Alternate between the servers, because a machine's speed drifts. They are in the order of CommitTime's fields."""
    commands = read_recording(_RECORDINGS[replay.trace])
    flushes = [number for number, command in enumerate(commands) if command.operation is Operation.FLUSH]
    commit_count = setup.count(len(flushes))
    commands = commands[: flushes[commit_count - 1] + 1]

    # A snapshot copies no holes, and a write to a hole makes the server's file system allocate blocks.
    for server in servers:
        await setup.programs.replay(server.url, build_fill(commands))

    samples: dict[_Pairvol | _Tgt, list[float]] = {server: [] for server in servers}
    for number in range(rounds):
        for server in reversed(servers) if number % 2 else servers:
            async with server.prepare(replay) as url:
                seconds = await setup.programs.replay(url, commands)
            samples[server].append(1000 * seconds / commit_count)

    own, *others = samples.values()
    return CommitTime(round(median(own), 3), *(_summarize(other, own) for other in others))


def _summarize(other_times: Sequence[float], own_times: Sequence[float]) -> Reference:
    ratio = median(other / own for other, own in zip(other_times, own_times, strict=True))
    return Reference(round(median(other_times), 3), round(ratio, 2))
