"""The cost as work grows: many volumes, many sessions, and commands on large ranges.

The experiments use only processes, pairvol, iSCSI, the logs and the kernel's counters, so they can measure any build.
The pairs are active/active, with TLS and etcd as the witness, and each is its own consistency group.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from scripts.benchmark.builds import Build
from scripts.benchmark.programs import Programs, output_of, seconds_of
from scripts.benchmark.rows import GIB, MIB, TIB, Load, format_size
from scripts.benchmark.sites import TIMEOUT_SECONDS, MeasuredArray, Sites, is_ready
from scripts.harness.configuration import PairSpec
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import HostService, PairStatus, VerifyState
from target.testing.harness.processes import ChildProcess, ProcessFailed, run_to_end
from target.testing.harness.waiting import WaitTimeout

MIN_SIZE = 0.002
"""The smallest size at which every experiment has something to measure."""
_RETURN_LIMIT_SECONDS = 120.0
_VERIFY_LIMIT_SECONDS = 15.0
_IDLE_SECONDS = 30.0
"""The length of the idle sample. It must span the periodic health checks, which have a period of up to 20 s."""
_BUSY_LOOPS = 4
_VOLCHK_P_VOL_IN_PAIR = 23


class Figure(NamedTuple):
    """A measured value. ``remark`` qualifies it, for example if the operation was cut short."""

    value: float
    unit: str = ""
    remark: str = ""

    def __str__(self) -> str:
        value, unit = (self.value / 3600, "h") if self.unit == "s" and self.value >= 3600 else (self.value, self.unit)
        number = f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
        return f"{number} {unit}".strip() + (f" ({self.remark})" if self.remark else "")


Figures = dict[str, Figure]
"""Figures by description."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The conditions of an experiment. ``size`` is the share of the full counts and lengths, at most 1.

    ``seconds`` is the duration of a steady load.
    """

    build: Build
    directory: Path
    programs: Programs
    size: float
    seconds: float

    def count(self, full: int) -> int:
        return max(1, round(full * self.size))

    def length(self, full_bytes: int) -> int:
        return self.count(full_bytes // MIB) * MIB

    @asynccontextmanager
    async def sites(self, sizes: Sequence[int], *, is_distant: bool = False) -> AsyncIterator[Sites]:
        """Run two new sites with the volumes v0, v1, ... of ``sizes`` bytes. Their pairs are in SMPL."""
        pairs = [PairSpec(f"v{lun}", str(size), active_active=True) for lun, size in enumerate(sizes)]
        with TemporaryDirectory(dir=self.directory) as directory:
            run = Sites.run(self.build, Path(directory), self.programs, pairs, is_distant=is_distant, has_etcd=True)
            async with run as sites:
                yield sites

    async def cli(self, array: MeasuredArray, *arguments: str, expected_status: int = 0) -> None:
        """Run the build's pairvol. Raises ProcessFailed."""
        completed = await run_to_end([*self.build.get_command(*arguments), "-a", str(array.state)], TIMEOUT_SECONDS)
        if completed.status != expected_status:
            raise ProcessFailed(f"pairvol {' '.join(arguments)}: exit status {completed.status}: {completed.error}")


async def volumes(setup: Setup) -> Figures:
    """Measure many volumes: while idle, for one pair command, and when a killed array returns."""
    async with setup.sites([128 * MIB]) as sites:
        await sites.create_pairs()
        alone = await _command_cpu_seconds(setup, sites.a, await _idle_share(sites.a, setup.seconds))
    count = setup.count(1000)
    async with setup.sites([128 * MIB] * count) as sites:
        await sites.create_pairs()
        idle_share = await _idle_share(sites.a, max(setup.seconds, _IDLE_SECONDS * setup.size))
        threads = sites.a.count_threads()
        command = await _command_cpu_seconds(setup, sites.a, idle_share)
        figures = {
            f"{count:,} idle volumes: CPU load of one array": Figure(100 * idle_share, "% of a core"),
            f"{count:,} idle volumes: threads of one array": Figure(threads),
            "`pairvol cci pairvolchk` with one volume: CPU time of the array": Figure(1000 * alone, "ms"),
            f"`pairvol cci pairvolchk` with {count:,} volumes: CPU time of the array": Figure(1000 * command, "ms"),
        }
        for loops, suffix in (0, ""), (_BUSY_LOOPS, f" beside {_BUSY_LOOPS} busy loops"):
            returned = await _kill_and_return(sites, loops)
            title = f"a killed array with {count:,} volumes returns{suffix}"
            figures |= {f"{title}: {name}": figure for name, figure in returned.items()}
            if any(figure.remark for figure in returned.values()):
                break  # unprotected pairs would not fail over
    return figures


