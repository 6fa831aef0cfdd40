"""Command line of the simulator, ``scripts/verify simulate``."""

import argparse
import asyncio
import contextlib
import math
import os
import random
import signal
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable
from functools import partial
from types import FrameType

from tests.campaigns.simulation.campaign import SEEDS, results
from tests.campaigns.simulation.mutants import ALL_MUTANTS, MUTANTS, apply_mutant
from tests.campaigns.simulation.quorum_mutants import QUORUM_MUTANTS
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.vault.mutants import BACKUP_MUTANTS
from tests.campaigns.simulation.vault.world import run_backup_seed
from tests.campaigns.simulation.world import run_quorum_seed, run_seed

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
_TAIL_LINES = 80
_PROGRESS_SECONDS = 15.0
_JOBS_MAX = 64


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/verify simulate",
        description="Deterministic simulator: runs two arrays, a witness, hosts and an operator in one process under "
        "virtual time, and injects network, disk and process faults. Independent checkers look for lost writes, stale "
        "reads, two owners, diverged replicas and outages. The same seed always gives the same run.",
        epilog="exit status: 0 no violation, 1 a seed failed, 2 invalid arguments, 130 interrupted",
    )
    parser.add_argument("--seeds", type=int, metavar="N", help="number of consecutive seeds to run (default: 100)")
    parser.add_argument(
        "--seed", type=int, metavar="S", help="run only this seed; with --seeds, the first seed (default: random)"
    )
    parser.add_argument("--minutes", type=float, metavar="M", help="start no seed after M minutes (default: no limit)")
    parser.add_argument(
        "--active-active", action="store_true", help="run only odd seeds, which have active/active pairs"
    )
    parser.add_argument("--backups", action="store_true", help="simulate backups to a vault instead of replication")
    parser.add_argument(
        "--quorum", action="store_true", help="simulate a cluster on a quorum disk with automatic failover"
    )
    parser.add_argument("--keep-going", action="store_true", help="list all failing seeds; do not stop at the first")
    parser.add_argument("--digests", action="store_true", help="with --seeds, print the digest of each seed")
    parser.add_argument("--variant", metavar="NAME", help=f"apply a mutant: {', '.join(ALL_MUTANTS)}")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="processes (default: CPUs)")
    parser.add_argument("--log", type=int, metavar="LINES", help="with --seed, print the last LINES journal lines")
    return parser


def _check(options: argparse.Namespace) -> str:
    if options.seeds is not None and options.seeds < 1:
        return "--seeds must be 1 or more"
    if options.seed is not None and not 0 <= options.seed < SEEDS:
        return f"--seed must be from 0 to {SEEDS - 1}"
    if options.minutes is not None and not 0 < options.minutes < math.inf:
        return "--minutes must be a finite number greater than 0"
    if options.backups and options.active_active:
        return "--backups cannot be combined with --active-active"
    if options.quorum and (options.backups or options.active_active):
        return "--quorum cannot be combined with --backups or --active-active"
    mutants = BACKUP_MUTANTS if options.backups else QUORUM_MUTANTS if options.quorum else MUTANTS
    if options.variant is not None and options.variant not in mutants:
        return f"--variant {options.variant}: not one of {', '.join(mutants)}"
    if not 1 <= options.jobs <= _JOBS_MAX:
        return f"--jobs must be from 1 to {_JOBS_MAX}"
    if options.log is not None and (options.seed is None or options.seeds is not None or options.log < 0):
        return "--log requires --seed and a count of 0 or more, and cannot be combined with --seeds"
    return ""


def _select_world(options: argparse.Namespace) -> Callable[..., Result]:
    if options.backups:
        return run_backup_seed
    return run_quorum_seed if options.quorum else run_seed


def _one(options: argparse.Namespace) -> int:
    """Run a single seed, print its digest and any violation, and return the exit status."""
    lines = _TAIL_LINES if options.log is None else options.log
    with apply_mutant(options.variant):
        result = _select_world(options)(options.seed, verbose=True, digest=True, tail=lines)
    if result.violations or options.log is not None:
        print("\n".join(result.tail))
    print(f"seed {result.seed}: {result.events} events, {result.virtual_seconds:.1f} virtual seconds")
    print(f"digest {result.digest}")
    for text in result.violations:
        print(f"VIOLATION: {text}")
    return _FAILED if result.violations else 0


def _many(options: argparse.Namespace) -> int:
    first = random.SystemRandom().randrange(SEEDS) if options.seed is None else options.seed
    count = 100 if options.seeds is None else options.seeds
    print(f"first seed {first}", flush=True)
    begun = reported_at = time.monotonic()
    end = math.inf if options.minutes is None else begun + 60 * options.minutes
    faults: Counter[str] = Counter()
    outcomes: Counter[str] = Counter()
    events = checked = explained = done = failed = 0
    seeds = range(first | 1, first + 2 * count, 2) if options.active_active else range(first, first + count)
    simulate = partial(_select_world(options), digest=options.digests)
    for result in results(seeds, options.variant, options.jobs, simulate):
        if options.digests:
            print(f"seed {result.seed}: digest {result.digest}", flush=True)
        done += 1
        events += result.events
        checked += result.checked
        explained += result.explained
        faults.update(result.faults)
        outcomes.update(result.outcomes)
        if result.violations and options.keep_going:
            failed += 1
            print(f"seed {result.seed}: {result.violations[0].splitlines()[0]}", flush=True)
        elif result.violations:
            print(f"seed {result.seed} failed (run {done} of {count})\n")
            _one(argparse.Namespace(**vars(options) | {"seed": result.seed}))
            name = f" --variant {options.variant}" if options.variant else ""
            name += " --backups" if options.backups else ""
            name += " --quorum" if options.quorum else ""
            print(f"to reproduce: scripts/verify simulate --seed {result.seed}{name}", flush=True)
            return _FAILED
        if time.monotonic() > end:
            break
        if time.monotonic() - reported_at > _PROGRESS_SECONDS:
            reported_at = time.monotonic()
            print(f"{done} of {count} seeds", flush=True)
    seconds = time.monotonic() - begun
    print(f"{done} seeds, {events} events in {seconds:.1f} s: {events / seconds:.0f} events a second")
    reservations = "" if options.backups else f", {explained} results checked against reservation state"
    print(
        f"{checked} blocks read and checked{reservations}; "
        + ", ".join(f"{kind} {n}" for kind, n in sorted(outcomes.items()))
    )
    print("faults: " + ", ".join(f"{kind} {number}" for kind, number in sorted(faults.items())), flush=True)
    if done < count:
        print(f"CUT SHORT: {done} of {count} seeds ran before --minutes {options.minutes:g} expired", flush=True)
    if failed:
        print(f"{failed} of {done} seeds failed", flush=True)
    return _FAILED if failed else 0


def _interrupted(number: int, frame: FrameType | None) -> None:
    if asyncio._get_running_loop() is not None:  # a simulated process could swallow it or report a violation
        os._exit(_INTERRUPTED)
    warnings.simplefilter("ignore")  # e.g. about coroutines that were never awaited
    raise KeyboardInterrupt


def main(arguments: list[str] | None = None) -> int:
    options = _arguments().parse_args(arguments)
    problem = _check(options)
    if problem:
        print(f"scripts/verify simulate: {problem}", file=sys.stderr)
        return _USAGE
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupted)
    try:
        return _one(options) if options.seed is not None and options.seeds is None else _many(options)
    except KeyboardInterrupt:
        return _INTERRUPTED
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
