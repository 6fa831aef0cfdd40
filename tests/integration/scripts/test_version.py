"""A development version identifies the commit, however the code was obtained. A release has the plain number."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from storage_model.process.version import COMMIT_FILE, RELEASE
from target.testing.harness.processes import ROOT
from tests.system.debian_root import NOT_SOURCE

pytestmark = [pytest.mark.slow, pytest.mark.suite("upgrade")]


def run(directory: Path, *command: str | Path) -> str:
    dates = {"GIT_COMMITTER_DATE": "2030-01-02T12:00:00Z"}
    done = subprocess.run(command, cwd=directory, env=os.environ | dates, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def commit(checkout: Path) -> str:
    """Commit all files, and return the version that identifies the new commit."""
    run(checkout, "git", "add", ".")
    run(checkout, "git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--allow-empty", "-m.")
    return f"{RELEASE}.dev0+20300102.g{run(checkout, 'git', 'rev-parse', 'HEAD')[:12]}"


def find_version(directory: Path) -> str:
    """Return the version of the packages in ``directory``."""
    return run(directory, sys.executable, "-m", "target", "--version").split()[-1]


def set_released(checkout: Path, *, is_released: bool) -> None:
    module = checkout / "storage_model/process/version.py"
    module.write_text(re.sub(r"IS_RELEASED = \w+", f"IS_RELEASED = {is_released}", module.read_text()))


@pytest.fixture
def clone(tmp_path: Path, require_tool: Callable[[str], str]) -> tuple[Path, str]:
    """A shallow clone without tags of a copy of this source in development, and its version."""
    ignored = shutil.ignore_patterns(*NOT_SOURCE, "*.xz")
    origin = shutil.copytree(ROOT, tmp_path / "origin", ignore=ignored, symlinks=True)
    (origin / COMMIT_FILE.relative_to(ROOT)).write_text("$Format:%cs %H$\n")  # this source may be an archive
    set_released(origin, is_released=False)
    run(origin, require_tool("git"), "init")
    commit(origin)
    version = commit(origin)
    run(tmp_path, "git", "clone", "--depth=1", "--no-tags", origin.as_uri(), "clone")
    return tmp_path / "clone", version


def test_checkout_and_its_archive_report_the_commit(clone: tuple[Path, str]) -> None:
    checkout, version = clone
    assert find_version(checkout) == version
    run(checkout, "git", "archive", "--prefix=archive/", "--output=../archive.tar", "HEAD")
    run(checkout, "tar", "-xf", "../archive.tar")  # inside a checkout, whose later commits it must ignore
    (checkout / "README.md").write_text("changed")
    assert find_version(checkout) == f"{version}.dirty"
    assert commit(checkout) == find_version(checkout) != version
    assert find_version(checkout / "archive") == version
    shutil.rmtree(checkout / ".git")
    assert find_version(checkout) == f"{RELEASE}.dev0+unknown"


def test_unchanged_release_has_the_plain_version_without_a_tag_or_git(clone: tuple[Path, str]) -> None:
    checkout, version = clone
    set_released(checkout, is_released=True)
    assert find_version(checkout) == f"{version.replace('.dev0', '')}.dirty"

    commit(checkout)
    assert find_version(checkout) == RELEASE

    run(checkout, "git", "archive", "--prefix=archive/", "--output=../archive.tar", "HEAD")
    run(checkout, "tar", "-xf", "../archive.tar")
    shutil.rmtree(checkout / ".git")
    assert find_version(checkout) == find_version(checkout / "archive") == RELEASE


def test_wheel_and_sdist_keep_the_commit_and_an_editable_install_follows_it(
    clone: tuple[Path, str], tmp_path: Path
) -> None:
    checkout, version = clone
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    tools = *project["build-system"]["requires"], *project["tool"]["hatch"]["build"]["hooks"]["custom"]["dependencies"]
    pip = (sys.executable, "-m", "pip", "--python=venv/bin/python", "install")
    build = ("venv/bin/python", "-m", "build")
    run(tmp_path, sys.executable, "-m", "venv", "--without-pip", "venv")
    run(tmp_path, *pip, "--no-compile", "build", "editables", *tools)
    # Isolated builds would install all dependencies four times, so borrow those of this environment.
    (site_packages,) = tmp_path.glob("venv/lib/*/site-packages")
    (site_packages / "zz-borrowed.pth").write_text(sysconfig.get_path("purelib"))
    run(tmp_path, *build, "--no-isolation", "--outdir=from-sdist", checkout)
    run(tmp_path, *build, "--no-isolation", "--outdir=direct", "--wheel", checkout)
    run(tmp_path, *pip, "--no-build-isolation", "--no-deps", "--ignore-installed", "--editable", checkout)
    assert (tmp_path / f"from-sdist/pairvol-{version}.tar.gz").exists()
    for directory in (tmp_path / "from-sdist", tmp_path / "direct"):
        with zipfile.ZipFile(directory / f"pairvol-{version}-py3-none-any.whl") as wheel:
            wheel.extractall(directory)
        assert find_version(directory) == version
    assert run(checkout, "git", "status", "--porcelain") == ""
    assert commit(checkout) == run(tmp_path, "venv/bin/pairvol", "--version").split()[-1]
