"""libiscsi's test suite on every volume type: no test fails, and every test runs on at least one type."""

import subprocess
import sys
from collections.abc import Callable

import pytest

from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.suite("campaigns")

SECONDS = 900.0
"""Timeout of one run, which takes two to three minutes on two idle cores."""


def run_suites(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.campaigns.libiscsi", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS, check=False)


@pytest.mark.slow
def test_libiscsi_suites_pass_on_every_volume_type(require_tool: Callable[[str], str]) -> None:
    require_tool("iscsi-test-cu")
    finished = run_suites()
    verdict = finished.stdout[finished.stdout.find("\nfailed:") :]
    assert finished.returncode == 0, verdict + finished.stderr
    assert finished.stdout.endswith("tests, 8 kinds: passed\n")


def test_libiscsi_test_skipped_on_every_volume_type_fails_the_run(require_tool: Callable[[str], str]) -> None:
    require_tool("iscsi-test-cu")
    finished = run_suites("--kind", "memory", "--suite", "ReadOnly", "--suite", "TestUnitReady")
    lines = finished.stdout.splitlines()
    assert finished.returncode == 1 and lines[-1] == "2 tests, 1 kinds: FAILED"
    assert "ReadOnly.ReadOnlySBC  skip" in lines and "TestUnitReady.Simple  pass" in lines
    assert [line for line in lines if "not write-protected" in line]
    assert {"failed: 0", "ran unskipped on no kind: 1", "array or tool errors: 0"} <= set(lines)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--suite", "Reed10"], "--suite Reed10: iscsi-test-cu has no such suite"),
        (["--kind", "tape"], "invalid choice: 'tape'"),
        (["--directory", str(ROOT)], f"--directory {ROOT}: File exists"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: list[str], message: str, require_tool: Callable[[str], str]) -> None:
    require_tool("iscsi-test-cu")
    finished = run_suites(*arguments)
    assert finished.returncode == 2 and message in finished.stderr and "Traceback" not in finished.stderr
