"""Command line of the model checker, ``scripts/verify explore``."""

import argparse
import contextlib
import math
import os
import resource
import signal
import sys
import time
from types import FrameType

from tests.campaigns.model_check.invariants import CHECKED
from tests.campaigns.model_check.mutants import MUTANTS
from tests.campaigns.model_check.scope import SCOPES
from tests.campaigns.model_check.search import Limits, Outcome, Violation
from tests.campaigns.model_check.workers import WorkerDied, run_search, search_all

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
_MUTANT_SECONDS = 300.0


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/verify explore",
        description="Model checker: searches breadth first through the interleavings of two arrays, their link and the "
        "hosts' shims. Events include deliveries, link loss, crashes, timeouts, splits, releases, writes, restores "
        "from backup and disk failures. It runs the product code with simulated disks, sockets and clocks. Each scope "
        "limits the number of faults and, if necessary, the depth. The search is exhaustive within these bounds and "
        "takes hours on two processors. A violated invariant is reported with its shortest trace.",
        epilog="exit status: 0 no violation (with --variants: all mutants caught), 1 otherwise, 2 invalid arguments, "
        "130 interrupted. A search takes about half a kilobyte of memory for each state.",
    )
    parser.add_argument("--scope", action="append", choices=SCOPES, help="scope to check; repeatable (default: all)")
    parser.add_argument("--minutes", type=float, help="time limit for all scopes together (default: no limit)")
    parser.add_argument("--states", type=int, default=0, help="maximum states per scope (default: no limit)")
    parser.add_argument(
        "--depth", type=int, help="maximum events per trace, 0 for no limit (default: set by the scope)"
    )
    parser.add_argument(
        "--processes", type=int, default=min(2, os.cpu_count() or 1), help="parallel searches (default: %(default)s)"
    )
    parser.add_argument(
        "--any-order",
        action="store_true",
        help="for scopes that deliver messages in a fixed order, check every order of up to 20 events instead",
    )
    parser.add_argument("--variant", choices=MUTANTS, help="apply this mutant and print the violation that it causes")
    parser.add_argument("--variants", action="store_true", help="check that every mutant is caught")
    parser.add_argument("--list", action="store_true", help="list the scopes, mutants and invariants")
    return parser


def _print(text: str) -> None:
    print(text, flush=True)


def _list() -> None:
    for scope in SCOPES.values():
        spent = ", ".join(f"{name} {count}" for name, count in scope.spent)
        _print(f"scope {scope.name}: {scope.about}: {scope.bound} ({spent})")
    for mutant in MUTANTS.values():
        _print(f"mutant {mutant.name}: {mutant.about}")
    for name, description in CHECKED.items():
        _print(f"checked {name}: {description}")


def _print_violation(name: str, violation: Violation) -> None:
    _print(f"{name}: VIOLATION after {violation.length} steps: {violation.invariant}")
    for line in violation.trace:
        _print(line)


def _limits(options: argparse.Namespace) -> Limits:
    return Limits(options.depth, options.states, (options.minutes or 0) * 60)


def _explore(options: argparse.Namespace) -> int:
    scopes = [SCOPES[name] for name in options.scope or SCOPES]
    if options.any_order:
        scopes = [scope.in_any_order() for scope in scopes if scope.in_turn or options.scope]
    outcomes: list[Outcome] = []

    def found(outcome: Outcome) -> None:
        outcomes.append(outcome)
        _print(f"{len(outcomes)} of {len(scopes)} scopes done, {_describe_outcome(outcome)}")
        if outcome.violation is not None:
            _print_violation(outcome.scope.name, outcome.violation)

    began = time.monotonic()
    search_all(scopes, _limits(options), options.processes, _print, found)
    return _summary(outcomes, time.monotonic() - began, own_bounds=options.depth is None and not options.any_order)


def _describe_outcome(outcome: Outcome) -> str:
    if outcome.violation is not None:
        how = "stopped by a violation"
    elif outcome.complete:
        how = "complete to its bound"
    else:
        how = f"incomplete, {outcome.frontier:,} states not yet expanded"
    return (
        f"{outcome.scope.name}: {outcome.states:,} states ({outcome.configurations:,} ignoring budgets and ghosts), "
        f"{outcome.transitions:,} transitions, depth {outcome.depth}, {outcome.ends:,} states with a decided race, "
        f"{outcome.seconds:.0f} s, {outcome.array_states:,} single-array states, {outcome.audited} paths audited; "
        f"{how}"
    )


