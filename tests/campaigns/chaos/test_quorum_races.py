"""Tests of ``scripts/verify chaos quorum`` and of its checker."""

from functools import partial
from pathlib import Path

import pytest

from target.testing.harness.processes import run_to_end
from tests.campaigns.chaos.active_active.history import EMPTY, Kind, Operation
from tests.campaigns.chaos.quorum.campaign import Fault
from tests.campaigns.chaos.quorum.history import ClusterHistory, Success
from tests.support.client_tools import run_script

pytestmark = pytest.mark.sample("none")

run_races = partial(run_script, "tests.campaigns.chaos", "quorum", "--seed", "1", seconds=280.0)


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_races_with_every_fault_find_no_violation(tmp_path: Path) -> None:
    status, output = await run_races("--races", str(len(Fault)), "--directory", str(tmp_path / "races"))

    assert status == 0, output
    assert all(f": {fault} at " in output for fault in Fault), output


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_renewal_that_is_answered_locally_is_detected(tmp_path: Path) -> None:
    options = "--variant", "renewal-answered-locally", "--fault", "freeze"
    status, output = await run_races(*options, "--directory", str(tmp_path / "races"))

    assert status == 1 and "VIOLATION: two owners" in output, output


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_interrupted_run_prints_its_summary_and_leaves_no_process(tmp_path: Path) -> None:
    status, output = await run_races("--directory", str(tmp_path / "races"), interrupt_after="race 1 ")

    assert status == 130 and "\ntime " in output, output
    assert (await run_to_end(["pgrep", "--full", str(tmp_path)], 10.0)).output == ""


@pytest.mark.slow
@pytest.mark.suite("tools")
@pytest.mark.parametrize("option", ["--races=0", "--seed=-1", "--directory=/dev/null/x"])
async def test_invalid_argument_is_a_usage_error(option: str) -> None:
    status, output = await run_races(option)

    assert status == 2 and option.partition("=")[0] in output and "Traceback" not in output


@pytest.mark.parametrize(
    ("renewed_at", "has_released", "is_violation"), [(3.0, False, True), (3.0, True, False), (5.0, False, False)]
)
def test_win_is_a_violation_only_within_a_tenure(renewed_at: float, has_released: bool, is_violation: bool) -> None:
    violations: list[str] = []
    history = ClusterHistory(lambda invariant, text: violations.append(text))

    history.on_reserved(Success("owner", 0.0, 0.1))
    if has_released:
        history.end_tenure("owner")
    history.on_reserved(Success("rival", 1.0, 1.1))
    history.on_reserved(Success("owner", renewed_at, renewed_at + 0.1))

    assert bool(violations) is is_violation


@pytest.mark.parametrize(("sent_at", "is_violation"), [(2.5, False), (3.5, True)])
def test_write_is_a_violation_if_it_was_sent_after_the_fencing(sent_at: float, is_violation: bool) -> None:
    violations: list[str] = []
    history = ClusterHistory(lambda invariant, text: violations.append(text))
    history.claimed_at["old"] = 1.0
    history.on_reserved(Success("new", 2.0, 3.0))

    history.check_not_fenced("old", sent_at, "wrote")

    assert bool(violations) is is_violation


def test_lost_write_is_a_violation() -> None:
    violations: list[str] = []
    history = ClusterHistory(lambda invariant, text: violations.append(text))
    history.blocks[1, 0].append(Operation("old", Kind.WRITE, 7, EMPTY, 0.0, 1.0))
    history.blocks[1, 0].append(Operation("new", Kind.READ, EMPTY, EMPTY, 2.0, 3.0))

    history.check_blocks()

    assert "lost write" in violations[0]
