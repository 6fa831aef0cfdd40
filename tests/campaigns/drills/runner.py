"""The parallel execution of drills. Each result is printed as it arrives."""

import asyncio
import contextlib
import multiprocessing
import os
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from unittest.mock import patch

from target.testing.harness import processes
from tests.campaigns.drills.cli_threads import cli_in_threads
from tests.campaigns.drills.drill import Drill, list_drills, simulate
from tests.campaigns.drills.installation import Result
from tests.campaigns.drills.random_faults import simulate_seed
from tests.campaigns.drills.reporting import format_violations
from tests.campaigns.drills.store_faults.drill import StoreDrill
from tests.campaigns.drills.stores import Rbd
from tests.support.fork_server import ForkServer
from tests.system.ceph.small_ceph import small_ceph

_CONCURRENT_DRILLS_PER_JOB = 3
"""A drill with processes mostly waits."""
_PROGRESS_SECONDS = 30.0


def _report(name: str, directory: Path, result: Result) -> str:
    """Print the result of a drill, and return its verdict. The directory is kept unless the drill has passed."""
    verdict = "FAILED" if result.violations else "BROKEN" if result.error else "ok"
    details = format_violations(result.violations) + [f"    {result.error[:400]}"] * bool(result.error)
    print(f"{verdict:6} {name}{f'  {directory}' if details else ''}", *details, sep="\n", flush=True)
    if not details:
        shutil.rmtree(directory)
    return verdict


def _simulate(job: tuple[str, Path, bool]) -> str:
    name, labs, is_verbose = job
    drill = next(each for each in list_drills() if str(each) == name)
    directory = Path(mkdtemp(prefix="drill-"))
    return _report(name, directory, simulate(drill, directory, labs, verbose=is_verbose))


def _simulate_seed(job: tuple[int, Path, bool]) -> Counter[str]:
    seed, labs, is_verbose = job
    directory = Path(mkdtemp(prefix="drill-"))
    violation, counts = simulate_seed(seed, directory, labs, verbose=is_verbose)
    if not violation:
        shutil.rmtree(directory)
        return counts
    print(f"FAILED seed {seed}  {directory}\n    {' '.join(violation.split())[:600]}", flush=True)
    return counts + Counter(violations=1)


def _run_in_workers[T, R](
    simulate_one: Callable[[tuple[T, Path, bool]], R], subjects: Sequence[T], jobs: int, *, is_verbose: bool
) -> Iterator[R]:
    if not subjects:
        return
    # The workers have no threads, so they can fork. They ignore Ctrl-C, and the parent terminates them.
    context = multiprocessing.get_context("spawn")
    with (
        TemporaryDirectory(prefix="pairvol-drills-") as labs,
        patch.dict(os.environ, PYTHONHASHSEED="0"),  # the order of a set must not change a run
        context.Pool(min(jobs, len(subjects)), signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool,
    ):
        yield from pool.imap(simulate_one, [(each, Path(labs), is_verbose) for each in subjects])


def run_simulated_drills(drills: list[Drill], jobs: int, *, is_verbose: bool) -> list[str]:
    return list(_run_in_workers(_simulate, list(map(str, drills)), jobs, is_verbose=is_verbose))


def run_seeds(seeds: range, jobs: int, *, is_verbose: bool) -> Counter[str]:
    """Return the number of events of each kind, of writes, of checked points, of callbacks and of ``violations``."""
    total: Counter[str] = Counter()
    reported_at = time.monotonic()
    for done, counts in enumerate(_run_in_workers(_simulate_seed, seeds, jobs, is_verbose=is_verbose), 1):
        total += counts
        if time.monotonic() - reported_at >= _PROGRESS_SECONDS:
            reported_at = time.monotonic()
            print(f"{done} of {len(seeds)} seeds, {total['violations']} with a violation", file=sys.stderr)
    return total


@contextlib.contextmanager
def _running_ceph() -> Iterator[None]:
    with (
        TemporaryDirectory(prefix="ceph-") as directory,
        small_ceph(Path(directory)) as Rbd.ceph,
        patch.dict(os.environ, Rbd.ceph.variables),
    ):
        yield


def run_process_drills(drills: list[Drill | StoreDrill], jobs: int) -> list[str]:
    async def run(drill: Drill | StoreDrill, slots: asyncio.Semaphore) -> str:
        async with slots:
            directory = Path(mkdtemp(prefix="drill-"))
            return _report(str(drill), directory, await drill.run_with_processes(directory))

    async def run_all() -> list[str]:
        slots = asyncio.Semaphore(_CONCURRENT_DRILLS_PER_JOB * jobs)
        return await asyncio.gather(*(run(drill, slots) for drill in drills))

    with contextlib.ExitStack() as cleanup:
        if any(drill.needs_ceph for drill in drills):
            cleanup.enter_context(_running_ceph())
        processes.spawn = cleanup.enter_context(contextlib.closing(ForkServer())).spawn
        cleanup.enter_context(cli_in_threads())
        return asyncio.run(run_all())
