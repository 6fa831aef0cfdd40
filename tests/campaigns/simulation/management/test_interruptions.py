"""An interrupted command completes or is undone by itself. ``scripts/verify interrupt`` runs all cells."""

import re

import pytest

from target.cli.table import load_commands
from target.command_framework.client import ConnectedCommand
from tests.campaigns.simulation.management.invocations import INVOCATIONS, NOT_INTERRUPTED, READ_ONLY_COMMANDS
from tests.campaigns.simulation.management.mutants import MUTANTS
from tests.campaigns.simulation.management.sweep import CellResult, Selection, Verdict, sweep
from tests.support.managed_sites import run_module

pytestmark = pytest.mark.sample("none")

_SCENARIOS = "tests.campaigns.simulation.management.scenarios"
REGRESSIONS = (
    "add-local/power-berlin/9",
    "remove-local/kill-berlin/8",
    "remove-scheduled/kill-berlin/28",
    "remove-scheduled/cut-link/1",
    "set-group/power-berlin/12",
    "move/kill-berlin/8",
    "restore-local/kill-berlin/3",
    "restore-secondary/cut-link/20",
    "swap/kill-berlin/3",
    "rekey-link/cut-link/12",
    "link-address-peer/power-berlin/6",
)


def run(selection: Selection) -> list[CellResult]:
    return [result for results in sweep(selection) for result in results]


def list_failures(results: list[CellResult]) -> list[str]:
    return [f"{each.name}: {each.problem}" for each in results if each.verdict is Verdict.FAILED]


def test_each_changing_command_is_interrupted_or_has_a_reason() -> None:
    changing = {each.name for each in load_commands() if isinstance(each, ConnectedCommand)} - READ_ONLY_COMMANDS
    assert {each.command for each in INVOCATIONS} == changing - NOT_INTERRUPTED.keys()
    assert NOT_INTERRUPTED.keys() <= changing


def test_commands_with_several_steps_are_not_left_half_done() -> None:
    results = run(Selection(REGRESSIONS))
    assert list_failures(results) == []
    assert len(results) == len(REGRESSIONS)


@pytest.mark.suite("commands")
@pytest.mark.slow
def test_no_command_is_left_half_done_in_a_sample_of_its_cells() -> None:
    assert list_failures(run(Selection(sample=1))) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
async def test_stored_intent_respects_what_an_operator_does_before_the_repair() -> None:
    assert await run_module(_SCENARIOS) == (0, "", "")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if not mutant.cells])
async def test_mutant_is_caught_by_a_scenario(name: str) -> None:
    status, output, errors = await run_module(_SCENARIOS, name)
    assert (status, errors) == (1, "")
    assert re.search(MUTANTS[name].problem, output), output


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.cells])
def test_mutant_is_caught_by_a_cell(name: str) -> None:
    mutant = MUTANTS[name]

    results = run(Selection((mutant.cells,), mutant=name, stop_at=mutant.problem))

    assert re.search(mutant.problem, results[-1].problem), list_failures(results)
