"""``python -m pairvol``, from the directory of another project."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.sample("none")


def run_module(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pairvol", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)


def test_module_runs_the_command_and_returns_its_status(tmp_path: Path) -> None:
    done = run_module(tmp_path, "-a", str(tmp_path), "health")
    assert done.returncode == 3 and done.stderr.startswith("pairvol: "), done.stderr


def test_own_target_module_is_reported_and_not_executed(tmp_path: Path) -> None:
    (tmp_path / "target.py").write_text("print('executed')")
    done = run_module(tmp_path, "--version")
    (line,) = done.stderr.splitlines()
    assert (done.returncode, done.stdout) == (1, "") and "hides pairvol's package 'target'" in line
