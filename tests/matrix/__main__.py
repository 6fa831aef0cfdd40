"""The runner of the matrix: every changing command of pairvol in every adverse state. See tests/README.md."""

import argparse
import asyncio
import contextlib
import math
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

from target.testing.harness import processes
from tests.matrix.cell import Cell, list_cells, run_cell
from tests.matrix.cli_threads import cli_in_threads
from tests.matrix.installation import Property
from tests.matrix.mutants import MUTANTS, is_caught
from tests.matrix.reporting import format_violations, matches
from tests.support.fork_server import ForkServer


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/verify matrix", description=__doc__)
    parser.add_argument(
        "patterns",
        nargs="*",
        metavar="COMMAND/STATE/KIND/SITE",
        help="the cells to run, such as 'snapshot-*/store-full,peer-down'; an omitted part matches all (default: all)",
    )
    parser.add_argument("--list", action="store_true", help="print the selected cells instead of running them")
    parser.add_argument("--sample", type=int, metavar="N", help="run N cells, spread evenly over commands and states")
    parser.add_argument("--seed", type=int, default=0, help="the seed of --sample (default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start nothing new after this time")
    parser.add_argument("--jobs", type=int, default=6, help="the number of concurrent cells (default: %(default)s)")
    parser.add_argument("--mutants", action="store_true", help="check that the cells catch a bug in each shared guard")
    return parser.parse_args()


def _sample(cells: list[Cell], count: int, seed: int) -> list[Cell]:
    """Return random cells. No combination of a command and a state is repeated until all have been used."""
    uses: Counter[tuple[str, str]] = Counter()
    rounds: dict[Cell, int] = {}
    for cell in random.Random(seed).sample(cells, len(cells)):
        uses[cell.invocation.name, cell.state.name] += 1
        rounds[cell] = uses[cell.invocation.name, cell.state.name]
    return sorted(rounds, key=rounds.__getitem__)[:count]


async def _run_and_report(cell: Cell) -> set[Property | None]:
    """Run a cell and print its result. Return the violated properties, or None for a cell that is broken."""
    directory = Path(tempfile.mkdtemp(prefix="matrix-"))
    try:
        violations = await run_cell(cell, directory)
    except Exception as error:
        (directory / "traceback").write_text(traceback.format_exc())
        print(f"BROKEN {cell}  {directory}\n    {' '.join(repr(error).split())[:400]}", flush=True)
        return {None}
    print(
        f"FAILED {cell}  {directory}" if violations else f"ok     {cell}",
        *format_violations(violations),
        sep="\n",
        flush=True,
    )
    if not violations:
        shutil.rmtree(directory)
    return {violated for violated, _ in violations}


async def _run_cells(cells: list[Cell], jobs: int, seconds: float) -> int:
    pending = iter(cells)
    deadline = time.monotonic() + seconds
    results: list[set[Property | None]] = []

    async def work() -> None:
        while time.monotonic() < deadline and (cell := next(pending, None)):
            results.append(await _run_and_report(cell))

    await asyncio.gather(*(work() for _ in range(jobs)))
    counts = Counter(each for result in results for each in result)
    passed = results.count(set())
    failed = len(results) - passed - counts[None]
    total = len(list(list_cells()))
    print(f"{len(results)} of {total} cells run: {passed} passed, {failed} failed, {counts[None]} broken")
    for each in Property:
        print(f"  property {each.value} {each.name:9} is violated in {counts[each]}")
    return int(passed < len(results))


async def _run_mutants() -> int:
    return int(not all(await asyncio.gather(*map(is_caught, MUTANTS))))


def main() -> int:
    """Run the selected cells. Return 0 if all pass, 1 if any fails or is broken, and 2 if a pattern matches nothing."""
    args = _parse_arguments()
    cells = list(list_cells())
    if args.mutants:
        return asyncio.run(_run_mutants())
    for pattern in args.patterns:
        if not any(matches(cell, pattern) for cell in cells):
            print(f"no cell matches {pattern}; see --list", file=sys.stderr)
            return 2
    cells = [cell for cell in cells if any(matches(cell, pattern) for pattern in args.patterns or ["*"])]
    cells = cells if args.sample is None else _sample(cells, args.sample, args.seed)
    if args.list:
        print(*cells, sep="\n")
        return 0
    with contextlib.closing(ForkServer()) as server, cli_in_threads():
        processes.spawn = server.spawn
        return asyncio.run(_run_cells(cells, args.jobs, args.minutes * 60))


if __name__ == "__main__":
    sys.exit(main())
