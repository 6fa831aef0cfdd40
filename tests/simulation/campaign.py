"""Parallel execution of many seeds."""

import multiprocessing
import signal
from collections.abc import Iterator

from tests.simulation.mutants import apply_mutant
from tests.simulation.run import Result
from tests.simulation.stretched import run_stretched
from tests.simulation.world import run_seed

SEEDS = 1 << 32


def run(job: tuple[int, str | None, bool]) -> Result:
    """Run one job, given as (seed, mutant name or None, stretched)."""
    seed, name, stretched = job
    with apply_mutant(name):
        return run_stretched(seed) if stretched else run_seed(seed)


def results(first: int, count: int, name: str | None, jobs: int, *, stretched: bool = False) -> Iterator[Result]:
    """Yield the results of ``count`` seeds in order of completion. No worker outlives the iteration."""
    wanted = [((first + number) % SEEDS, name, stretched) for number in range(count)]
    if jobs == 1 or count == 1:
        yield from map(run, wanted)
        return
    # The workers inherit a blocked SIGINT, so only the parent handles Ctrl-C and terminates them.
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT,))
    try:
        pool = multiprocessing.get_context("spawn").Pool(min(jobs, count))
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT,))
    with pool:
        yield from pool.imap_unordered(run, wanted, chunksize=2)
