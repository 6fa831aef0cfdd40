"""The command line of ``scripts/bench``: compare pairvol with tgt, istgt and nbdkit; write tables, JSON and a plot."""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from scripts.benchmark import bars, clients, interrupts, machine, measures, peers, plot, report
from scripts.benchmark.hung_disk import HUNG_DISK_MEASURES
from scripts.benchmark.measures import Comparison
from scripts.benchmark.pairs import PAIR_MEASURES
from scripts.benchmark.results import Results
from scripts.benchmark.samples import Pair
from scripts.benchmark.sessions import SINGLE_MEASURES, SingleMeasure
from scripts.benchmark.stage import MEBIBYTE, Processors, Stage
from scripts.harness.processes import ROOT
from storage_model.errors import PairvolError, UserError

_SHORT, _USAGE, _INTERRUPTED = 1, 2, 130
_EPILOG = """\
Each comparison alternates between two servers for several rounds (--pairs), and reports the median of the per-round
ratios. Each server has its own fully written, cached files on the same file system. Other servers stay idle.

exit status: 0 all measures ran, even if a goal was missed; 1 a limit of --check was exceeded, or a measure failed;
2 invalid arguments or missing tools; 130 interrupted (the finished measures are still reported)
"""


@dataclass(frozen=True, slots=True)
class Plan:
    """The measures to run, with the rounds per measure, the seconds per client run and the volume size in bytes."""

    comparisons: Sequence[Comparison]
    singles: Sequence[SingleMeasure]
    pairs: int
    seconds: float
    size: int
    bars: Sequence[bars.Bar]


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Compare the array and the shim with Debian's tgt, istgt and nbdkit, using the same clients.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--quick", action="store_true", help="run most measures that have a goal (5 minutes)")
    extent.add_argument("--check", action="store_true", help="test a few regression limits, for CI (90 seconds)")
    parser.add_argument(
        "--only", action="append", default=[], metavar="PATTERN", help="select by name, substring or glob"
    )
    parser.add_argument("--list", action="store_true", help="list the measures and exit")
    parser.add_argument(
        "--pairs", type=int, metavar="N", help="rounds per measure (default: 5; 3 with --quick or --check)"
    )
    parser.add_argument(
        "--seconds", type=float, metavar="S", help="duration of a client run (default: 2; 0.8 with --quick or --check)"
    )
    parser.add_argument("--root", type=Path, default=ROOT, metavar="DIR", help="run the array of another checkout")
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="compare with the checkout DIR instead of other servers"
    )
    parser.add_argument("--pin", action="store_true", help="pin servers to the first CPU and clients to the others")
    parser.add_argument(
        "--directory", type=Path, default=Path("/var/tmp"), help="directory for the volumes (default: %(default)s)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all samples and verdicts to FILE")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="write a plot of the ratios to FILE")
    return parser


def _plan(options: argparse.Namespace) -> Plan:
    """Build the plan from the command line. Raises UserError."""
    short = options.quick or options.check
    pairs = options.pairs if options.pairs is not None else (3 if short else 5)
    seconds = options.seconds if options.seconds is not None else (0.8 if short else 2.0)
    if pairs < 1 or not 0.1 <= seconds <= 30:
        raise UserError(f"--pairs must be at least 1 and --seconds from 0.1 to 30, not {pairs} and {seconds:g}")
    every = measures.against_checkout() if options.against else measures.comparisons()
    singles_available = (
        () if options.check or options.against else (*SINGLE_MEASURES, *HUNG_DISK_MEASURES, *PAIR_MEASURES)
    )
    names = _chosen_names(options, every, singles_available)
    chosen = [each for each in every if each.name in names]
    singles = [each for each in singles_available if each.name in names]
    for root in filter(None, (options.root, options.against)):
        if not (root / "target" / "__main__.py").is_file():
            raise UserError(f"{root}: not a pairvol checkout (target/__main__.py is missing)")
    size = 128 * MEBIBYTE if short else 256 * MEBIBYTE
    return Plan(chosen, singles, pairs, seconds, size, bars.FLOORS if options.check else bars.BARS)


