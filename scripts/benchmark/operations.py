"""The cost of pair operations: the initial copy and a resync.

The pairs are active/passive, and their link has no TLS. The figures are text, by description.
"""

import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import NamedTuple

from initiator_shim.pair_client import send_pair_control
from scripts.benchmark.builds import Build
from scripts.benchmark.programs import Programs, output_of
from scripts.benchmark.rows import MIB, Load
from scripts.harness.configuration import PairSpec
from scripts.harness.sites import OPERATOR, STATUS_SECONDS, SiteArray, TwoSites
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until

_LUN = 0
_COPY_SECONDS = 600.0
_COPIED = re.compile(r"(\d+) bytes sent, (\d+) fetched, in ([\d.]+) s")


class _Copy(NamedTuple):
    """The statistics of a finished copy. ``link_bytes`` counts both directions."""

    link_bytes: int
    seconds: float


@asynccontextmanager
async def _two_sites(build: Build, directory: Path, pair: PairSpec) -> AsyncIterator[TwoSites[SiteArray]]:
    sites = TwoSites(SiteArray, directory / pair.name, [pair], has_cable=False)
    for array in sites.a, sites.b:
        build.select(array)
    async with running(sites):
        yield sites


async def _send(array: SiteArray, action: PairOut) -> None:
    with closing(await array.connect(OPERATOR)) as session:
        await send_pair_control(session, _LUN, PairControlOut(action), b"", STATUS_SECONDS)


async def _until(array: SiteArray, state: PairState) -> None:
    async def is_reached() -> bool:
        return (await array.status(_LUN)).state is state

    await wait_until(is_reached, within=_COPY_SECONDS, what=f"pair state {state.name}", interval=0.1)


async def _finished_copy(array: SiteArray) -> _Copy:
    """Wait for the end of the running copy, and return its statistics from the array's log."""
    await _until(array, PairState.PAIR)
    sent, fetched, seconds = _COPIED.findall(array.log)[-1]
    return _Copy(int(sent) + int(fetched), float(seconds))


async def copies(build: Build, directory: Path, programs: Programs, size: int) -> dict[str, str]:
    """Measure the initial copy and a resync of a full volume of ``size`` bytes."""
    pair = PairSpec("copies", str(size))
    writes = Load(write_percent=100, length=REGION_BYTES, span=size)
    async with _two_sites(build, directory, pair) as sites:
        array = sites.a
        url = sites.a.urls[_LUN]
        await programs.sweep(url, size, is_write=True)
        dd_seconds = await _time_dd(array.state / pair.file_name)
        await _send(array, PairOut.CREATE)
        initial = await _finished_copy(array)

        regions = size // REGION_BYTES // 100
        await _send(array, PairOut.SPLIT)
        await programs.run(url, writes, count=regions)
        await _send(array, PairOut.RESYNC)
        delta = await _finished_copy(array)
    return {
        f"initial copy of {size // MIB} MiB": f"{size / initial.seconds / 1e6:,.0f} MB/s",
        "the same file copied locally with `dd conv=fsync`": f"{size / dd_seconds / 1e6:,.0f} MB/s",
        "resync after 1 % of the regions were overwritten": f"{delta.seconds:.2f} s",
        "bytes sent by that resync per byte written": f"{delta.link_bytes / (regions * REGION_BYTES):.2f}",
    }


async def _time_dd(source: Path) -> float:
    await output_of("sync", source)
    started = time.perf_counter()
    await output_of("dd", f"if={source}", f"of={source}.copy", "bs=1M", "conv=fsync")
    return time.perf_counter() - started
