"""The cost as work grows: many volumes, many sessions, and commands on large ranges.

The experiments use only processes, pairvol, iSCSI, the logs and the kernel's counters, so they can measure any build.
The pairs are active/active, with TLS and etcd as the witness, and each is its own consistency group.

The sites come from ``init`` and ``join``, but a configuration file adds the thousand volumes, and admits the thousand
initiators, because that is much faster. ``installation.py`` builds its volumes with commands.
"""

import asyncio
import ctypes
import os
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from statistics import median

from initiator_shim.pair_client import PairCommandFailed, report_pair_status, send_pair_control
from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.measured_sites import (
    ACTIVE_ACTIVE,
    DISTANT,
    HOST,
    LOCAL,
    TIMEOUT_SECONDS,
    MeasuredSites,
    Setup,
    SharedVolume,
    has_failed_over,
    wait_for_pairs,
)
from scripts.benchmark.programs import output_of, seconds_of
from scripts.benchmark.rows import GIB, MIB, TIB, Load, format_size
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, VerifyState
from target.testing.harness.processes import ChildProcess, ProcessFailed, run_to_end
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.support.config_sections import PairSpec, section
from tests.support.managed_sites import ManagedSite

MIN_SIZE = 0.002
"""The smallest size at which every experiment has something to measure."""
_RETURN_LIMIT_SECONDS = 120.0
_VERIFY_LIMIT_SECONDS = 15.0
_IDLE_SECONDS = 30.0
"""The length of the idle sample. It must span the periodic health checks, which have a period of up to 20 s."""
_BUSY_LOOPS = 4
_VOLCHK_P_VOL_IN_PAIR = 23


def _read_cpu_seconds(*arrays: ManagedSite) -> float:
    """Return the total CPU time of the processes. The figure in /proc has a resolution of only 10 ms."""
    seconds = 0.0
    for array in arrays:
        clock = ctypes.c_int()
        ctypes.CDLL(None).clock_getcpuclockid(array.process.pid, ctypes.byref(clock))
        seconds += time.clock_gettime(clock.value)
    return seconds


def _count_threads(array: ManagedSite) -> int:
    """Return the number of threads of the process, or 0 if it is not running."""
    try:
        return os.stat(f"/proc/{array.process.pid}/task").st_nlink - 2
    except FileNotFoundError:
        return 0


def _is_protected(status: PairStatus) -> bool:
    return status.protection is Protection.PROTECTED


async def _wait_until_protected(sites: MeasuredSites, luns: range) -> None:
    for site in sites.berlin, sites.paris:
        await wait_for_pairs(site, luns, _is_protected)


async def _add_pairs_in_bulk(sites: MeasuredSites, existing: SharedVolume, luns: range) -> None:
    """Declare a volume like ``existing`` at each of ``luns``, and create their pairs without a copy."""
    pairs = {lun: PairSpec(f"v{lun}", str(existing.size_bytes), active_active=True) for lun in luns}
    for site in sites.berlin, sites.paris:
        site.use_file("".join(pair.sections(site.site, lun) for lun, pair in pairs.items()))
    await sites.restart(existing)

    create = PairControlOut(PairOut.CREATE, PairOption.NO_COPY)
    with closing(await sites.berlin.admin_session()) as session:

        async def is_created(lun: int) -> bool:
            if (await report_pair_status(session, lun, TIMEOUT_SECONDS)).state is PairState.SMPL:
                await send_pair_control(session, lun, create, b"", TIMEOUT_SECONDS)
            return True

        for lun in luns:  # an overloaded peer can miss the timeout of the command
            await wait_until(partial(is_created, lun), what=f"the pair at LUN {lun}", retry_on=(PairCommandFailed,))


async def volumes(setup: Setup) -> Figures:
    """Measure many volumes: while idle, for one pair command, and when a killed array returns."""
    count = setup.count(1000)
    luns = range(count)
    async with MeasuredSites.run(setup, has_etcd=True) as sites:
        volume = await sites.add_volume("v0", 128 * MIB)
        alone = await _command_cpu_seconds(setup, sites.berlin, await _idle_share(sites.berlin, setup.seconds))

        await _add_pairs_in_bulk(sites, volume, luns[1:])
        await _wait_until_protected(sites, luns)

        idle_share = await _idle_share(sites.berlin, max(setup.seconds, _IDLE_SECONDS * setup.size))
        threads = _count_threads(sites.berlin)
        command = await _command_cpu_seconds(setup, sites.berlin, idle_share)
        figures = {
            f"{count:,} idle volumes: CPU load of one array": Figure(100 * idle_share, "% of a core"),
            f"{count:,} idle volumes: threads of one array": Figure(threads),
            "`pairvol cci pairvolchk` with one volume: CPU time of the array": Figure(1000 * alone, "ms"),
            f"`pairvol cci pairvolchk` with {count:,} volumes: CPU time of the array": Figure(1000 * command, "ms"),
        }
        for loops, suffix in (0, ""), (_BUSY_LOOPS, f" beside {_BUSY_LOOPS} busy loops"):
            returned = await _kill_and_return(sites, luns, loops)
            title = f"a killed array with {count:,} volumes returns{suffix}"
            figures |= {f"{title}: {name}": figure for name, figure in returned.items()}
            if any(figure.remark for figure in returned.values()):
                break  # unprotected pairs would not fail over
    return figures


