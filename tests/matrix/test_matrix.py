"""The completeness of the command matrix, and the sample of it that ``scripts/verify tools`` runs."""

from collections.abc import Callable

import pytest

from target.cli.table import load_commands
from target.command_line.client import ConnectedCommand
from target.testing.harness.processes import ROOT, run_to_end
from tests.matrix.cell import list_cells
from tests.matrix.commands import INVOCATIONS, READ_ONLY_COMMANDS
from tests.matrix.mutants import MUTANTS, Mutant

SAMPLE = (
    *(each.cell for each in MUTANTS),
    "host-add/peer-down/active_active/paris",
    "host-remove/peer-restored/replicated/berlin",
    "witness-set/peer-restored/active_active/berlin",
    "volume-add/peer-stopped-2/active_active/berlin",
    "volume-erase/host-dead/active_active/berlin",
    "volume-regroup/peer-restored/active_active/berlin",
    "volume-regroup/peer-stopped-1/active_active/berlin",
    "volume-move/store-missing/active_active/paris",
    "snapshot-delete-oldest/store-full/encrypted/berlin",
    "snapshot-restore-oldest/store-nearly-full/active_active/berlin",
    "snapshot-restore-newest/store-hung/replicated/paris",
    "snapshot-restore-newest/with-export/quorum/berlin",
    "cci-delete/store-failing/replicated/berlin",
    "takeover/peer-cut-off/replicated/paris",
    "resync-from/healthy/active_active/paris",
    "backup-run/vault-hung/replicated/berlin",
    "backup-run/vault-restored/active_active/berlin",
    "backup-restore/vault-full/active_active/paris",
    "backup-restore-as/host-dead/active_active/berlin",
    "backup-promote/vault-slow/active_active/berlin",
    "backup-remove/vault-down/local/berlin",
    "swap/vault-slow/active_active/paris",
)
"""The cells of the mutants, and some for each part that can be in an adverse state."""


def test_each_command_has_an_invocation_or_is_read_only() -> None:
    on_arrays = {each.name for each in load_commands() if isinstance(each, ConnectedCommand)}
    assert on_arrays == {each.command for each in INVOCATIONS} | READ_ONLY_COMMANDS


def test_names_of_cells_are_unique_and_include_the_sample() -> None:
    names = [str(cell) for cell in list_cells()]
    assert len(names) == len(set(names)) and set(SAMPLE) <= set(names)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_matches_the_source(mutant: Mutant) -> None:
    assert (ROOT / mutant.file).read_text().count(mutant.original) == 1


def test_mutant_is_caught_only_by_its_violation_and_without_a_crash() -> None:
    mutant = MUTANTS[0]._replace(violation="NO_LOSS: db has changed")
    expected = "FAILED cell\n    3 NO_LOSS: db has changed\n"

    assert mutant.is_caught_in(expected)
    assert not mutant.is_caught_in("FAILED cell\n    5 RECOVERS: berlin is not healthy\n")
    assert not mutant.is_caught_in(expected + "    1 ENDS: berlin.log has a traceback\n")


async def test_sample_has_no_violation(require_root: None, require_tool: Callable[[str], str]) -> None:
    require_tool("bindfs")
    done = await run_to_end([str(ROOT / "scripts" / "verify"), "matrix", "--jobs", "2", *SAMPLE], 600.0)
    assert done.status == 0, done.output + done.error