async def _idle_share(array: MeasuredArray, seconds: float) -> float:
    """Return the share of a core that the array uses over ``seconds``."""
    await asyncio.sleep(seconds)  # the work that follows the creation of pairs is not idle time
    before = array.cpu_seconds()
    elapsed = await seconds_of(asyncio.sleep(seconds))
    return (array.cpu_seconds() - before) / elapsed


async def _command_cpu_seconds(setup: Setup, array: MeasuredArray, idle_share: float) -> float:
    """Return the array's CPU time for one pair command, without the share of a core that it uses while idle."""
    samples = []
    for _ in range(5):
        before = array.cpu_seconds()
        elapsed = await seconds_of(
            setup.cli(array, "cci", "pairvolchk", "v0", "-ss", expected_status=_VOLCHK_P_VOL_IN_PAIR)
        )
        samples.append(array.cpu_seconds() - before - idle_share * elapsed)
    return max(0, median(samples))


async def _kill_and_return(sites: Sites, busy_loops: int) -> Figures:
    """Kill array ``a``, wait for the failover, and measure from its restart until all pairs are protected."""
    threads = 0
    remark = ""

    def has_failed_over(status: PairStatus) -> bool:
        return status.state is not PairState.PAIR and status.host_service is HostService.READ_WRITE

    def count_link_losses() -> int:
        return len(re.findall(r"link to .* is down", sites.b.log))

    def count_lost_images() -> int:
        return (sites.a.log + sites.b.log).count("resync image dropped")

    async def until_protected() -> None:
        losses = None
        while losses != count_link_losses():  # a link loss also affects the pairs that were polled before it
            losses = count_link_losses()
            await sites.b.until(is_ready, sites.luns)

    async def watch_threads() -> None:
        nonlocal threads
        while True:
            threads = max(threads, sites.a.count_threads(), sites.b.count_threads())
            await asyncio.sleep(0.02)

    await sites.until(is_ready)
    await sites.a.kill()
    await sites.b.until(has_failed_over, sites.luns)
    link_losses = count_link_losses()
    lost_images = count_lost_images()
    async with AsyncExitStack() as stack:
        for _ in range(busy_loops):
            loop = await ChildProcess.start("busy", ["sh", "-c", "while :; do :; done"], sites.a.directory)
            stack.push_async_callback(loop.kill)
        stack.callback(asyncio.create_task(watch_threads()).cancel)
        started = time.perf_counter()
        await sites.a.start()
        try:
            await asyncio.wait_for(until_protected(), started + _RETURN_LIMIT_SECONDS - time.perf_counter())
        except TimeoutError:
            remark = "stopped before all were protected"
        seconds = time.perf_counter() - started
    return {
        "time until all are protected": Figure(seconds, "s", remark),
        "most threads of one array": Figure(threads),
        "link losses": Figure(count_link_losses() - link_losses),
        "resync images lost": Figure(count_lost_images() - lost_images),
    }


async def sessions(setup: Setup) -> Figures:
    """Measure the CPU time of a write while many sessions have one write in flight each."""
    figures = {}
    async with setup.sites([128 * MIB]) as sites:
        await sites.create_pairs()
        await setup.programs.sweep(sites.a.url(0), 128 * MIB, is_write=True)
        for count in setup.count(100), setup.count(1000):
            load = Load(write_percent=100, depth=count, sessions=count)
            cost = await setup.programs.cost_per_command(sites.a.url(0), load, 2 * setup.seconds, sites.cpu_seconds)
            figures[f"write with {count:,} active sessions: CPU time of both arrays"] = Figure(cost * 1e6, "µs")
    return figures


