"""``scripts/verify clusters``: inject faults under cluster software, and print the outcomes as a Markdown table."""

import argparse
import asyncio
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from target.testing.harness.processes import ProcessFailed
from target.testing.harness.waiting import WaitTimeout
from tests.system.clusters.cluster import KINDS, GuestCluster, System
from tests.system.clusters.faults import FAULTS, Outcome, can_suffer, suffer
from tests.system.clusters.table import row, table
from tests.system.linux.guest import StepFailed
from tests.system.linux.guest_files import GuestFiles, GuestFilesMissing

type Cell = tuple[str, str]
"""One test case: (cluster name, fault name)."""


class Runs:
    """Queue of test cases, shared by the workers, and the outcomes so far."""

    def __init__(self, cells: list[Cell], files: Mapping[System, GuestFiles], directory: Path) -> None:
        self.outcomes: dict[Cell, list[Outcome]] = defaultdict(list)
        self.failures: list[str] = []
        self._cells = cells
        self._files = files
        self._directory = directory
        self._clusters = 0

    async def work(self) -> None:
        """Run queued test cases, reusing the cluster until a case fails or needs a different kind."""
        cluster: GuestCluster | None = None
        name = ""
        try:
            while self._cells:
                cell = self._cells.pop(0)
                try:
                    if cluster is None or cell[0] != name:
                        if cluster is not None:
                            await cluster.stop()
                        cluster = None
                        name = cell[0]
                        cluster = await self._start(name)
                    outcome = await suffer(cluster, cell[1])
                except (AssertionError, ProcessFailed, StepFailed, WaitTimeout) as error:
                    self.failures.append(f"{', '.join(cell)}: {error}")
                    print(self.failures[-1], file=sys.stderr)
                    if cluster is not None:
                        await cluster.stop()
                    cluster = None
                    continue
                self.outcomes[cell].append(outcome)
                restarted = "".join(f" host {'AB'[host]} had to be restarted;" for host in sorted(outcome.restarted))
                print(f"{row(*cell, [outcome])}{restarted} {len(self._cells)} to begin", file=sys.stderr)
        finally:
            if cluster is not None:
                await cluster.stop()

    async def _start(self, name: str) -> GuestCluster:
        self._clusters += 1
        directory = self._directory / str(self._clusters)
        directory.mkdir()
        return await GuestCluster.start(KINDS[name], self._files[KINDS[name].system], directory)


async def _run(options: argparse.Namespace, directory: Path) -> int:
    clusters = options.cluster or KINDS
    faults = options.fault or FAULTS
    cells = [(cluster, fault) for cluster in clusters for _ in range(options.runs) for fault in faults]
    cells = [(cluster, fault) for cluster, fault in cells if can_suffer(KINDS[cluster], fault)]
    with ExitStack() as stack:
        systems = {KINDS[cluster].system for cluster, _ in cells}
        files = {system: stack.enter_context(system.files()) for system in systems}
        runs = Runs(cells, files, directory)
        await asyncio.gather(*(runs.work() for _ in range(options.jobs)))
    print(table(runs.outcomes))
    return int(bool(runs.failures) or any(not outcome.sound for cell in runs.outcomes.values() for outcome in cell))


@contextmanager
def _directory(requested: Path | None) -> Iterator[Path]:
    """Yield the working directory. Its path must be short, because the guest kernels create a socket in it."""
    if requested is not None:
        requested.mkdir(parents=True)
        yield requested.resolve()
        return
    with tempfile.TemporaryDirectory(prefix="pairvol-clusters-") as directory:
        yield Path(directory)


def main() -> int:
    """Run the selected test cases and return the exit status (listed in --help)."""
    parser = argparse.ArgumentParser(
        prog="scripts/verify clusters",
        description="Two hosts with real Linux kernels and cluster software, one at each site of an active/active pair."
        " Arrays, hosts, sites, the link and the witness fail, while numbered records are written.",
        epilog="exit status: 0 passed; 1 lost record, two writers or failed run; 2 invalid arguments",
    )
    parser.add_argument("--cluster", action="append", choices=KINDS, metavar="NAME", help="; ".join(KINDS))
    parser.add_argument("--fault", action="append", choices=FAULTS, metavar="NAME", help="; ".join(FAULTS))
    parser.add_argument("--runs", type=int, default=1, metavar="N", help="number of runs per fault")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="number of clusters to run in parallel")
    parser.add_argument("--directory", type=Path, metavar="DIR", help="keep volumes and logs in DIR (must not exist)")
    options = parser.parse_args()
    if options.directory is not None and options.directory.exists():
        parser.error(f"{options.directory} exists already")
    if os.geteuid() != 0:
        print("scripts/verify clusters needs root: it makes network namespaces and TAP devices", file=sys.stderr)
        return 2
    with _directory(options.directory) as directory:
        try:
            return asyncio.run(_run(options, directory))
        except GuestFilesMissing as error:
            print(f"scripts/verify clusters: cannot fetch the guests' packages: {error}", file=sys.stderr)
            return 1


if __name__ == "__main__":
    sys.exit(main())
