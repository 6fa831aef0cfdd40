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
    assert line.startswith(f"pairvol: {tmp_path}/none is not Python 3.14 or later; set PYTHON to")


def test_failed_download_of_pip_names_its_cause_and_keeps_the_environment(bare_python: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    (tmp_path / "venv/bin/pairvol").touch()
    lines = run_failing("demo", bare_python, tmp_path / "venv")
    assert lines[-1].startswith("pairvol: cannot download pip (E: Failed to fetch InRelease); check the network")
    assert {"python", "pairvol"} <= set(os.listdir(tmp_path / "venv/bin"))


@pytest.mark.sample("none")
def test_failed_fetch_of_python_changes_nothing_and_says_how_to_get_one(tmp_path, monkeypatch):
    for name, value in {"XDG_CACHE_HOME": tmp_path, "PIP_NO_INDEX": 1, "PIP_FIND_LINKS": tmp_path}.items():
        monkeypatch.setenv(name, str(value))
    (tmp_path / "apt-get").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    lines = run_failing("demo", Path("3.19"), tmp_path / "venv")
    assert lines[-1].endswith("for example with uv python install 3.19, and set PYTHON=/path/to/it")
    assert not (tmp_path / "venv").exists() and not list(tmp_path.glob("pairvol/*"))


def test_directory_that_is_no_environment_is_not_cleared(bare_python: Path) -> None:
    (line,) = run_failing("demo", bare_python, bare_python.parent)
    assert "is not a virtual environment; remove it, or set PAIRVOL_VENV" in line
    assert bare_python.exists()
