"""The errors of ``scripts/lib/bootstrap.sh``. Its downloads need a network, so ``scripts/verify debian`` tests them."""

import os
import subprocess
import venv
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT


@pytest.fixture
def bare_python(tmp_path: Path) -> Path:
    """An interpreter without pip and ensurepip. Its directory also has an apt-get that cannot reach its mirror."""
    home = tmp_path / "bare"
    venv.create(home, symlinks=True)
    (packages,) = home.glob("lib/*/site-packages")
    (packages / "hide.pth").write_text("import sys; sys.modules['ensurepip'] = None\n")
    (home / "bin/apt-get").write_text("#!/bin/sh\necho 'E: Failed to fetch InRelease' >&2; exit 100\n")
    (home / "bin/apt-get").chmod(0o755)
    return home / "bin/python"


def run_failing(script: str, python: Path, environment: Path) -> list[str]:
    """Run a script that must fail, and return the lines of its standard error."""
    variables = {"PATH": f"{python.parent}:{os.environ['PATH']}", "PYTHON": python, "PAIRVOL_VENV": environment}
    command = ["env", *(f"{name}={value}" for name, value in variables.items()), str(ROOT / "scripts" / script)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (1, "")
    return result.stderr.splitlines()


@pytest.mark.parametrize("script", ["demo", "test"])
def test_missing_python_gets_one_line_with_the_fix(script: str, tmp_path: Path) -> None:
    (line,) = run_failing(script, tmp_path / "none", tmp_path / "venv")
    assert line.endswith(f"(tried {tmp_path}/none); install one, or set PYTHON=/path/to/it")


def test_failed_download_of_pip_names_its_cause_and_keeps_the_environment(bare_python: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    (tmp_path / "venv/bin/pairvol").touch()
    lines = run_failing("demo", bare_python, tmp_path / "venv")
    assert lines[-1].startswith("pairvol: cannot download pip (E: Failed to fetch InRelease); check the network")
    assert {"python", "pairvol"} <= set(os.listdir(tmp_path / "venv/bin"))


def test_directory_that_is_no_environment_is_not_cleared(bare_python: Path) -> None:
    (line,) = run_failing("demo", bare_python, bare_python.parent)
    assert "is not a virtual environment; remove it, or set PAIRVOL_VENV" in line
    assert bare_python.exists()
