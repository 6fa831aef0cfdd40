"""The costs of what the guides set up, such as a cluster, each on a new installation."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from statistics import median, quantiles

from scripts.benchmark.commits import CommitTime
from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.initial_copy import initial_copy
from scripts.benchmark.installation import installation
from scripts.benchmark.measured_sites import (
    DATA_LUN,
    DISTANT,
    HOST,
    QUORUM_LUN,
    MeasuredSites,
    Setup,
    time_command,
    wait_for_state,
)
from scripts.benchmark.memory import memory
from scripts.benchmark.rows import CACHED_BYTES, KIB, MIB, Load
from target.demo.disk import DemoDisk

_WINS_PER_SITE = 50


@dataclass
class Workloads:
    """The results of ``--workloads``: ``commits`` by the name of their row, and ``figures`` by experiment."""

    commits: dict[str, CommitTime] = field(default_factory=dict)
    figures: dict[str, Figures] = field(default_factory=dict)


async def quorum(setup: Setup) -> Figures:
    """Measure the commands to a quorum disk, through the shims of a host at each site."""
    async with MeasuredSites.run(setup) as sites, AsyncExitStack() as stack:
        await sites.add_cluster(setup.length(CACHED_BYTES))

        disks = {}
        for site, host in ("paris", f"{HOST}-standby"), ("berlin", HOST):
            shim = await sites.add_node(host, site)
            disks[site] = DemoDisk(stack.enter_context(closing(await shim.connect(host))), QUORUM_LUN)

        return await _time_ownership(sites, [disks["paris"], disks["berlin"]] * setup.count(_WINS_PER_SITE))


async def _time_ownership(sites: MeasuredSites, disks: Sequence[DemoDisk]) -> Figures:
    """Let each host in turn win the disk twice. Its site is the secondary at first, and then the primary."""
    moving_wins, local_wins, renewals, writes = [], [], [], []
    for disk in disks:
        moving_wins.append(await sites.win(disk))
        await disk.release()
        local_wins.append(await sites.win(disk))
        renewals.append(await time_command(disk.reserve()))
        writes.append(await time_command(disk.write(0, "owner")))
        await disk.release()
    return {
        "RESERVE that wins the disk at the primary site": _summarize(local_wins),
        "RESERVE that wins the disk at the secondary site, which becomes the primary": _summarize(moving_wins),
        "renewal: the owner's repeated RESERVE": _summarize(renewals),
        "the owner's write of one block to the quorum disk": _summarize(writes),
    }


def _summarize(milliseconds: Sequence[float]) -> Figure:
    p99 = quantiles(milliseconds, n=100, method="inclusive")[-1]
    return Figure(round(median(milliseconds), 2), "ms", f"99th percentile: {p99:.1f} ms")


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
        await sites.write_back()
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
    experiment.__name__: experiment for experiment in (quorum, reads, initial_copy, installation, memory)
}
