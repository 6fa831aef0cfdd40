"""The costs of what the guides set up, such as scheduled snapshots and a cluster, each on a new installation."""

import re
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from initiator_shim.initiator.task import ScsiOutcome
from scripts.benchmark.command_traces import BLOCK_BYTES, Command, Operation
from scripts.benchmark.commits import CommitTime
from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.installation import installation
from scripts.benchmark.measured_sites import DATA_LUN, DISTANT, HOST, QUORUM_LUN, MeasuredSites, Setup, wait_for_state
from scripts.benchmark.rows import CACHED_BYTES, GIB, KIB, MIB, TIB, Load, format_size
from scripts.harness.managed_sites import ManagedSite
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.disk import DemoDisk, format_outcome
from target.testing.harness.arrays import Shim
from target.testing.harness.processes import ProcessFailed

_LARGE_VOLUME_BYTES = 4 * TIB
_DISCARDED_BYTES = 256 * GIB
_UNMAP_BYTES = 512 * MIB
_SNAPSHOTS = 31
"""As many as ``--keep 24,7d`` keeps of hourly snapshots."""
_WRITES_PER_SNAPSHOT = 100
_WINS_PER_SITE = 50


@dataclass
class Workloads:
    """The results of ``--workloads``: ``commits`` by the name of their row, and ``figures`` by experiment."""

    commits: dict[str, CommitTime] = field(default_factory=dict)
    figures: dict[str, Figures] = field(default_factory=dict)


