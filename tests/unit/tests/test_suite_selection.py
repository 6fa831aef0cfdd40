"""``tests/conftest.py``: suite selection, missing requirements, and inherited signal dispositions."""

import re
import signal
import subprocess
import sys
from itertools import groupby
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.levels import stages
from tests.levels.suites import Suite, can_have_tests

pytestmark = pytest.mark.sample("none")  # most tests start pytest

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


def collect(directory: Path, files: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    """Write the test files, in which ``MARK`` stands for ``pytest.mark``, and list their selected tests."""
    for name, text in files.items():
        (directory / name).write_text("import pytest\n" + text.replace("MARK", "pytest.mark"))
    options = "-c", "pyproject.toml", f"--rootdir={directory}", "-p", "tests.conftest", "-p", "no:cacheprovider"
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", *options, directory, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)


def list_selected(directory: Path, files: dict[str, str], *arguments: str) -> list[str]:
    collected = collect(directory, files, *arguments)
    assert collected.returncode == 0, collected
    return [line for line in collected.stdout.splitlines() if "::" in line]


MARKED = {
    "test_a.py": """
pytestmark = MARK.sample("none")
def test_left_out(): pass
@MARK.sample("one case")
@MARK.parametrize("n", [0, 1, 2])
def test_sweep(n): pass
@MARK.sample("all")
@MARK.parametrize("n", [0, 1])
def test_table(n): pass
""",
    "test_b.py": """
pytestmark = MARK.suite("linux")
def test_fast(): pass
@MARK.slow
class TestGuest:
    @MARK.parametrize("n", [0, pytest.param(1, marks=MARK.suite("upgrade", "hosts"))])
    def test_login(self, n): pass
""",
    "test_c.py": """
pytestmark = MARK.slow
def test_unmarked(): pass
""",
}


@pytest.mark.parametrize(
    ("suite", "expected"),
    [
        ("quick", ["test_sweep[1]", "test_table[0]", "test_table[1]", "test_fast"]),
        ("system", ["test_left_out", "test_sweep[0]", "test_sweep[2]", "test_unmarked"]),
        ("linux", ["test_login[0]", "test_login[1]"]),
        ("hosts", ["test_login[1]"]),
    ],
)
def test_marks_assign_each_test_to_its_suites(tmp_path: Path, suite: str, expected: list[str]) -> None:
    selected = list_selected(tmp_path, MARKED, "--system", f"--suite={suite}")
    assert [test.rpartition("::")[2] for test in selected] == expected


@pytest.mark.parametrize("suite", ["quick", "hosts"])
def test_file_without_tests_of_the_suite_is_not_imported(tmp_path: Path, suite: str) -> None:
    files = MARKED | {"test_d.py": 'pytestmark = MARK.sample("none")\nraise ImportError'}
    assert list_selected(tmp_path, files, "--system", f"--suite={suite}")


@pytest.mark.parametrize(
    ("mark", "message"),
    [
        ('MARK.suite("host")', "unknown suite 'host'; use one of system, "),
        ('MARK.sample("one")', 'give one of "all", "one case", "none"'),
        ('[MARK.slow, MARK.suite("HOSTS".lower())]', "is in the suite hosts, but its file does not show that"),
    ],
)
def test_mark_with_which_a_test_could_run_nowhere_is_an_error(tmp_path: Path, mark: str, message: str) -> None:
    collected = collect(tmp_path, {"test_a.py": f"pytestmark = {mark}\ndef test_a(): pass"})
    assert collected.returncode == pytest.ExitCode.USAGE_ERROR and message in collected.stderr


def test_shuffle_is_repeatable_and_keeps_files_and_classes_together(tmp_path: Path) -> None:
    text = """
@MARK.parametrize("n", range(5))
def test_function(n): pass
class TestClass:
    @MARK.parametrize("n", range(5))
    def test_method(self, n): pass
"""
    files = {f"test_{name}.py": text for name in "abcde"}
    first, again, other = (list_selected(tmp_path, files, f"--shuffle={seed}") for seed in (0, 0, 1))
    assert first == again != other and sorted(first) == sorted(other) and len(set(first)) == 50

    order_of_files = [file for file, _ in groupby(test.partition("::")[0] for test in first)]
    assert sorted(order_of_files) == list(files) != order_of_files
    parents = [parent for parent, _ in groupby(test.rpartition("::")[0] for test in first)]
    assert sum(parent.endswith("TestClass") for parent in parents) == len(files)
    methods = [test for test in first if test.startswith("test_a.py::TestClass")]
    assert methods != sorted(methods)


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


@pytest.mark.sample("all")
def test_each_suite_runs_once_in_the_release_check_or_is_a_campaign() -> None:
    in_release = list_suites(*(stage.command for stage in stages.RELEASE))
    (campaigns,) = re.findall(r"^ +(.*)\) run_suite", (ROOT / "scripts/verify").read_text(), re.MULTILINE)
    assert {*in_release, *campaigns.split(" | ")} == set(Suite)
    assert sorted(in_release) == sorted([*set(in_release), Suite.QUICK])  # once with each Python


@pytest.mark.sample("all")
def test_ci_runs_the_quick_tests_the_system_tests_and_a_failover() -> None:
    suites = set(list_suites(*(stage.command for stage in stages.CI)))
    assert suites == {Suite.QUICK, Suite.SYSTEM, Suite.FAILOVER}


@pytest.mark.sample("all")
def test_each_campaign_has_its_part_in_the_release_check_or_a_reason() -> None:
    campaigns = re.findall(r"^#   (\w+)  ", (ROOT / "scripts/verify").read_text(), re.MULTILINE)
    page = (ROOT / "tests/campaigns/README.md").read_text()
    section = page.partition("\n## Campaigns in the release check\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+) \| (.+) \|$", section, re.MULTILINE)
    assert campaigns and sorted(name for name, _, _ in rows) == sorted(campaigns)
    assert all(part.startswith("All") or len(reason) > 1 for _, part, reason in rows)


@pytest.mark.sample("all")
def test_each_suite_has_tests() -> None:
    sources = [file.read_text() for file in (ROOT / "tests").rglob("test_*.py")]
    assert [suite for suite in Suite if not any(can_have_tests(suite, source) for source in sources)] == []