async def _idle_share(array: ManagedSite, seconds: float) -> float:
    """Return the share of a core that the array uses over ``seconds``."""
    await asyncio.sleep(seconds)  # the work that follows the creation of pairs is not idle time
    before = _read_cpu_seconds(array)
    elapsed = await seconds_of(asyncio.sleep(seconds))
    return (_read_cpu_seconds(array) - before) / elapsed


async def _command_cpu_seconds(setup: Setup, array: ManagedSite, idle_share: float) -> float:
    """Return the array's CPU time for one pair command, without the share of a core that it uses while idle."""
    samples = []
    for _ in range(5):
        before = _read_cpu_seconds(array)
        elapsed = await seconds_of(_run_pairvolchk(setup, array))
        samples.append(_read_cpu_seconds(array) - before - idle_share * elapsed)
    return max(0, median(samples))


async def _run_pairvolchk(setup: Setup, array: ManagedSite) -> None:
    command = setup.build.get_command("cci", "pairvolchk", "v0", "-ss", "-a", str(array.state))
    completed = await run_to_end(command, TIMEOUT_SECONDS)
    if completed.status != _VOLCHK_P_VOL_IN_PAIR:
        raise ProcessFailed(f"pairvol cci pairvolchk: exit status {completed.status}: {completed.error}")


async def _kill_and_return(sites: MeasuredSites, luns: range, busy_loops: int) -> Figures:
    """Kill berlin's array, wait for the failover, and measure from its restart until all pairs are protected."""
    threads = 0
    remark = ""

    def count_link_losses() -> int:
        return len(re.findall(r"link to .* is down", sites.paris.log))

    def count_lost_images() -> int:
        return (sites.berlin.log + sites.paris.log).count("resync image dropped")

    async def until_protected() -> None:
        losses = None
        while losses != count_link_losses():  # a link loss also affects the pairs that were polled before it
            losses = count_link_losses()
            await wait_for_pairs(sites.paris, luns, _is_protected)

    async def watch_threads() -> None:
        nonlocal threads
        while True:
            threads = max(threads, _count_threads(sites.berlin), _count_threads(sites.paris))
            await asyncio.sleep(0.02)

    await _wait_until_protected(sites, luns)
    await sites.berlin.kill()
    await wait_for_pairs(sites.paris, luns, has_failed_over)
    link_losses = count_link_losses()
    lost_images = count_lost_images()
    async with AsyncExitStack() as stack:
        for _ in range(busy_loops):
            loop = await ChildProcess.start("busy", ["sh", "-c", "while :; do :; done"], sites.berlin.directory)
            stack.push_async_callback(loop.kill)
        stack.callback(asyncio.create_task(watch_threads()).cancel)
        started = time.perf_counter()
        await sites.berlin.start()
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
    async with MeasuredSites.run(setup, has_etcd=True) as sites:
        volume = await sites.add_full_volume("v0", 128 * MIB)
        sites.berlin.use_file(section("[[access]]", volumes=[volume.name]))  # each session has its own initiator name
        await sites.restart(volume)

        clock = partial(_read_cpu_seconds, sites.berlin, sites.paris)
        for count in setup.count(100), setup.count(1000):
            load = Load(write_percent=100, depth=count, sessions=count)
            cost = await setup.programs.cost_per_command(volume.berlin_url, load, 2 * setup.seconds, clock)
            figures[f"write with {count:,} active sessions: CPU time of both arrays"] = Figure(cost * 1e6, "µs")
    return figures


