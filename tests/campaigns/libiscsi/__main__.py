"""The command line of ``scripts/verify libiscsi``: run libiscsi's suite on every kind of volume."""

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from tests.campaigns.libiscsi import matrix
from tests.campaigns.libiscsi.kinds import KINDS, Kind
from tests.campaigns.libiscsi.suite_run import TEST_TIMEOUT_SECONDS, KindRun, Tool, list_tests, run_kind

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
TOOL = "iscsi-test-cu"


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/verify libiscsi",
        description=f"Run libiscsi's {TOOL} against a new array for each kind of volume, and print a table of results.",
        epilog="exit status: 0 no test failed, and each ran unskipped on at least one of the kinds; 1 otherwise;"
        " 2 invalid arguments, or the tool is not installed; 130 interrupted",
    )
    kinds = [kind.name for kind in KINDS]
    parser.add_argument(
        "--kind", action="append", choices=kinds, metavar="KIND", help=f"one of {', '.join(kinds)}; repeatable"
    )
    parser.add_argument(
        "--volume", metavar="VOLUME", help="also test (and overwrite) this 64 MiB volume, such as rbd=POOL/IMAGE"
    )
    parser.add_argument("--suite", action="append", metavar="SUITE", help=f"a suite from {TOOL} --list; repeatable")
    parser.add_argument("--jobs", type=int, default=len(KINDS), help="kinds to test concurrently (default: all)")
    parser.add_argument(
        "--lun", type=int, choices=range(256), metavar="LUN", help="serve every kind at this LUN (default: 0 to 7)"
    )
    parser.add_argument(
        "--test-timeout",
        type=float,
        default=TEST_TIMEOUT_SECONDS,
        metavar="SECONDS",
        help="fail a test that takes longer, and continue with the next (default: %(default)g)",
    )
    parser.add_argument("--directory", type=Path, help="keep volumes, logs and the tool's output in this new directory")
    return parser


async def _run_kinds(
    tool: Tool, kinds: Sequence[Kind], tests: Sequence[str], jobs: int, directory: Path
) -> list[KindRun]:
    job_slots = asyncio.Semaphore(max(jobs, 1))

    async def run(kind: Kind) -> KindRun:
        async with job_slots:
            found = await run_kind(tool, kind, tests, directory)
            print(f"{kind.name}: done", file=sys.stderr, flush=True)
            return found

    return await asyncio.gather(*(run(kind) for kind in kinds))


async def _report(tool: str, options: argparse.Namespace, directory: Path) -> bool:
    """Run the selected tests and print the report. Return True if it lists no problem."""
    kinds = [kind for kind in KINDS if options.kind is None or kind.name in options.kind]
    kinds += [Kind("given", options.volume, single=True)] if options.volume else []
    if options.lun is not None:
        kinds = [replace(kind, lun=options.lun) for kind in kinds]
    tests = await list_tests(tool)
    if options.suite is not None:
        for suite in options.suite:
            if not any(test.startswith(f"{suite}.") for test in tests):
                raise UserError(f"--suite {suite}: {TOOL} has no such suite (see {TOOL} --list)")
        tests = [test for test in tests if test.partition(".")[0] in options.suite]
    found = await _run_kinds(Tool(tool, options.test_timeout), kinds, tests, options.jobs, directory)
    runs = {kind.name: run for kind, run in zip(kinds, found, strict=True)}
    results = {name: run.results for name, run in runs.items()}
    print(*matrix.table(tests, results), sep="\n")
    sections = {
        "failed": matrix.failures(tests, results),
        "ran unskipped on no kind": matrix.never_run(tests, results),
        "array or tool errors": [f"{name}: {fault}" for name, run in runs.items() for fault in run.faults],
    }
    for title, lines in sections.items():
        print(f"\n{title}: {len(lines)}", *(f"  {line}" for line in lines), sep="\n")
    print(f"\n{len(tests)} tests, {len(kinds)} kinds: {'FAILED' if any(sections.values()) else 'passed'}")
    return not any(sections.values())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the suite and return the exit status, which --help explains."""
    options = _arguments().parse_args(arguments)
    try:
        tool = shutil.which(TOOL)
        if tool is None:
            raise UserError(f"{TOOL} is not installed (Debian: libiscsi-bin)")
        with _directory(options.directory) as directory:
            return 0 if asyncio.run(_report(tool, options, directory)) else _FAILED
    except UserError as error:
        print(f"scripts/verify libiscsi: {error}", file=sys.stderr)
        return _USAGE


@contextmanager
def _directory(wanted: Path | None) -> Iterator[Path]:
    if wanted is None:
        with tempfile.TemporaryDirectory(prefix="pairvol-suites-") as directory:
            yield Path(directory)
        return
    try:
        wanted.mkdir(parents=True)
    except OSError as error:
        raise UserError(f"--directory {wanted}: {error.strerror}") from None
    yield wanted.resolve()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(_INTERRUPTED)
