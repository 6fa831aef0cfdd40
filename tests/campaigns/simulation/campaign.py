"""Parallel execution of many seeds."""

import multiprocessing
import signal
from collections.abc import Callable, Iterator, Sequence

from tests.campaigns.simulation.mutants import apply_mutant
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.world import run_seed

SEEDS = 1 << 32


def run(job: tuple[Callable[[int], Result], int, str | None]) -> Result:
    """Run one job, given as (simulation, seed, mutant name or None)."""
    simulate, seed, name = job
    with apply_mutant(name):
        return simulate(seed)


def results(
    seeds: Sequence[int], name: str | None, jobs: int, simulate: Callable[[int], Result] = run_seed
) -> Iterator[Result]:
    """Yield the results of ``seeds`` in order. No worker outlives the iteration."""
    wanted = [(simulate, seed % SEEDS, name) for seed in seeds]
    count = len(seeds)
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
        yield from pool.imap(run, wanted, chunksize=2)
