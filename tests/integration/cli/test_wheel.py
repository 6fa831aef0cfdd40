"""The wheel, installed outside the checkout, contains every file that its commands and documents refer to."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.harness.processes import ROOT

pytestmark = pytest.mark.slow


def output(*arguments: str | Path) -> str:
    done = subprocess.run(arguments, cwd="/", capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def prefix(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a virtual environment and install the wheel without extras."""
    prefix = tmp_path_factory.mktemp("installed")
    output(sys.executable, "-m", "venv", "--without-pip", prefix)
    output(sys.executable, "-m", "pip", "--python", prefix / "bin/python", "install", ROOT)
    return prefix


def test_printed_example_passes_check(prefix: Path, tmp_path: Path) -> None:
    pairvol, config = prefix / "bin/pairvol", tmp_path / "site-a.toml"
    config.write_text(output(pairvol, "config", "example", "site-a"))
    assert "configuration is valid" in output(pairvol, "config", "check", "--config", config, "--portal", "127.0.0.1:0")


def test_fixtures_need_only_pytest(prefix: Path, tmp_path: Path) -> None:
    output(sys.executable, "-m", "pip", "--python", prefix / "bin/python", "install", "pytest")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["target.testing"]')
    (tmp_path / "test_it.py").write_text(
        "def test_it(iscsi_array, stretched_pair): assert iscsi_array.device().send(bytes(6)).is_good"
    )
    assert "1 passed" in output(prefix / "bin/pytest", tmp_path)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("pairvol", "pairvol-volume(1)"),
        ("pairvol-serve", "write-protected  serve the volume read-only"),
        ("pairvol-shim", "--deadline SECONDS"),
        ("pairvol-volume", "pairvol volume grow db 200G"),
        ("pairvol-cci", "--yes-i-know NAME"),
    ],
)
def test_man_finds_a_page(command: str, expected: str, prefix: Path, require_tool: Callable[[str], str]) -> None:
    assert expected in output("env", "-i", f"PATH={prefix}/bin:/usr/bin", require_tool("man"), command)


@pytest.mark.parametrize(
    ("typed", "expected"),
    [("vol", "volume"), ("pair tak", "takeover"), ("volume add db --active-a", "--active-active")],
)
def test_bash_completes_a_word(typed: str, expected: str, prefix: Path) -> None:
    script = f". {prefix}/share/bash-completion/completions/pairvol; COMP_WORDS=(pairvol {typed})"
    script += f"; COMP_CWORD={len(typed.split())}; _shtab_pairvol; echo ${{COMPREPLY[@]}}"
    assert output("bash", "-c", script).split() == [expected]


def test_installed_documents_have_no_broken_links(prefix: Path) -> None:
    pages = [*prefix.glob("share/doc/pairvol/**/*.md"), *prefix.glob("lib/*/site-packages/pairvol-*/METADATA")]
    links = [page.parent / link for page in pages for link in re.findall(r"\]\((?!http)([^)#]+)", page.read_text())]
    assert links and [link for link in links if not link.exists()] == []