async def verify(setup: Setup) -> Figures:
    """Measure the initial copy and the verify of data, and the verify of an empty volume, over the delayed link."""
    data = setup.length(512 * MIB)
    empty = setup.length(10 * TIB)
    async with MeasuredSites.run(setup, DISTANT, has_etcd=True) as sites:
        full_volume = await sites.add_full_volume("full", data, LOCAL)
        copy = await sites.replicate(full_volume, ACTIVE_ACTIVE)
        empty_volume = await sites.add_volume("empty", empty)

        limit = max(setup.seconds, _VERIFY_LIMIT_SECONDS * setup.size)
        verify_of_data = await _time_verify(sites.berlin, full_volume, TIMEOUT_SECONDS)
        verify_of_holes = await _time_verify(sites.berlin, empty_volume, limit)

    return {
        f"initial copy of {format_size(data)} of data, 2 ms link": Figure(copy.seconds, "s"),
        f"`verify` of {format_size(data)} of data, 2 ms link": verify_of_data,
        f"`verify` of an empty {format_size(empty)}, 2 ms link": verify_of_holes,
    }


async def _time_verify(array: ManagedSite, volume: SharedVolume, limit_seconds: float) -> Figure:
    """Return the duration of a verify. If it exceeds the limit, extrapolate from its progress and leave it running."""
    started = time.perf_counter()
    await array.manage("volume verify", name=volume.name, no_wait=True)
    with suppress(WaitTimeout):
        await wait_for_pairs(
            array, [volume.lun], lambda status: status.verify is not VerifyState.RUNNING, limit_seconds
        )
    status = await array.status(volume.lun)
    seconds = time.perf_counter() - started
    if status.verify is VerifyState.ENDED and not status.verify_differing_bytes:
        return Figure(seconds, "s")
    if status.verify is VerifyState.RUNNING and status.work.done:
        return Figure(seconds * status.work.total / status.work.done, "s", f"extrapolated from {seconds:.2g} s")
    raise ProcessFailed(
        f"verify of {status.pair_name}: {status.verify.name} after {status.verified_bytes} bytes,"
        f" of which {status.verify_differing_bytes} differ"
    )


def _format_image_options(site: ManagedSite, volume: SharedVolume) -> str:
    """Return the options with which QEMU opens ``volume`` as the host. A URL cannot name the initiator."""
    portal = f"127.0.0.1:{site.port}"
    return f"driver=iscsi,transport=tcp,portal={portal},target={site.iqn},lun={volume.lun},initiator-name={HOST}"


async def snapshot(setup: Setup) -> Figures:
    """Measure writes that are each the first to their region after a snapshot. The volume is not replicated."""
    figures = {}
    offset = 0
    spans = {1: setup.length(64 * MIB), 32: setup.length(448 * MIB)}
    size = sum(spans.values())
    async with MeasuredSites.run(setup, has_etcd=True) as sites:
        volume = await sites.add_full_volume("v0", size, LOCAL)
        await sites.berlin.manage("snapshot create", name=volume.name, snapshot="before")
        disk = _format_image_options(sites.berlin, volume)

        for depth, span in spans.items():
            count = span // REGION_BYTES
            writes = f"-w --pattern=1 -s 4k -S {REGION_BYTES} -o {offset} -c {count} -d {depth}"
            output = await output_of("qemu-img", "bench", *writes.split(), "--image-opts", disk)
            (seconds,) = re.findall(r"Run completed in ([\d.]+) seconds", output)
            figures[f"first write to a region after a snapshot, depth {depth}"] = Figure(count / float(seconds), "IOPS")
            offset += span
    return figures


async def zeroing(setup: Setup) -> Figures:
    """Measure WRITE SAME and UNMAP on holes."""
    zeroed = setup.length(4 * GIB)
    unmapped = setup.length(256 * GIB)

    async def time_qemu_io(disk: str, command: str, length: int) -> Figure:
        pieces = (f"--cmd={command} {offset} {min(GIB, length - offset)}" for offset in range(0, length, GIB))
        return Figure(await seconds_of(output_of("qemu-io", "--image-opts", "--discard=unmap", *pieces, disk)), "s")

    async with MeasuredSites.run(setup, has_etcd=True) as sites:
        disk = _format_image_options(sites.berlin, await sites.add_volume("v0", unmapped))
        return {
            f"UNMAP of {format_size(unmapped)} of holes": await time_qemu_io(disk, "discard", unmapped),
            f"zeroing {format_size(zeroed)} by WRITE SAME": await time_qemu_io(disk, "write -z", zeroed),
        }


EXPERIMENTS: dict[str, Callable[[Setup], Awaitable[Figures]]] = {
    experiment.__name__: experiment for experiment in (volumes, sessions, verify, snapshot, zeroing)
}
