"""Command line of ``scripts/chaos active-passive``, the chaos test of active/passive pairs."""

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

from storage_model.errors import PairvolError
from tests.chaos.pairs.bad_array import VARIANTS
from tests.chaos.pairs.campaign import Campaign
from tests.chaos.pairs.faults import FAULTS
from tests.chaos.pairs.stage import ARRAY

SUMMARY = "active/passive pairs, with a quorum disk and shims"
DESCRIPTION = (
    "Chaos test of active/passive pairs, with two arrays and two shims as real processes. Initiators "
    "write, hosts race with RESERVE, and an operator splits, resyncs and swaps. Each cycle injects one or two "
    "faults, recovers, and verifies both replicas, quorum disk ownership, logs and file descriptors."
)
EPILOG = "exit status: 0 passed, 1 failed, 2 invalid arguments, 130 interrupted"

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
_SEEDS = 1 << 32
_CYCLES_MAX = 1_000_000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--cycles", type=int, default=24, metavar="N", help="number of cycles (default: %(default)s)")
    parser.add_argument("--seed", type=int, metavar="S", help="seed for faults and requests (default: random, printed)")
    parser.add_argument(
        "--fault",
        action="append",
        metavar="KIND",
        help=f"inject only this fault; may be repeated. One of: {', '.join(FAULTS)} (default: all, in random order)",
    )
    parser.add_argument("--variant", metavar="NAME", help=f"run arrays with a deliberate bug: {', '.join(VARIANTS)}")
    parser.add_argument("--directory", metavar="DIR", type=Path, help="keep volumes and logs in DIR (must not exist)")


def _check(options: argparse.Namespace) -> str:
    if not 1 <= options.cycles <= _CYCLES_MAX:
        return f"--cycles must be from 1 to {_CYCLES_MAX}"
    if options.seed is not None and not 0 <= options.seed < _SEEDS:
        return f"--seed must be from 0 to {_SEEDS - 1}"
    for kind in options.fault or ():
        if kind not in FAULTS:
            return f"--fault {kind}: not one of {', '.join(FAULTS)}"
    if options.variant is not None and options.variant not in VARIANTS:
        return f"--variant {options.variant}: not one of {', '.join(VARIANTS)}"
    return ""


def _make_directory(requested: Path | None) -> Path:
    """Create the given directory, or a temporary one if None. Raises OSError."""
    if requested is None:
        return Path(tempfile.mkdtemp(prefix="pairvol-chaos-"))
    requested.mkdir(parents=True)
    return requested.resolve()


async def _run(campaign: Campaign) -> bool:
    running = asyncio.current_task()
    assert running is not None
    # Ctrl-C already cancels the task. Make these signals shut down cleanly too.
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, running.cancel)
    return await campaign.run()


def _status(campaign: Campaign) -> int:
    status = _FAILED
    try:
        status = 0 if asyncio.run(_run(campaign)) else _FAILED
    except* PairvolError as errors:  # raised directly or by a task group
        for error in errors.exceptions:
            print(f"FAILED: {error}")
    return status


def _conduct(prepare: Callable[[], Campaign]) -> int:
    began = time.monotonic()
    campaign = None
    try:
        campaign = prepare()
        status = _status(campaign)
    except (KeyboardInterrupt, asyncio.CancelledError):
        status = _INTERRUPTED
    if campaign is None:
        return status
    for text in campaign.journal.violations:
        print(f"VIOLATION: {text}")
    print(campaign.summary())
    print(f"time          {time.monotonic() - began:.0f} s", flush=True)
    return status


def run(options: argparse.Namespace) -> int:
    """Run the chaos test and return the exit status (listed in --help)."""
    problem = _check(options)
    if problem:
        print(f"scripts/chaos: {problem}", file=sys.stderr)
        return _USAGE
    try:
        directory = _make_directory(options.directory)
    except OSError as error:
        print(f"scripts/chaos: --directory {options.directory}: {error.strerror}", file=sys.stderr)
        return _USAGE
    seed = random.SystemRandom().randrange(_SEEDS) if options.seed is None else options.seed
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # asyncio warns about writes to reset connections
    bad = ("tests.chaos.pairs.bad_array", str(options.variant))

    def prepare() -> Campaign:
        print(f"seed {seed}", flush=True)
        return Campaign(
            directory,
            seed,
            options.cycles,
            lambda line: print(line, flush=True),
            faults=options.fault or tuple(FAULTS),
            program=ARRAY if options.variant is None else bad,
        )

    status = _conduct(prepare)
    if status in (0, _INTERRUPTED) and options.directory is None:
        shutil.rmtree(directory, ignore_errors=True)
    elif status == _FAILED:
        arguments = [f"--cycles {options.cycles} --seed {seed}", *(f"--fault '{kind}'" for kind in options.fault or ())]
        arguments += [f"--variant {options.variant}"] if options.variant else []
        print(
            f"again: scripts/chaos active-passive {' '.join(arguments)}\nlogs and volumes are in {directory}",
            flush=True,
        )
    return status
