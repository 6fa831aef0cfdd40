"""``scripts/release`` refuses a checkout that is not ready. ``test_wheel.py`` tests the files that it builds."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.packaging import release
from storage_model.process.version import IS_RELEASED, RELEASE
from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.sample("none")

DATED = f"## [{RELEASE}] - 2030-01-02\n"
FREEZE = "tests/upgrade/freeze.py"
READY = {"CHANGELOG.md": f"# Changelog\n\n{DATED}", FREEZE: "", "tests/__init__.py": "", ".gitignore": "__pycache__"}
"""A checkout whose stand-in for the freeze command reports that the formats are frozen."""


@pytest.fixture(autouse=True)
def _released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "IS_RELEASED", True)


@pytest.fixture
def commit(tmp_path: Path, require_tool: Callable[[str], str]) -> Callable[[dict[str, str]], None]:
    """``commit(files)`` makes ``tmp_path`` a repository with these files."""
    git = require_tool("git"), "-c", "user.name=test", "-c", "user.email=test@example.org"

    def create(files: dict[str, str]) -> None:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        for arguments in (["init"], ["add", "."], ["commit", "-m."]):
            subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)

    return create


def test_ready_checkout_has_no_obstacle(commit, tmp_path: Path) -> None:
    commit(READY)
    assert list(release.find_obstacles(tmp_path)) == []


def test_development_version_is_an_obstacle(commit, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(READY)
    monkeypatch.setattr(release, "IS_RELEASED", False)
    (obstacle,) = release.find_obstacles(tmp_path)
    assert "IS_RELEASED" in obstacle


def test_version_agrees_with_the_changelog() -> None:
    lines = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").splitlines()
    newest_entry = next(line for line in lines if line.startswith("## "))
    assert newest_entry.startswith(f"## [{RELEASE}] - " if IS_RELEASED else "## [Unreleased]")


@pytest.mark.parametrize("name", ["tests/__init__.py", "untracked"])
def test_uncommitted_file_is_an_obstacle(name: str, commit, tmp_path: Path) -> None:
    commit(READY)
    (tmp_path / name).write_text("# changed")
    (obstacle,) = release.find_obstacles(tmp_path)
    assert "uncommitted" in obstacle


@pytest.mark.parametrize("text", [f"## [Unreleased]\n{DATED}", f"## [{RELEASE}]\n", "## [0.0.1] - 2030-01-02\n"])
def test_changelog_that_does_not_start_with_this_dated_release_is_an_obstacle(
    text: str, commit, tmp_path: Path
) -> None:
    commit(READY | {"CHANGELOG.md": text})
    (obstacle,) = release.find_obstacles(tmp_path)
    assert "CHANGELOG.md" in obstacle


def test_release_without_frozen_formats_is_refused(
    commit, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    commit(READY | {FREEZE: "raise SystemExit(1)"})
    monkeypatch.setattr(release, "ROOT", tmp_path)
    monkeypatch.setattr("sys.argv", ["scripts/release"])
    with pytest.raises(SystemExit, match=r"^2$"):
        release.main()
    assert "refused: the formats are not frozen" in capsys.readouterr().err
    assert not (tmp_path / "dist").exists()
