"""The command line of ``scripts/bench``."""

import argparse
import asyncio
import os
import platform
import re
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

from scripts.benchmark import operations, scale
from scripts.benchmark.builds import THIS_BUILD, Build
from scripts.benchmark.programs import Programs, output_of
from scripts.benchmark.report import Report, is_missed
from scripts.benchmark.rows import CHECK_ROWS, GIB, MAIN_ROWS, OTHER_ROWS, Row, Volume
from scripts.benchmark.servers import Result, Servers
from scripts.harness.witness import installed_etcd
from storage_model.errors import PairvolError, UserError

_CHECK_ATTEMPTS = 4
"""How often --check measures a row before it fails. A regression fails every attempt; a busy machine rarely does."""
_RESERVES = 200
_HEADER = (
    f"{'default: 4 KiB random, depth 32, over 128 MiB':62}"
    f"{'IOPS':>8}{'median µs':>11}{'p99 µs':>9}{'reference':>11}{'ratio':>7}{'goal':>6}"
)
_DESCRIPTION = """\
Measure pairvol under the loads of a cluster (about 9 minutes). The reference is tgt with one unreplicated file or, over
the 2 ms link, the physical limit of one command per round trip and queue slot. The loads at the primary also run on a
replicating QEMU. The figures are medians of the rounds.
"""
_EPILOG = """\
scripts/bench --publish runs --all and puts the results into the documentation.

exit status: 0 success, even if a goal was missed; 1 a limit of --check was missed, or a measurement failed;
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
    extent.add_argument("--all", action="store_true", help="add other loads, copies, RESERVE and --scale (17 minutes)")
    extent.add_argument("--check", action="store_true", help="test wide regression limits, for CI (1 minute)")
    extent.add_argument("--only", nargs="+", metavar="TEXT", help="run the rows whose names contain any of these texts")
    extent.add_argument(
        "--scale",
        nargs="*",
        choices=list(scale.EXPERIMENTS),
        metavar="NAME",
        help=f"measure the cost as work grows (5 minutes), or only some of: {', '.join(scale.EXPERIMENTS)}",
    )
    parser.add_argument(
        "--size", type=float, default=1, metavar="SHARE", help="shrink --scale; 0.1 has 100 volumes instead of 1,000"
    )
    parser.add_argument(
        "--against", type=Path, metavar="BIN", help="also measure the build whose commands are in the directory BIN"
    )
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="rounds per row (default: %(default)s)")
    parser.add_argument("--seconds", type=float, metavar="S", help="duration of a run (default: 2; 0.4 with --check)")
    parser.add_argument(
        "--directory", type=Path, default=Path("/var/tmp"), help="place of the volumes (default: %(default)s)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    return parser


def _select_rows(options: argparse.Namespace) -> Sequence[Row]:
    """Return the rows that the options select. Raises UserError."""
    every = MAIN_ROWS + OTHER_ROWS
    if options.scale is not None:
        return ()
    if not options.only:
        return CHECK_ROWS if options.check else every if options.all else MAIN_ROWS
    for text in options.only:
        if not any(text in str(row.run) for row in every):
            raise UserError(f"--only {text}: no row has that in its name; one name is '{every[1].run}'")
    return [row for row in every if any(text in str(row.run) for text in options.only)]


async def _describe_environment(directory: Path, options: argparse.Namespace, *, has_qemu: bool) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    file_system = (await output_of("df", "--output=fstype", directory)).split()[-1]
    qemu = f", QEMU {(await output_of('qemu-nbd', '--version')).split()[1]}" if has_qemu else ""
    return (
        f"{os.cpu_count()} cores of {model[1] if model else platform.machine()}, {file_system}; "
        f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}, "
        f"tgt {(await output_of('tgtd', '--version')).strip()}{qemu}; "
        f"runs of {options.seconds:g} s, {options.rounds} per figure"
    )


def _print_row(row: Row, result: Result) -> None:
    goal = "" if row.goal is None else f"{row.goal:6g}{'  missed' * is_missed(row, result)}"
    figures = f"{result.iops:8.0f}{result.median_us:11.0f}{result.p99_us:9.0f}{result.reference_iops:11.0f}"
    print(f"{row.run!s:62}{figures}{result.ratio:7.2f}{goal}", flush=True)
    if row.reference is not None and row.reference.volume is not Volume.TGT:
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


async def _measure_operations(build: Build, directory: Path, programs: Programs) -> dict[str, str]:
    copies = await operations.copies(build, directory / build.name, programs, GIB)
    return copies | await operations.reserves(build, directory / build.name, _RESERVES)


async def _measure_scale(name: str, setup: scale.Setup, other_build: Build | None) -> scale.Figures:
    """Run one experiment, and return this build's figures. The other build may fail, because it may not scale."""
    own = await scale.EXPERIMENTS[name](setup)
    other = None
    if other_build is not None:
        try:
            other = await scale.EXPERIMENTS[name](replace(setup, build=other_build))
        except PairvolError as error:
            print(f"{name}: the other build failed: {error}", flush=True)
    _print_figures(own, other)
    return own


