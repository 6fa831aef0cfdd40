"""An interrupted management command completes or is undone by itself. ``scripts/interrupt`` runs all cells."""

import pytest

from target.cli.client import ClientCommand
from target.cli.table import load_commands
from tests.matrix.commands import READ_ONLY_COMMANDS
from tests.simulation.management.invocations import INVOCATIONS, NOT_INTERRUPTED
from tests.simulation.management.mutants import MUTANTS
from tests.simulation.management.sweep import CellResult, Selection, Verdict, sweep

REGRESSIONS = (
    "add-local/power-berlin/9",
    "remove-local/kill-berlin/8",
    "set-group/power-berlin/12",
    "move/kill-berlin/8",
    "restore-secondary/cut-link/20",
    "swap/kill-berlin/3",
)


def run(selection: Selection) -> list[CellResult]:
    return [result for results in sweep(selection) for result in results]


def list_failures(results: list[CellResult]) -> list[str]:
    return [f"{each.name}: {each.problem}" for each in results if each.verdict is Verdict.FAILED]


def test_each_changing_command_is_interrupted_or_has_a_reason() -> None:
    changing = {each.name for each in load_commands() if isinstance(each, ClientCommand)} - READ_ONLY_COMMANDS
    assert {each.command for each in INVOCATIONS} == changing - NOT_INTERRUPTED.keys()
    assert NOT_INTERRUPTED.keys() <= changing


def test_commands_with_several_steps_are_not_left_half_done() -> None:
    results = run(Selection(REGRESSIONS))
    assert list_failures(results) == []
    assert len(results) == len(REGRESSIONS)


@pytest.mark.slow
def test_no_command_is_left_half_done_in_a_sample_of_its_cells() -> None:
    assert list_failures(run(Selection(sample=2))) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught(name: str) -> None:
    assert list_failures(run(Selection((MUTANTS[name].cells,), mutant=name)))
