"""The life cycle of a chaos run on the command line: its directory, its signals, its report and its exit status."""

import argparse
import asyncio
import logging
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from storage_model.errors import PairvolError
from tests.campaigns.chaos.journal import Journal

EPILOG = "exit status: 0 passed, 1 failed, 2 invalid arguments, 130 interrupted"

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
_SEEDS = 1 << 32


class Run(Protocol):
    """One chaos run."""

    journal: Journal

    async def run(self) -> bool:
        """Return whether all checks have passed. Raises PairvolError if the run cannot continue."""

    def summary(self) -> str: ...


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, metavar="S", help="seed for faults and requests (default: random, printed)")
    parser.add_argument("--directory", metavar="DIR", type=Path, help="keep volumes and logs in DIR (must not exist)")


def refuse(problem: str) -> int:
    """Print a usage error, and return its exit status."""
    print(f"scripts/verify chaos: {problem}", file=sys.stderr)
    return _USAGE


def conduct(options: argparse.Namespace, prepare: Callable[[Path, int], Run], describe: Callable[[int], str]) -> int:
    """Run what ``prepare(directory, seed)`` returns, and return the exit status.

    ``describe(seed)`` returns the arguments of ``scripts/verify chaos`` that repeat the run.
    """
    if options.seed is not None and not 0 <= options.seed < _SEEDS:
        return refuse(f"--seed must be from 0 to {_SEEDS - 1}")
    try:
        directory = _make_directory(options.directory)
    except OSError as error:
        return refuse(f"--directory {options.directory}: {error.strerror}")
    seed = random.SystemRandom().randrange(_SEEDS) if options.seed is None else options.seed
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # asyncio warns about writes to reset connections
    status = _run_and_report(prepare(directory, seed), seed)
    if status in (0, _INTERRUPTED) and options.directory is None:
        shutil.rmtree(directory, ignore_errors=True)
    elif status == _FAILED:
        print(f"again: scripts/verify chaos {describe(seed)}\nlogs and volumes are in {directory}", flush=True)
    return status


def _make_directory(requested: Path | None) -> Path:
    """Create the given directory, or a temporary one if None. Raises OSError."""
    if requested is None:
        return Path(tempfile.mkdtemp(prefix="pairvol-chaos-"))
    requested.mkdir(parents=True)
    return requested.resolve()


def _run_and_report(run: Run, seed: int) -> int:
    began = time.monotonic()
    try:
        print(f"seed {seed}", flush=True)
        status = _run_to_status(run)
    except KeyboardInterrupt, asyncio.CancelledError:
        status = _INTERRUPTED
    for text in run.journal.violations:
        print(f"VIOLATION: {text}")
    print(run.summary())
    print(f"time          {time.monotonic() - began:.0f} s", flush=True)
    return status


def _run_to_status(run: Run) -> int:
    status = _FAILED
    try:
        status = 0 if asyncio.run(_run_until_signal(run)) else _FAILED
    except* PairvolError as errors:  # raised directly or by a task group
        for error in errors.exceptions:
            print(f"FAILED: {error}")
    return status


async def _run_until_signal(run: Run) -> bool:
    running = asyncio.current_task()
    assert running is not None
    # Ctrl-C already cancels the task. Make these signals shut down cleanly too.
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, running.cancel)
    return await run.run()
