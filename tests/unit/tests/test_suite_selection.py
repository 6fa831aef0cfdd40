"""``tests/conftest.py``: suite selection, missing requirements, and inherited signal dispositions."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.levels import stages
from tests.levels.sample import select_sample
from tests.levels.suites import Suite

SAMPLE = """
import signal, subprocess, sys
import hypothesis.strategies, pytest

@pytest.fixture
def server(require_tool):
    return require_tool("no-such-tool")

def test_missing_tool(require_tool):
    require_tool("no-such-tool")
def test_missing_tool_in_fixture(server):
    pass
def test_missing_module(require_module):
    require_module("no_such_module")
def test_present(require_tool, require_module):
    assert require_tool("sh").startswith("/") and require_module("struct").calcsize("I") == 4
@hypothesis.given(hypothesis.strategies.just(0))
def test_property_runs_in_both_suites(pytestconfig, number):
    assert hypothesis.settings().max_examples == (100 if pytestconfig.getoption("system") else 25)
@pytest.mark.slow
def test_slow():
    pass
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGTERM])
def test_signal_ends_child(number):
    kill = f"import os; os.kill(os.getpid(), {number})"
    assert subprocess.run([sys.executable, "-S", "-c", kill], capture_output=True).returncode == -number
"""


def as_under_nohup_in_background() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def run_sample(directory: Path, *arguments: str) -> str:
    (directory / "test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "-q", "-c", "pyproject.toml", "-p", "tests.conftest"]
    return subprocess.run(
        [*command, "-p", "no:cacheprovider", f"--basetemp={directory / 'tmp'}", directory, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
        preexec_fn=as_under_nohup_in_background,
    ).stdout


def test_plain_run_leaves_out_system_tests_and_resets_signals(tmp_path: Path) -> None:
    assert "4 passed, 5 deselected in" in run_sample(tmp_path)


def test_missing_requirement_fails_in_system_suite(tmp_path: Path) -> None:
    output = run_sample(tmp_path, "--system", "--suite=system")
    assert "2 failed, 3 passed, 3 deselected, 1 error in" in output
    assert "no-such-tool is missing; `sudo scripts/test --install` installs it" in output


@pytest.mark.slow
def test_selecting_only_system_tests_names_the_option(tmp_path: Path) -> None:
    assert "run with --system" in run_sample(tmp_path, "-k", "test_slow")


def test_sample_follows_the_most_specific_share() -> None:
    sweep = [f"tests/campaigns/fuzz/test_a.py::test_sweep[{number}]" for number in range(9)]
    kept = [
        *(f"tests/unit/test_a.py::test_table[{number}]" for number in range(9)),
        "tests/campaigns/fuzz/test_a.py::test_single",
        "tests/integration/test_a.py::test_first[0]",
        "tests/integration/test_b.py::test_first",
        "tests/integration/management/test_join.py::test_first",
    ]
    rest = [
        "tests/integration/test_a.py::test_first[1]",
        "tests/integration/test_a.py::test_second",
        "tests/integration/management/test_a.py::test_first",
    ]
    assert select_sample([*sweep, *kept, *rest]) == {sweep[4], *kept}


def list_suites(*commands: str) -> list[str]:
    """Return the suites that these commands run, including those of the two scripts that name their own."""
    suites = []
    for command in commands:
        if command == "scripts/verify debian":
            suites += list_suites(*(stage.command for stage in stages.TEST))
        elif command.startswith("scripts/release --trial"):
            suites += list_suites((ROOT / "scripts/packaging/release.py").read_text())
        elif "--collect-only" not in command:
            suites += re.findall(r"--suite[ =](\w+)", command)
    return suites


def test_each_suite_runs_once_in_the_release_check_or_is_a_campaign() -> None:
    in_release = list_suites(*(stage.command for stage in stages.RELEASE))
    (campaigns,) = re.findall(r"^ +(.*)\) run_suite", (ROOT / "scripts/verify").read_text(), re.MULTILINE)
    assert {*in_release, *campaigns.split(" | ")} == set(Suite)
    assert sorted(in_release) == sorted([*set(in_release), Suite.QUICK])  # once with each Python


def test_ci_runs_the_quick_tests_the_system_tests_and_a_failover() -> None:
    suites = set(list_suites(*(stage.command for stage in stages.CI)))
    assert suites == {Suite.QUICK, Suite.SYSTEM, Suite.FAILOVER}


@pytest.mark.slow
def test_suites_divide_a_folder_without_gap_or_overlap() -> None:
    def collect(*options: str) -> list[str]:
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "--collect-only",
            "-p",
            "no:cacheprovider",
            "tests/campaigns/drills",
        ]
        output = subprocess.check_output([*command, *options], cwd=ROOT, text=True, timeout=120)
        return [line for line in output.splitlines() if "::" in line]

    quick = collect("--suite=quick")
    system = collect("--system", "--suite=system")
    campaigns = collect("--system", "--suite=campaigns")
    assert quick and system and campaigns
    assert sorted([*quick, *system, *campaigns]) == sorted(collect("--system"))