async def verify(setup: Setup) -> Figures:
    """Measure the initial copy and the verify of data, and the verify of an empty volume, over the delayed link."""
    data = setup.length(512 * MIB)
    empty = setup.length(10 * TIB)
    async with setup.sites([data, empty], is_distant=True) as sites:
        await setup.programs.sweep(sites.a.url(0), data, is_write=True)
        await output_of("sync", "--file-system", sites.a.state)
        copy_seconds = await seconds_of(sites.a.send(PairOut.CREATE, 0))
        copy_seconds += await seconds_of(sites.a.until(lambda status: status.state is PairState.PAIR, [0]))
        await sites.a.create_without_copy([1])
        await sites.until(is_ready)
        limit = max(setup.seconds, _VERIFY_LIMIT_SECONDS * setup.size)
        return {
            f"initial copy of {format_size(data)} of data, 2 ms link": Figure(copy_seconds, "s"),
            f"`verify` of {format_size(data)} of data, 2 ms link": await _time_verify(sites.a, 0, TIMEOUT_SECONDS),
            f"`verify` of an empty {format_size(empty)}, 2 ms link": await _time_verify(sites.a, 1, limit),
        }


async def _time_verify(array: MeasuredArray, lun: int, limit_seconds: float) -> Figure:
    """Return the duration of a verify. If it exceeds the limit, extrapolate from its progress and leave it running."""
    started = time.perf_counter()
    await array.send(PairOut.VERIFY, lun)
    with suppress(WaitTimeout):
        await array.until(lambda status: status.verify is not VerifyState.RUNNING, [lun], limit_seconds)
    status = await array.status(lun)
    seconds = time.perf_counter() - started
    if status.verify is VerifyState.ENDED and not status.verify_differing_bytes:
        return Figure(seconds, "s")
    if status.verify is VerifyState.RUNNING and status.work.done:
        return Figure(seconds * status.work.total / status.work.done, "s", f"extrapolated from {seconds:.2g} s")
    raise ProcessFailed(
        f"verify of {status.pair_name}: {status.verify.name} after {status.verified_bytes} bytes,"
        f" of which {status.verify_differing_bytes} differ"
    )


async def snapshot(setup: Setup) -> Figures:
    """Measure writes that are each the first to their region after a snapshot. The volume is not replicated."""
    figures = {}
    offset = 0
    spans = {1: setup.length(64 * MIB), 32: setup.length(448 * MIB)}
    size = sum(spans.values())
    async with setup.sites([size]) as sites:
        await setup.programs.sweep(sites.a.url(0), size, is_write=True)
        await setup.cli(sites.a, "snapshot", "create", "v0", "before")
        for depth, span in spans.items():
            count = span // REGION_BYTES
            writes = f"-w --pattern=1 -s 4k -S {REGION_BYTES} -o {offset} -c {count} -d {depth}"
            output = await output_of("qemu-img", "bench", "-f", "raw", *writes.split(), sites.a.url(0))
            (seconds,) = re.findall(r"Run completed in ([\d.]+) seconds", output)
            figures[f"first write to a region after a snapshot, depth {depth}"] = Figure(count / float(seconds), "IOPS")
            offset += span
    return figures


async def zeroing(setup: Setup) -> Figures:
    """Measure WRITE SAME and UNMAP on holes."""
    zeroed = setup.length(4 * GIB)
    unmapped = setup.length(256 * GIB)

    async def time_qemu_io(url: str, command: str, length: int) -> Figure:
        pieces = (f"--cmd={command} {offset} {min(GIB, length - offset)}" for offset in range(0, length, GIB))
        return Figure(await seconds_of(output_of("qemu-io", "--format=raw", "--discard=unmap", *pieces, url)), "s")

    async with setup.sites([unmapped]) as sites:
        await sites.create_pairs()
        return {
            f"UNMAP of {format_size(unmapped)} of holes": await time_qemu_io(sites.a.url(0), "discard", unmapped),
            f"zeroing {format_size(zeroed)} by WRITE SAME": await time_qemu_io(sites.a.url(0), "write -z", zeroed),
        }


EXPERIMENTS: dict[str, Callable[[Setup], Awaitable[Figures]]] = {
    experiment.__name__: experiment for experiment in (volumes, sessions, verify, snapshot, zeroing)
}
