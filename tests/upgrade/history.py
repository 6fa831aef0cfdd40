"""The code of earlier releases, which is taken from the git history. Only slow tests may use it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.upgrade.frozen import run_tar

COMMITS = {
    "2026-12-18": "89a8d3d0d1fbabbc8112bbf748d162823c619580",
    "2026-12-25": "3a84672d172224c112e780f2c07cd528d19e80a0",
    "2026-12-26": "cbd7a3f021aff928077b00a68bc35716a7d065fe",
    "2026-12-29": "696e227f5b1f430cab8a800696a2fb0677cf03a2",
    "0.2.0": "fcb3caee9b68b60c6df607ead3edac9f0451a433",
    "0.3.0": "336302908156189e01175cccff883d96d546fe31",
    "0.4.0": "916f36d76c5494926e876672c47d8388402aea17",
    "0.5.0": "df3716db621709ecc8448252fee30360e384e858",
    "0.6.0": "b116d1dd6c6253df10c6372d5a43ea337ef9f6e1",
    "0.7.0": "bbf6c9cefefd94a7f8bf0d5b1bc53cab25083eca",
}
"""The commit of each release."""
_PACKAGES = ("initiator_shim", "storage_model", "target")


def export_release(release: str, directory: Path, paths: tuple[str, ...] = _PACKAGES) -> Path:
    """Write the ``paths`` of ``release`` to the empty ``directory``, and return it. Fails the test without history."""
    commit = COMMITS[release]
    problem = f"this test needs the code of pairvol {release}, from commit {commit} of the git history"
    if shutil.which("git") is None:
        pytest.fail(f"{problem}; install git", pytrace=False)

    # With --git-dir, git neither uses an enclosing repository nor refuses a checkout of another user.
    archive = directory / "code.tar"
    command = "git", f"--git-dir={ROOT / '.git'}", "archive", f"--output={archive}", commit, *paths
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        pytest.fail(f"{problem}; use a full clone, or run git fetch --unshallow\n{done.stderr}", pytrace=False)

    run_tar(directory, "--extract", "--no-same-owner", "--file", archive)
    archive.unlink()
    return directory


def run_script(code: Path, script: str, *arguments: str | Path) -> str:
    """Run a Python script with the packages in the directory ``code``, and return its output."""
    command = sys.executable, "-c", script, *arguments
    return subprocess.check_output(command, cwd=code, text=True, timeout=TIMEOUT_SECONDS).strip()


def read_version(code: Path) -> str:
    """Return the version that the packages in the directory ``code`` report."""
    return run_script(code, "from storage_model.process.version import VERSION; print(VERSION)")
