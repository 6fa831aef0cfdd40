"""The cells of the sweeps of commands and of stops, their parallel execution, and the verdict on each."""

import multiprocessing
import re
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import cache, partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from tests.campaigns.simulation.management.cell import CellFailed, Fault, Lab, Outcome
from tests.campaigns.simulation.management.invocations import INVOCATIONS, Invocation
from tests.campaigns.simulation.management.mutants import apply_mutant
from tests.campaigns.simulation.management.stops import STOPS, Stop, StopOutcome
from tests.campaigns.simulation.management.world import World


class Verdict(StrEnum):
    COMPLETED = "completed"
    UNDONE = "undone"
    SERVED = "served"
    EXCUSED = "excused"
    FAILED = "FAILED"


@dataclass(frozen=True, slots=True)
class CellResult:
    """The verdict on the cell ``COMMAND/FAULT/STEP``. ``problem`` is the reason for a failure or an excuse."""

    name: str
    verdict: Verdict
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Selection:
    """The cells that match one of the shell ``patterns``, of which each command runs ``sample`` if that is not 0."""

    patterns: tuple[str, ...] = ("*",)
    sample: int = 0
    seed: int = 0
    mutant: str | None = None
    stop_at: str | None = None
    """A regular expression. The first problem that matches it ends the sweep of its command."""
    are_stops: bool = False
    """Whether the cells are those of planned stops, and not of commands."""

    def list_subjects(self) -> list[Invocation | Stop]:
        names = [pattern.partition("/")[0] for pattern in self.patterns]
        subjects: Sequence[Invocation | Stop] = STOPS if self.are_stops else INVOCATIONS
        return [each for each in subjects if any(fnmatchcase(each.name, name) for name in names)]

    def list_cells[FaultT: StrEnum](self, name: str, faults: Sequence[FaultT], steps: int) -> list[tuple[FaultT, int]]:
        """Return the fault and the step of each selected cell of the command or stop ``name``, which has ``steps``."""
        patterns = [pattern + "/*" * (2 - pattern.count("/")) for pattern in self.patterns]
        cells = [
            (fault, step)
            for fault in faults
            for step in range(1, steps + 1)
            if any(fnmatchcase(f"{name}/{fault}/{step}", pattern) for pattern in patterns)
        ]
        if not 0 < self.sample < len(cells):
            return cells
        return sorted(Random(f"{self.seed} {name}").sample(cells, self.sample))


def judge(name: str, invocation: Invocation, undisturbed: Outcome, outcome: Outcome) -> CellResult:
    """Compare the state after an interrupted command with those before and after the ``undisturbed`` one."""
    if outcome.after == undisturbed.after:
        return CellResult(name, Verdict.COMPLETED)
    if outcome.after != undisturbed.before:
        found = outcome.after.items()
        nearest = min(undisturbed.after, undisturbed.before, key=lambda state: len(state.items() ^ found))
        subjects = sorted({subject for subject, _ in nearest.items() ^ found})
        differences = "; ".join(f"{each}: {outcome.after.get(each)!r}, not {nearest.get(each)!r}" for each in subjects)
        label = "after" if nearest is undisturbed.after else "before"
        return CellResult(name, Verdict.FAILED, f"half done; unlike the state {label} the command: {differences}")
    if outcome.status == invocation.success:
        return CellResult(name, Verdict.FAILED, "the command reported success, but had no effect")
    return CellResult(name, Verdict.UNDONE)


@cache
def _get_lab(directory: str, verbose: bool) -> Lab:
    """Return the installation of this process."""
    return Lab(Path(mkdtemp(dir=directory)), verbose=verbose)


def run_in_lab(directory: str, scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    """Run ``scenario`` on the installation of this process, which is in ``directory``. Raises CellFailed."""
    _get_lab(directory, False).run_scenario(scenario)


def _sweep_subject(job: tuple[Invocation | Stop, Selection, str, bool]) -> list[CellResult]:
    subject, selection, directory, verbose = job
    lab = _get_lab(directory, verbose)
    if isinstance(subject, Stop):
        return _sweep_stop(lab, subject, selection, verbose)
    return _sweep_command(lab, subject, selection)


def _sweep_stop(lab: Lab, stop: Stop, selection: Selection, verbose: bool) -> list[CellResult]:
    results = []

    def run(name: str, scenario: Callable[[World], Coroutine[Any, Any, StopOutcome]]) -> int:
        try:
            outcome = lab.run_scenario(scenario, verbose=verbose, backup=lab.empty)
        except CellFailed as error:
            outcome = StopOutcome(0, [str(error)], None)

        if not outcome.problems:
            results.append(CellResult(name, Verdict.SERVED))
        elif outcome.excuse is not None:
            results.append(CellResult(name, Verdict.EXCUSED, outcome.excuse))
        else:
            results.append(CellResult(name, Verdict.FAILED, "; ".join(outcome.problems)))
        return outcome.steps

    steps = run(stop.name, partial(stop.run, None, 0))
    for fault, step in selection.list_cells(stop.name, stop.faults, steps):
        run(f"{stop.name}/{fault}/{step}", partial(stop.run, fault, step))
    return results


def _sweep_command(lab: Lab, invocation: Invocation, selection: Selection) -> list[CellResult]:
    faults = [each for each in Fault if invocation.needs_vault or not each.needs_vault]
    results = []
    with apply_mutant(selection.mutant):
        try:
            undisturbed = lab.run(invocation)
        except CellFailed as error:
            return [CellResult(invocation.name, Verdict.FAILED, f"without a fault: {error}")]
        if undisturbed.status != invocation.success:
            return [CellResult(invocation.name, Verdict.FAILED, f"without a fault: exit status {undisturbed.status}")]
        if problems := [each for each in undisturbed.after.values() if "not_created" in each or "differ" in each]:
            return [CellResult(invocation.name, Verdict.FAILED, f"without a fault: {problems[0]}")]
        for fault, step in selection.list_cells(invocation.name, faults, undisturbed.steps):
            name = f"{invocation.name}/{fault}/{step}"
            try:
                results.append(judge(name, invocation, undisturbed, lab.run(invocation, fault, step)))
            except CellFailed as error:
                results.append(CellResult(name, Verdict.FAILED, str(error)))
            if selection.stop_at is not None and re.search(selection.stop_at, results[-1].problem):
                break
    return results


def sweep(selection: Selection, jobs: int = 1, *, verbose: bool = False) -> Iterator[Sequence[CellResult]]:
    """Yield the results of each selected command or stop. With ``verbose``, each cell prints its journal."""
    with TemporaryDirectory(prefix="pairvol-interrupt-") as directory:
        work = [(subject, selection, directory, verbose) for subject in selection.list_subjects()]
        # The workers have no threads, so they can fork. They ignore Ctrl-C, and the parent terminates them.
        context = multiprocessing.get_context("spawn")
        with context.Pool(min(jobs, len(work)), signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
            yield from pool.imap(_sweep_subject, work)
