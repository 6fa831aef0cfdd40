"""Many seeds, on as many processes as are wanted."""

import multiprocessing
import signal
from collections.abc import Iterator

from tests.simulation.mutants import variant
from tests.simulation.run import Result
from tests.simulation.stretched import run_stretched
from tests.simulation.world import run_seed

SEEDS = 1 << 32


def run(job: tuple[int, str | None, bool]) -> Result:
    """One seed, of the system or of a variant of it."""
    seed, name, stretched = job
    with variant(name):
        return run_stretched(seed) if stretched else run_seed(seed)


def results(first: int, count: int, name: str | None, jobs: int, *, stretched: bool = False) -> Iterator[Result]:
    """In the order in which they end. The workers end with the iteration, however it ends."""
    wanted = [((first + number) % SEEDS, name, stretched) for number in range(count)]
    if jobs == 1 or count == 1:
        yield from map(run, wanted)
        return
    # Ctrl-C is the parent's, who ends its workers: they inherit that it is blocked.
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT,))
    try:
        pool = multiprocessing.get_context("spawn").Pool(min(jobs, count))
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT,))
    with pool:
        yield from pool.imap_unordered(run, wanted, chunksize=2)