def _summary(outcomes: list[Outcome], seconds: float, *, own_bounds: bool) -> int:
    """Print the summary and return the exit status.

    A scope fails if no RESERVE race is decided within its default bound, because that bound is then too small.
    """
    bad = [outcome.scope.name for outcome in outcomes if outcome.violation is not None]
    cut = [outcome.scope.name for outcome in outcomes if not outcome.complete and outcome.violation is None]
    races = [outcome for outcome in outcomes if own_bounds and outcome.scope.budget.reserves]
    endless = [outcome.scope.name for outcome in races if outcome.complete and not outcome.ends]
    if cut:
        _print(f"not complete to their bounds: {', '.join(cut)}")
    if endless:
        _print(f"no RESERVE race is decided within the bounds of: {', '.join(endless)}")
    megabytes = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024
    _print(
        f"{sum(outcome.complete for outcome in outcomes)} of {len(outcomes)} scopes complete to their bounds, "
        f"{sum(outcome.states for outcome in outcomes):,} distinct states, "
        f"{sum(outcome.transitions for outcome in outcomes):,} transitions, depth up to "
        f"{max(outcome.depth for outcome in outcomes)}, {sum(outcome.ends for outcome in outcomes):,} states with a "
        f"decided race, {seconds:.0f} s, {megabytes:.0f} MiB peak memory; checked {', '.join(CHECKED)}: "
        + (f"VIOLATED in {', '.join(bad)}" if bad else "no violation")
    )
    return _FAILED if bad or endless else 0


def _run_mutant(name: str, seconds: float) -> int:
    outcome = _search_mutant(name, seconds)
    if outcome.violation is None:
        _print(f"{name}: NOT CAUGHT in {outcome.states:,} states")
        return 0
    _print_violation(name, outcome.violation)
    return _FAILED


def _run_all_mutants(seconds: float) -> int:
    missed = []
    for name, mutant in MUTANTS.items():
        outcome = _search_mutant(name, seconds)
        if outcome.violation is None:
            missed.append(name)
            _print(f"{name}: NOT CAUGHT in {outcome.states:,} states ({mutant.about})")
        elif not mutant.is_caught_by(outcome.violation):
            missed.append(name)
            _print(f"{name}: NOT CAUGHT: the violation is not the expected one: {outcome.violation.invariant}")
        else:
            _print(f"{name}: caught after {outcome.violation.length} steps, {outcome.states:,} states: {mutant.about}")
            _print(f"    {outcome.violation.invariant}")
    _print(f"{len(MUTANTS) - len(missed)} of {len(MUTANTS)} mutants caught")
    return _FAILED if missed else 0


def _search_mutant(name: str, seconds: float) -> Outcome:
    with MUTANTS[name].applied():
        return run_search(MUTANTS[name].scope, Limits(seconds=seconds, audits=0))


def _check(options: argparse.Namespace) -> str:
    if (options.minutes is not None and options.minutes <= 0) or options.states < 0 or (options.depth or 0) < 0:
        return "--minutes must be greater than 0; --states and --depth must not be negative"
    if not 1 <= options.processes <= 64:
        return "--processes must be 1 to 64"
    if options.scope and (options.variant or options.variants):
        return "--scope cannot be combined with --variant or --variants: each mutant has its own scope"
    return ""


def _terminated(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def main() -> int:
    options = _arguments().parse_args()
    problem = _check(options)
    if problem:
        print(f"scripts/verify explore: {problem}", file=sys.stderr)
        return _USAGE
    signal.signal(signal.SIGTERM, _terminated)
    try:
        if options.list:
            _list()
            return 0
        seconds = min(_MUTANT_SECONDS, (options.minutes or math.inf) * 60)
        if options.variant:
            return _run_mutant(options.variant, seconds)
        if options.variants:
            return _run_all_mutants(seconds)
        return _explore(options)
    except WorkerDied as error:
        print(f"scripts/verify explore: {error}", file=sys.stderr)
        return _FAILED
    except KeyboardInterrupt:
        return _INTERRUPTED
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