def _chosen_names(
    options: argparse.Namespace, every: Sequence[Comparison], singles_available: Sequence[SingleMeasure]
) -> set[str]:
    names = {each.name for each in every} | {each.name for each in singles_available}
    if options.only:
        if unknown := [pattern for pattern in options.only if not measures.matching_names(names, [pattern])]:
            raise UserError(f"--only {unknown[0]}: no such measure (see --list)")
        return measures.matching_names(names, options.only)
    if options.check and not options.against:
        return {floor.measure for floor in bars.FLOORS}
    long = {each.name for each in every if not each.quick} | {each.name for each in singles_available if not each.quick}
    return names - long if options.quick else names


def _check_tools(plan: Plan) -> None:
    sides = [side for each in plan.comparisons for side in (each.ours, each.other)]
    missing = peers.missing_packages({side.server for side in sides} | {side.load.client.value for side in sides})
    if missing:
        raise UserError(f"tools are missing: apt-get install {' '.join(missing)}")


def _run(plan: Plan, stage: Stage, results: Results) -> None:
    """Run every planned measure. A measure that fails is recorded in ``results``, and the next one still runs."""
    total = len(plan.comparisons) + len(plan.singles)
    for number, comparison in enumerate(plan.comparisons, start=1):
        try:
            pairs = _pairs(comparison, plan, stage)
            results.comparisons[comparison.name] = comparison, pairs
            _print_progress(f"[{number}/{total}] {report.progress(comparison, pairs)}")
            interrupts.check()
        except PairvolError as error:
            _fail(results, comparison.name, error)
            stage.end(comparison.ours.server)
            stage.end(comparison.other.server)
    stage.unpin()
    for number, single in enumerate(plan.singles, start=len(plan.comparisons) + 1):
        try:
            value = single.take(stage.directory, stage.root, plan.pairs)
            results.values[single.name] = value
            _print_progress(f"[{number}/{total}] {single.name}: {value.middle:.4g} {value.unit} ({value.note})")
            interrupts.check()
        except (PairvolError, OSError) as error:
            _fail(results, single.name, error)


def _pairs(comparison: Comparison, plan: Plan, stage: Stage) -> list[Pair]:
    sides = comparison.ours, comparison.other
    servers = [stage.server(side.server) for side in sides]
    counts = [
        clients.operations_for(server, side.load, plan.seconds) for server, side in zip(servers, sides, strict=True)
    ]
    return clients.pairs(servers, [side.load for side in sides], counts, plan.pairs, plan.seconds)


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _fail(results: Results, name: str, error: Exception) -> None:
    results.failures[name] = str(error)
    _print_progress(f"{name}: FAILED: {error}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return its exit status, which --help explains."""
    options = _arguments().parse_args(arguments)
    try:
        plan = _plan(options)
        if options.list:
            print(*(each.name for each in plan.comparisons), *(each.name for each in plan.singles), sep="\n")
            return 0
        _check_tools(plan)
        with interrupts.as_keyboard_interrupts():
            return _measure(plan, options)
    except UserError as error:
        print(f"scripts/bench: {error}", file=sys.stderr)
        return _USAGE


def _measure(plan: Plan, options: argparse.Namespace) -> int:
    status, others = 0, options.against.resolve() if options.against else None
    try:
        temporary = tempfile.TemporaryDirectory(prefix="pairvol-bench-", dir=options.directory)
    except OSError as error:
        raise UserError(f"--directory {options.directory}: {error.strerror}") from None
    with temporary as directory:
        root = options.root.resolve()
        results = Results(machine.describe(root, Path(directory)))
        processors = Processors() if options.pin else None
        try:
            with Stage(Path(directory), root, others, plan.size, processors) as stage:
                _run(plan, stage, results)
        except KeyboardInterrupt:
            status = _INTERRUPTED
    print(*report.lines(results, plan.bars), sep="\n")
    _write(results, plan, options)
    if options.check and any(judged.verdict == "short" for judged in results.judged(plan.bars)):
        status = status or _SHORT
    return status or (_SHORT if results.failures else 0)


def _write(results: Results, plan: Plan, options: argparse.Namespace) -> None:
    if options.json:
        options.json.write_text(json.dumps(results.as_json(plan.bars), indent=1) + "\n")
    if options.svg:
        options.svg.write_text(plot.svg(results, plan.bars))


if __name__ == "__main__":
    sys.exit(main())
