"""The cost of pair operations: the initial copy and a resync.

The pairs are active/passive. The figures are text, by description.
"""

import time
from pathlib import Path

from scripts.benchmark.measured_sites import ACTIVE_PASSIVE, LOCAL, MeasuredSites, Setup, wait_for_state
from scripts.benchmark.programs import output_of
from scripts.benchmark.rows import MIB, Load
from storage_model.pair.dirty_bitmap import REGION_BYTES


async def copies(setup: Setup, size: int) -> dict[str, str]:
    """Measure the initial copy and a resync of a full volume of ``size`` bytes."""
    writes = Load(write_percent=100, length=REGION_BYTES, span=size)
    async with MeasuredSites.run(setup) as sites:
        berlin = sites.berlin
        volume = await sites.add_full_volume("copies", size, LOCAL)
        dd_seconds = await _time_dd((await berlin.list_files())[volume.name])
        initial = await sites.replicate(volume, ACTIVE_PASSIVE)

        regions = size // REGION_BYTES // 100
        await berlin.manage("pair split", name=volume.name, force=True)
        await setup.programs.run(volume.berlin_url, writes, count=regions)
        await berlin.manage("pair resync", name=volume.name)
        await wait_for_state(berlin, volume.name, "in-sync")
        delta = sites.read_latest_copy()

    return {
        f"initial copy of {size // MIB} MiB": f"{size / initial.seconds / 1e6:,.0f} MB/s",
        "the same file copied locally with `dd conv=fsync`": f"{size / dd_seconds / 1e6:,.0f} MB/s",
        "resync after 1 % of the regions were overwritten": f"{delta.seconds:.2f} s",
        "bytes sent by that resync per byte written": f"{delta.link_bytes / (regions * REGION_BYTES):.2f}",
    }


async def _time_dd(source: Path) -> float:
    started = time.perf_counter()
    await output_of("dd", f"if={source}", f"of={source}.copy", "bs=1M", "conv=fsync")
    return time.perf_counter() - started