async def _measure(rows: Sequence[Row], directory: Path, options: argparse.Namespace) -> Report:
    """Run the benchmark, and print each result as soon as it is known."""
    task = asyncio.current_task()
    assert task is not None
    for number in signal.SIGINT, signal.SIGTERM:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    other_build = options.against and Build.installed_in(options.against)
    builds = [THIS_BUILD, other_build] if other_build else [THIS_BUILD]
    experiments = options.scale or (scale.EXPERIMENTS if options.all or options.scale is not None else ())
    if experiments and not installed_etcd():
        raise UserError("tools are missing: apt-get install etcd-server")
    has_qemu = bool(experiments) or any(row.has_qemu for row in rows)
    programs = await Programs.build(directory, needs_qemu=has_qemu)
    report = Report(await _describe_environment(directory, options, has_qemu=has_qemu))
    print(report.environment, flush=True)
    if rows:
        async with AsyncExitStack() as stack:
            report.rows = await _measure_rows(rows, Servers(directory, programs, stack), options, other_build)
    if options.all:
        report.operations, *others = [await _measure_operations(build, directory, programs) for build in builds]
        _print_figures(report.operations, *others)
    for name in experiments:
        setup = scale.Setup(THIS_BUILD, directory, programs, options.size, options.seconds)
        report.scale |= await _measure_scale(name, setup, other_build)
    return report


def _run(options: argparse.Namespace) -> int:
    if options.seconds is None:
        options.seconds = 0.4 if options.check else 2.0
    if options.rounds < 1 or not 0 < options.seconds <= 60:
        raise UserError("--rounds must be at least 1, and --seconds above 0 and at most 60")
    if not scale.MIN_SIZE <= options.size <= 1:
        raise UserError(f"--size {options.size:g}: must be at least {scale.MIN_SIZE} and at most 1")
    if not os.access(options.directory, os.W_OK):
        raise UserError(f"--directory {options.directory}: not a writable directory")
    rows = _select_rows(options)
    with tempfile.TemporaryDirectory(prefix="pairvol-bench-", dir=options.directory.resolve()) as directory:
        report = asyncio.run(_measure(rows, Path(directory), options))
    if options.json:
        report.save(options.json)
    missed = sum(is_missed(row, report.rows[str(row.run)]) for row in rows)
    if rows:
        print(f"{missed} of {len(rows)} rows missed their goal")
    return 1 if options.check and missed else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return its exit status, which --help explains."""
    try:
        return _run(_parser().parse_args(arguments))
    except PairvolError as error:
        print(f"scripts/bench: {error}", file=sys.stderr)
        return 2 if isinstance(error, UserError) else 1
    except (asyncio.CancelledError, KeyboardInterrupt):
        return 130


if __name__ == "__main__":
    sys.exit(main())
