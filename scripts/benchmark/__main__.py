"""The command line of ``scripts/bench``."""

import argparse
import asyncio
import errno
import os
import platform
import re
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from scripts.benchmark import background, commits, scale, workloads
from scripts.benchmark.background import Background
from scripts.benchmark.builds import THIS_BUILD, Build
from scripts.benchmark.figures import select_medians
from scripts.benchmark.measured_sites import Setup
from scripts.benchmark.programs import Programs, output_of
from scripts.benchmark.report import PUBLISHED, Origin, Report, is_missed
from scripts.benchmark.rows import CHECK_ROWS, ROWS, Row, Volume
from scripts.benchmark.servers import Result, Servers
from storage_model.errors import PairvolError, UserError
from target.testing.harness.processes import ROOT, ProcessFailed
from tests.support.witness_process import installed_etcd

_CHECK_ATTEMPTS = 4
"""How often --check measures a row before it fails. A regression fails every attempt; a busy machine rarely does."""
_HEADER = (
    f"{'default: 4 KiB random, depth 32, over 128 MiB':62}"
    f"{'IOPS':>8}{'median µs':>11}{'p99 µs':>9}{'reference':>11}{'ratio':>7}"
)
_CODE_PATHS = "*.py", "*.c", "*.h"
_DESCRIPTION = """\
Measure pairvol under the loads of a cluster (about 6 minutes). The reference is tgt with one unreplicated file or, over
the 2 ms link, the physical limit of one command per round trip and queue slot. Some replicated loads also run on a
replicating QEMU. The figures are medians of the rounds.
"""
_EPILOG = """\
scripts/bench --outages measures failovers under Pacemaker instead; it has its own --help.

exit status: 0 success; 1 a limit of --check was missed, or a measurement failed;
2 invalid arguments or missing tools; 130 interrupted
"""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--all", action="store_true", help="also run --background and --workloads (17 minutes)")
    extent.add_argument("--check", action="store_true", help="test wide regression limits, for CI (1 minute)")
    extent.add_argument("--only", nargs="+", metavar="TEXT", help="run the rows whose names contain any of these texts")
    extent.add_argument(
        "--scale",
        nargs="*",
        choices=list(scale.EXPERIMENTS),
        metavar="NAME",
        help=f"measure the cost as work grows (5 minutes), or only some of: {', '.join(scale.EXPERIMENTS)}",
    )
    extent.add_argument(
        "--background",
        nargs="*",
        choices=list(background.EXPERIMENTS),
        metavar="NAME",
        help="measure hosts during a failover, resyncs and backups (4 minutes), or only some of: "
        + ", ".join(background.EXPERIMENTS),
    )
    extent.add_argument(
        "--workloads",
        nargs="*",
        metavar="TEXT",
        help="measure commits, a cluster, copies and 500 volumes (7 minutes), or only the rows whose names contain "
        f"any of these texts, such as: pgbench, {', '.join(workloads.EXPERIMENTS)}",
    )
    parser.add_argument(
        "--publish",
        action="store_true",
        help="run --all, or only --background or --workloads, and update the documentation",
    )
    parser.add_argument(
        "--size",
        type=float,
        default=1,
        metavar="SHARE",
        help="shrink --scale, --background and --workloads, such as to 0.1",
    )
    parser.add_argument(
        "--against", type=Path, metavar="BIN", help="also measure the build whose commands are in the directory BIN"
    )
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="runs per figure (default: %(default)s)")
    parser.add_argument("--seconds", type=float, metavar="S", help="duration of a run (default: 2; 0.4 with --check)")
    parser.add_argument(
        "--directory", type=Path, default=Path("/var/tmp"), help="place of the volumes (default: %(default)s)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    return parser


def _select_rows(options: argparse.Namespace) -> Sequence[Row]:
    """Return the rows that the options select. Raises UserError."""
    if options.scale is not None or options.background is not None or options.workloads is not None:
        return ()
    if not options.only:
        return CHECK_ROWS if options.check else ROWS
    names = _match_names("--only", options.only, [str(row.run) for row in ROWS])
    return [row for row in ROWS if str(row.run) in names]


def _select_workloads(options: argparse.Namespace) -> Sequence[str]:
    """Return the names of the replays and the experiments that the options select. Raises UserError."""
    every = [*map(str, commits.REPLAYS), *workloads.EXPERIMENTS]
    if options.workloads:
        return _match_names("--workloads", options.workloads, every)
    return every if options.all or options.workloads is not None else ()


def _match_names(option: str, texts: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the names that contain any of ``texts``. Raises UserError if a text is in none of them."""
    for text in texts:
        if not any(text in name for name in names):
            raise UserError(f"{option} {text}: no row has that in its name; one name is '{names[1]}'")
    return [name for name in names if any(text in name for text in texts)]


def _select_experiments(names: Sequence[str] | None, every: Mapping[str, object], *, is_all: bool) -> Sequence[str]:
    """Return the experiments that an option selects. ``names`` is None without the option, and empty for all."""
    if names is None and not is_all:
        return ()
    return names or list(every)


async def _describe_commit() -> str:
    """Return the commit of the checkout, with a remark if the code differs from it."""
    try:
        commit = await output_of("git", "-C", ROOT, "rev-parse", "--short=8", "HEAD")
        changes = await output_of("git", "-C", ROOT, "status", "--porcelain", "--", *_CODE_PATHS)
    except ProcessFailed, FileNotFoundError:
        return "unknown"
    return commit.strip() + (" with uncommitted changes" if changes else "")


async def _describe_machine(directory: Path) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    file_system = (await output_of("df", "--output=fstype", directory)).split()[-1]
    return (
        f"{os.cpu_count()} cores of {model[1] if model else platform.machine()}, {file_system}; "
        f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}"
    )


async def _describe_tgt() -> str:
    return f"tgt {(await output_of('tgtd', '--version')).strip()}"


async def _describe_environment(machine: str, options: argparse.Namespace, *, has_qemu: bool) -> str:
    qemu = f", QEMU {(await output_of('qemu-nbd', '--version')).split()[1]}" if has_qemu else ""
    return f"{machine}, {await _describe_tgt()}{qemu}; runs of {options.seconds:g} s, {options.rounds} per figure"


def _print_row(row: Row, result: Result) -> None:
    limit = "" if row.limit is None else f"  limit {row.limit:g}{', missed' * is_missed(row, result)}"
    figures = f"{result.iops:8.0f}{result.median_us:11.0f}{result.p99_us:9.0f}{result.reference_iops:11.0f}"
    print(f"{row.run!s:62}{figures}{result.ratio:7.2f}{limit}", flush=True)
    if row.reference is not None and row.reference.volume not in (Volume.TGT, Volume.DURABLE_TGT):
        print(f"    relative to {row.reference}", flush=True)
    if result.qemu_iops is not None:
        print(f"{'    relative to QEMU':90}{result.qemu_iops:11.0f}{result.qemu_ratio:7.2f}", flush=True)
    if result.other_build_iops is not None:
        figures = f"{result.other_build_iops:11.0f}{result.other_build_ratio:7.2f}"
        print(f"{'    relative to the other build':90}{figures}", flush=True)


def _print_figures(own: Mapping[str, object], other: Mapping[str, object] | None = None) -> None:
    """Print the figures of this build, each followed by that of the other build."""
    other = other or {}
    for name in {**own, **other}:
        line = f"{name}: {own.get(name, 'not measured')}"
        print(f"{line}  [other build: {other.get(name, 'not measured')}]" if other else line, flush=True)


async def _measure_rows(
    rows: Sequence[Row], servers: Servers, options: argparse.Namespace, other_build: Build | None
) -> dict[str, Result]:
    results = {}
    print(_HEADER, flush=True)
    for row in rows:
        for _ in range(_CHECK_ATTEMPTS if options.check else 1):
            result = results[str(row.run)] = await servers.measure(row, options.rounds, options.seconds, other_build)
            _print_row(row, result)
            if not is_missed(row, result):
                break
    return results


def _repeat[T](
    experiment: Callable[[Setup], Awaitable[T]], rounds: int, combine: Callable[[Sequence[T]], T]
) -> Callable[[Setup], Awaitable[T]]:
    """Return an experiment that combines several rounds, because a single run can fall into a slow minute."""

    async def run_rounds(setup: Setup) -> T:
        return combine([await experiment(setup) for _ in range(rounds)])

    return run_rounds


async def _run_experiment[T](
    name: str,
    experiment: Callable[[Setup], Awaitable[T]],
    setup: Setup,
    other_build: Build | None,
    list_results: Callable[[T], Mapping[str, object]],
) -> T:
    """Run one experiment, and print and return this build's results. The other build may fail."""
    own = await experiment(setup)
    other = None
    if other_build is not None:
        try:
            other = list_results(await experiment(replace(setup, build=other_build)))
        except PairvolError as error:
            print(f"{name}: the other build failed: {error}", flush=True)
    _print_figures(list_results(own), other)
    return own


async def _measure_workloads(
    names: Sequence[str], setup: Setup, rounds: int, other_build: Build | None
) -> workloads.Workloads:
    replays = [replay for replay in commits.REPLAYS if str(replay) in names]
    times = await commits.measure(replays, setup, rounds, other_build, partial(print, flush=True))
    figures = {}
    for name, experiment in workloads.EXPERIMENTS.items():
        if name in names:
            count = 1 if name in ("installation", "memory") else rounds  # adding their volumes takes long
            repeated = _repeat(experiment, count, select_medians)
            figures[name] = await _run_experiment(name, repeated, setup, other_build, dict)
    return workloads.Workloads(times, figures)


async def _measure(rows: Sequence[Row], directory: Path, options: argparse.Namespace) -> Report:
    """Run the benchmark, and print each result as soon as it is known."""
    task = asyncio.current_task()
    assert task is not None
    for number in signal.SIGINT, signal.SIGTERM:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    other_build = options.against and Build.installed_in(options.against)
    experiments = _select_experiments(options.scale, scale.EXPERIMENTS, is_all=False)
    workload_names = _select_workloads(options)
    if experiments and not installed_etcd():
        raise UserError("tools are missing: apt-get install etcd-server")
    has_qemu = bool(experiments) or any(row.has_qemu for row in rows)
    programs = await Programs.build(directory, needs_qemu=has_qemu)
    commit = await _describe_commit()
    machine = await _describe_machine(directory)
    report = Report(Origin(commit, await _describe_environment(machine, options, has_qemu=has_qemu)))
    print(f"commit {commit}; {report.origin.environment}", flush=True)

    setup = Setup(THIS_BUILD, directory, programs, options.size, options.seconds)
    if rows:
        async with AsyncExitStack() as stack:
            report.rows = await _measure_rows(rows, Servers(setup, stack), options, other_build)
    for name in experiments:
        report.scale |= await _run_experiment(name, scale.EXPERIMENTS[name], setup, other_build, dict)
    for name in _select_experiments(options.background, background.EXPERIMENTS, is_all=options.all):
        experiment = _repeat(background.EXPERIMENTS[name], options.rounds, Background.select_medians)
        report.background |= await _run_experiment(name, experiment, setup, other_build, Background.list_results)
        report.background_origin = Origin(commit, f"{machine}; {options.rounds} runs per figure")
    if workload_names:
        report.workloads = await _measure_workloads(workload_names, setup, options.rounds, other_build)
        report.workloads_origin = Origin(
            commit, f"{machine}, {await _describe_tgt()}; {options.rounds} runs per figure"
        )
    return report


def _publish(report: Report, options: argparse.Namespace) -> None:
    """Replace the published results, or only the measured part. ``scripts/bench`` then regenerates the pages."""
    if options.background is not None:
        published = Report.load(PUBLISHED)
        report = replace(published, background_origin=report.background_origin, background=report.background)
    elif options.workloads is not None:
        published = Report.load(PUBLISHED)
        report = replace(published, workloads_origin=report.workloads_origin, workloads=report.workloads)
    report.save(PUBLISHED)


def _run(options: argparse.Namespace) -> int:
    if options.seconds is None:
        options.seconds = 0.4 if options.check else 2.0
    if options.rounds < 1 or not 0 < options.seconds <= 60:
        raise UserError("--rounds must be at least 1, and --seconds above 0 and at most 60")
    if not scale.MIN_SIZE <= options.size <= 1:
        raise UserError(f"--size {options.size:g}: must be at least {scale.MIN_SIZE} and at most 1")
    if not os.access(options.directory, os.W_OK):
        raise UserError(f"--directory {options.directory}: not a writable directory")
    if options.publish:
        if options.check or options.only or options.scale is not None or options.background or options.workloads:
            raise UserError(
                "--publish needs complete tables; give it alone, or with a bare --background or --workloads"
            )
        options.all = options.background is None and options.workloads is None
    rows = _select_rows(options)
    with tempfile.TemporaryDirectory(prefix="pairvol-bench-", dir=options.directory.resolve()) as directory:
        report = asyncio.run(_measure(rows, Path(directory), options))
    if options.json:
        report.save(options.json)
    if options.publish:
        _publish(report, options)
    missed = sum(is_missed(row, report.rows[str(row.run)]) for row in rows)
    if options.check:
        print(f"{missed} of {len(rows)} rows missed their limit")
    return 1 if missed else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return its exit status, which --help explains."""
    try:
        return _run(_parser().parse_args(arguments))
    except PairvolError as error:
        print(f"scripts/bench: {error}", file=sys.stderr)
        return 2 if isinstance(error, UserError) else 1
    except OSError as error:
        fix = "; free some space, or choose another --directory" if error.errno == errno.ENOSPC else ""
        print(f"scripts/bench: {error}{fix}", file=sys.stderr)
        return 1
    except asyncio.CancelledError, KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