async def discard(setup: Setup) -> Figures:
    """Measure UNMAP of free space at queue depth 4, as from mkfs and fstrim, without and with a snapshot."""
    count = setup.count(_DISCARDED_BYTES // _UNMAP_BYTES)
    blocks = _UNMAP_BYTES // BLOCK_BYTES
    unmaps = [Command(Operation.UNMAP, number * blocks, blocks, overlap=3) for number in range(1, count + 1)]

    async def time_unmaps(url: str) -> Figure:
        seconds = await setup.programs.replay(url, unmaps)
        return Figure(round(seconds * TIB / (count * _UNMAP_BYTES), 2), "s per TiB")

    async with MeasuredSites.run(setup) as sites:
        volume = await sites.add_volume("large", _LARGE_VOLUME_BYTES)
        await sites.overwrite(volume, MIB)
        figures = {"discard of free space, without a snapshot": await time_unmaps(volume.berlin_url)}
        await sites.berlin.manage("snapshot create", name=volume.name, snapshot="hourly")
        return figures | {"discard of free space, with a snapshot": await time_unmaps(volume.berlin_url)}


async def memory(setup: Setup) -> Figures:
    """Measure an array's memory with many snapshots of a large volume, each followed by scattered writes."""
    count = setup.count(_SNAPSHOTS)
    size = format_size(_LARGE_VOLUME_BYTES)
    writes = Load(write_percent=100, span=_LARGE_VOLUME_BYTES)
    async with MeasuredSites.run(setup) as sites:
        volume = await sites.add_volume("large", _LARGE_VOLUME_BYTES)
        figures = {f"memory of an array with a volume of {size}": _measure_memory(sites.berlin)}
        for number in range(count):
            await sites.berlin.manage("snapshot create", name=volume.name, snapshot=f"s{number}")
            await setup.programs.run(volume.berlin_url, writes, count=_WRITES_PER_SNAPSHOT)
        return figures | {f"memory of an array with {count} snapshots of {size}": _measure_memory(sites.berlin)}


def _measure_memory(site: ManagedSite) -> Figure:
    (resident_kib,) = re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{site.process.pid}/status").read_text())
    return Figure(round(int(resident_kib) * KIB / MIB), "MiB")


async def quorum(setup: Setup) -> Figures:
    """Measure a group of a quorum disk and a data volume, through the shims of a host at each site."""
    span = setup.length(CACHED_BYTES)
    async with MeasuredSites.run(setup) as sites, AsyncExitStack() as stack:
        await sites.add_cluster(span)

        shims = {}
        disks = {}
        for site, host in ("paris", f"{HOST}-standby"), ("berlin", HOST):
            shim = shims[site] = await sites.add_node(host, site)
            disks[site] = DemoDisk(stack.enter_context(closing(await shim.connect(host))), QUORUM_LUN)

        figures = await _time_ownership(sites, [disks["paris"], disks["berlin"]] * setup.count(_WINS_PER_SITE))
        await _win(sites, disks["berlin"])
        return figures | await _compare_paths(setup, shims["berlin"], sites.berlin, span)


async def _time_ownership(sites: MeasuredSites, disks: Sequence[DemoDisk]) -> Figures:
    """Let each host in turn win the disk twice. Its site is the secondary at first, and then the primary."""
    moving_wins, local_wins, renewals, writes = [], [], [], []
    for disk in disks:
        moving_wins.append(await _win(sites, disk))
        await disk.release()
        local_wins.append(await _win(sites, disk))
        renewals.append(await _time_command(disk.reserve()))
        writes.append(await _time_command(disk.write(0, "owner")))
        await disk.release()
    return {
        "RESERVE that wins the disk at the primary site": _summarize(local_wins),
        "RESERVE that wins the disk at the secondary site, which becomes the primary": _summarize(moving_wins),
        "renewal: the owner's repeated RESERVE": _summarize(renewals),
        "the owner's write of one block to the quorum disk": _summarize(writes),
    }


async def _win(sites: MeasuredSites, disk: DemoDisk) -> float:
    """Wait until the disk is armed, and return the milliseconds of the RESERVE that wins it."""
    await wait_for_state(sites.berlin, "quorum", "armed")
    await disk.read(0)  # clears the unit attentions
    return await _time_command(disk.reserve())


async def _time_command(command: Awaitable[ScsiOutcome]) -> float:
    """Return the milliseconds of a command. Raises ProcessFailed unless its status is GOOD."""
    started = time.perf_counter()
    outcome = await command
    if outcome.status != ScsiStatus.GOOD:
        raise ProcessFailed(f"a command to the quorum disk failed with {format_outcome(outcome)}")
    return 1000 * (time.perf_counter() - started)


def _summarize(milliseconds: Sequence[float]) -> Figure:
    p99 = quantiles(milliseconds, n=100, method="inclusive")[-1]
    return Figure(round(median(milliseconds), 2), "ms", f"99th percentile: {p99:.1f} ms")


async def _compare_paths(setup: Setup, shim: Shim, site: ManagedSite, span: int) -> Figures:
    """Measure I/O to the data volume through the shim, and directly at the array."""
    shim_url, direct_url = (f"iscsi://127.0.0.1:{each.port}/{each.iqn}/{DATA_LUN}" for each in (shim, site))
    await setup.programs.sweep(direct_url, span, is_write=True)

    figures = {}
    for write_percent, depth in (0, 32), (0, 1), (100, 32), (100, 1):
        load = Load(write_percent, depth=depth, span=span)
        proxied = await setup.programs.run(shim_url, load, seconds=setup.seconds)
        direct = await setup.programs.run(direct_url, load, seconds=setup.seconds)
        figure = Figure(round(proxied.iops), "IOPS", f"{direct.iops:,.0f} without the shim")
        figures[f"data volume through the shim: {load}"] = figure
    return figures


async def reads(setup: Setup) -> Figures:
    """Measure a cluster's data volume in both read modes, through the shim and over the delayed link."""
    span = setup.length(CACHED_BYTES)
    single = Load(depth=1, span=span)
    loads = [
        single,
        Load(span=span),
        Load(length=128 * KIB, depth=2, span=span, is_sequential=True),
        Load(write_percent=30, length=8 * KIB, span=span),
    ]
    copy = Load(write_percent=100, length=MIB, depth=8, span=span, is_sequential=True)
    run = partial(setup.programs.run, seconds=setup.seconds)

    async def measure(url: str) -> dict[str, float]:
        await setup.programs.sweep(url, span, is_write=True)
        iops = {str(load): (await run(url, load)).iops for load in loads}
        _, sample = await setup.programs.run_during(url, copy, partial(run, url, single))
        return iops | {f"{single}, beside a file copy": sample.iops}

    async with MeasuredSites.run(setup, DISTANT) as sites:
        await sites.add_cluster(span)
        shim = await sites.add_node(HOST, "berlin")
        url = f"iscsi://127.0.0.1:{shim.port}/{shim.iqn}/{DATA_LUN}"
        confirmed = await measure(url)

        await sites.berlin.manage("volume set", name="cluster", reads="lease", force=True)
        await wait_for_state(sites.berlin, "data", "protected")
        leased = await measure(url)

    return {
        name: Figure(round(iops), "IOPS", f"{leased[name]:,.0f} with `--reads lease`")
        for name, iops in confirmed.items()
    }


EXPERIMENTS: dict[str, Callable[[Setup], Awaitable[Figures]]] = {
    experiment.__name__: experiment for experiment in (discard, memory, quorum, reads, installation)
}
