"""Output and exit status of ``scripts/verify explore``."""

import signal
import subprocess
import sys

import pytest

from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.sample("none")

COMMAND = [sys.executable, "-m", "tests.campaigns.model_check"]


def explore(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=300)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_summary_gives_statistics_and_names_incomplete_scopes() -> None:
    run = explore("--scope", "start", "--scope", "again", "--states", "3000")
    assert (run.returncode, run.stderr) == (0, "")
    cut, last = run.stdout.splitlines()[-2:]
    assert cut == "not complete to their bounds: start"
    assert last.startswith("1 of 2 scopes complete to their bounds, ") and last.endswith("no violation")
    assert "distinct states" in last and "transitions" in last and "I1" in last


def test_violation_prints_trace_and_exits_with_1() -> None:
    run = explore("--variant", "good-before-vote")
    assert run.returncode == 1
    head, *trace = run.stdout.splitlines()
    assert f"VIOLATION after {len(trace)} steps" in head
    assert trace[0].startswith("  1 host ")


def test_list_names_scopes_and_mutants() -> None:
    run = explore("--list")
    assert run.returncode == 0
    assert "scope start: Figure 7" in run.stdout and "mutant two-votes: " in run.stdout


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize(
    "arguments",
    [
        ["--minutes", "0"],
        ["--states", "-1"],
        ["--processes", "0"],
        ["--scope", "x"],
        ["--scope", "start", "--variants"],
    ],
)
@pytest.mark.slow
def test_invalid_arguments_print_error_and_exit_with_2(arguments: list[str]) -> None:
    run = explore(*arguments)
    assert (run.returncode, run.stdout) == (2, "")
    assert run.stderr


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupt_ends_with_130_and_leaves_no_process(number: signal.Signals) -> None:
    command = [*COMMAND, "--scope", "group-stray", "--scope", "three-hosts"]  # takes a minute unless interrupted
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stdout is not None
        assert ": " in process.stdout.readline()  # the searches hold the pipe open as long as they live
        process.send_signal(number)
        process.stdout.read()
        assert process.wait(timeout=30) == 130
