"""The wheel, installed outside the checkout, contains every file that its commands and documents refer to.

``scripts/release`` runs these tests on each file that it has built, and names that file in ``PAIRVOL_TEST_PACKAGE``.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.packaging.release import PACKAGE_VARIABLE
from storage_model.process.version import VERSION
from target.testing.harness.processes import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.suite("package")]

PACKAGE = Path(os.environ.get(PACKAGE_VARIABLE, ROOT))
"""The wheel, source archive or checkout to install."""


def output(*arguments: str | Path) -> str:
    done = subprocess.run(arguments, cwd="/", capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def prefix(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a virtual environment and install the wheel without extras, and pytest."""
    prefix = tmp_path_factory.mktemp("installed")
    output(sys.executable, "-m", "venv", "--without-pip", prefix)
    output(sys.executable, "-m", "pip", "--python", prefix / "bin/python", "install", PACKAGE, "pytest")
    return prefix


def test_command_prints_the_version_of_the_package(prefix: Path) -> None:
    expected = VERSION if PACKAGE == ROOT else PACKAGE.name.removesuffix(".tar.gz").split("-")[1]
    assert output(prefix / "bin/pairvol", "--version") == f"pairvol {expected}\n"


def test_printed_example_passes_check(prefix: Path, tmp_path: Path) -> None:
    pairvol = prefix / "bin/pairvol"
    config = tmp_path / "site-a.toml"
    config.write_text(output(pairvol, "config", "example", "site-a"))
    assert "configuration is valid" in output(pairvol, "config", "check", "--config", config, "--portal", "127.0.0.1:0")


def test_demo_runs_without_extras(prefix: Path) -> None:
    assert "checks passed" in output(prefix / "bin/pairvol", "demo", "--first", "paris")


def test_scripts_of_linux_hosts_are_installed(prefix: Path) -> None:
    installed = {path.name for path in prefix.glob("lib/*/site-packages/target/testing/linux/*.sh")}
    assert installed == {path.name for path in (ROOT / "target/testing/linux").glob("*.sh")} != set()


USES_FIXTURES = """
def test_it(iscsi_array, active_active_pair):
    import pairvol.testing, target.array.array
    assert isinstance(iscsi_array, pairvol.testing.IscsiArray) and iscsi_array.device().send(bytes(6)).is_good
    assert type(target.array.array.__loader__).__name__ == "SourceFileLoader"  # pytest has not rewritten it
"""
USES_NO_FIXTURE = """
def test_other():
    import sys
    assert not {"target", "storage_model", "initiator_shim", "pairvol.testing"} & sys.modules.keys()
"""


def run_in_project(project: Path, files: dict[str, str], python: str | Path, *arguments: str) -> str:
    """Create a user's project, run a Python module in it, and return the output."""
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    command = [python, "-m", *arguments]
    return subprocess.run(command, cwd=project, stdout=subprocess.PIPE, text=True, timeout=300).stdout


@pytest.mark.parametrize("build_files", [{}, {"target/debug/program": ""}], ids=["plain", "cargo"])
def test_fixtures_load_by_themselves_on_first_use(build_files: dict[str, str], prefix: Path, tmp_path: Path) -> None:
    files = {"test_it.py": USES_NO_FIXTURE + USES_FIXTURES, **build_files}
    assert "2 passed in" in run_in_project(tmp_path, files, prefix / "bin/python", "pytest", "-Werror")


@pytest.mark.parametrize("module", ["pairvol.testing"])
def test_pytest_plugins_line_is_harmless(module: str, prefix: Path, tmp_path: Path) -> None:
    files = {"conftest.py": f"pytest_plugins = [{module!r}]", "test_it.py": "def test_it(iscsi_array): pass"}
    assert "1 passed in" in run_in_project(tmp_path, files, prefix / "bin/python", "pytest", "-Werror")


@pytest.mark.parametrize("name", ["target.py", "target/__init__.py"])
def test_own_target_module_fails_only_the_fixture_with_one_line(name: str, prefix: Path, tmp_path: Path) -> None:
    files = {"test_it.py": USES_NO_FIXTURE + USES_FIXTURES, name: ""}
    printed = run_in_project(tmp_path, files, prefix / "bin/python", "pytest")
    assert "1 passed, 1 error" in printed
    assert re.search(f"_\npairvol: .*/{name} hides pairvol's package 'target'; rename it.*\n=", printed)


def test_mypy_knows_the_public_types(prefix: Path, tmp_path: Path) -> None:
    files = {"use.py": "from pairvol.testing import start_array\nreveal_type(start_array().url)", "target/debug/a": ""}
    options = "--strict", f"--python-executable={prefix}/bin/python"
    printed = run_in_project(tmp_path, files, sys.executable, "mypy", *options, "use.py")
    assert 'str"' in printed and "Success" in printed


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("pairvol", "pairvol-volume(1)"),
        ("pairvol", "PREFIX/share/doc/pairvol/target/docs"),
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


def test_help_names_the_directory_of_the_installed_manual(prefix: Path) -> None:
    manual = Path(output(f"{prefix}/bin/pairvol", "--help").splitlines()[-1].strip())
    assert manual.resolve() == (prefix / "share/doc/pairvol/target/docs/index.md").resolve().parent
    assert (manual / "recovery.md").is_file()


def test_installed_documents_have_no_broken_links(prefix: Path) -> None:
    pages = [*prefix.glob("share/doc/pairvol/**/*.md"), *prefix.glob("lib/*/site-packages/pairvol-*/METADATA")]
    links = [page.parent / link for page in pages for link in re.findall(r"\]\((?!http)([^)#]+)", page.read_text())]
    assert links and [link for link in links if not link.exists()] == []
