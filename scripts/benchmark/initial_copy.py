"""The speed of an initial copy and of a resync, on an active/passive volume without host I/O."""

import time
from pathlib import Path

from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.measured_sites import ACTIVE_PASSIVE, LOCAL, MeasuredSites, Setup, wait_for_state
from scripts.benchmark.programs import output_of
from scripts.benchmark.rows import GIB, MIB, Load
from storage_model.pair.dirty_bitmap import REGION_BYTES


async def initial_copy(setup: Setup) -> Figures:
    """Measure the initial copy and a resync of a full volume."""
    size = setup.length(GIB)
    writes = Load(write_percent=100, length=REGION_BYTES, span=size)
    async with MeasuredSites.run(setup) as sites:
        berlin = sites.berlin
        volume = await sites.add_full_volume("copies", size, LOCAL)
        dd_seconds = await _time_dd((await berlin.list_files())[volume.name])
        initial = await sites.replicate(volume, ACTIVE_PASSIVE)

        regions = max(1, size // REGION_BYTES // 100)
        await berlin.manage("pair split", name=volume.name, force=True)
        await setup.programs.run(volume.berlin_url, writes, count=regions)
        await berlin.manage("pair resync", name=volume.name)
        await wait_for_state(berlin, volume.name, "in-sync")
        delta = sites.read_latest_copy()

    written_bytes = regions * REGION_BYTES
    return {
        f"initial copy of {size // MIB} MiB": Figure(round(size / initial.seconds / MIB), "MiB/s"),
        "the same file copied locally with `dd conv=fsync`": Figure(round(size / dd_seconds / MIB), "MiB/s"),
        "resync after 1 % of the regions were overwritten": Figure(round(delta.seconds, 2), "s"),
        "bytes sent by that resync per byte written": Figure(round(delta.link_bytes / written_bytes, 2)),
    }


async def _time_dd(source: Path) -> float:
    started = time.perf_counter()
    await output_of("dd", f"if={source}", f"of={source}.copy", "bs=1M", "conv=fsync")
    return time.perf_counter() - started
