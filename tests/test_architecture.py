"""Applies the rules in ``tests/support/architecture_rules.py`` to every file in the repository."""

import gc
import subprocess
import warnings
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.support import architecture_rules as rules
from tests.support.architecture_rules import Rule, SourceFile, Violation
from tests.support.blocking_calls import find_unguarded_calls


@pytest.fixture(scope="module", autouse=True)
def _without_garbage_collection() -> Iterator[None]:
    """The syntax trees are a million live objects, which each full collection would scan."""
    gc.disable()
    yield
    sources.cache_clear()
    gc.enable()


_GENERATED = frozenset({".venv.lock", ".venv-3.15.lock", "PKG-INFO", "dist"})
"""The top-level entries that the scripts create in a checkout, or that a source archive adds."""


@cache
def repository_paths() -> tuple[str, ...]:
    """Return the files that git tracks or would add. Without git, return all that look like source."""
    if (ROOT / ".git").exists():
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60).stdout
        names = sorted(set(filter(None, listed.split("\0"))))
        return tuple(name for name in names if (ROOT / name).is_file())
    return list_files_without_git(ROOT)


def list_files_without_git(root: Path) -> tuple[str, ...]:
    """Return the relative paths of the files in ``root``, except for dot folders, caches and ``_GENERATED``."""
    found = (path.relative_to(root) for path in root.rglob("*") if path.is_file())
    kept = (path for path in found if not any(_is_clutter(part) for part in path.parts[:-1]))
    return tuple(sorted(path.as_posix() for path in kept if path.parts[0] not in _GENERATED))


def _is_clutter(folder: str) -> bool:
    return folder == "__pycache__" or (folder.startswith(".") and folder not in (".ci", ".github"))


@cache
def sources() -> tuple[SourceFile, ...]:
    paths = (path for path in repository_paths() if path.endswith(".py"))
    return tuple(SourceFile(path, (ROOT / path).read_text(encoding="utf-8")) for path in paths)


def package_sources() -> list[SourceFile]:
    return [source for source in sources() if source.package in rules.PACKAGES]


def assert_none(violations: list[Violation]) -> None:
    listing = "\n".join(f"  {violation}" for violation in violations)
    assert not violations, f"{len(violations)} architecture violations:\n{listing}"


def test_the_three_packages_are_found() -> None:
    """The other tests would pass vacuously on an empty list of files."""
    assert {source.package for source in package_sources()} == set(rules.PACKAGES)
    assert "tests/test_architecture.py" in repository_paths()


@pytest.mark.parametrize("rule", rules.PACKAGE_RULES, ids=lambda rule: rule.__name__)
def test_packages_follow_the_rule(rule: Rule) -> None:
    assert_none([violation for source in package_sources() for violation in rule(source)])


@pytest.mark.parametrize("rule", rules.EVERYWHERE_RULES, ids=lambda rule: rule.__name__)
def test_all_python_files_follow_the_rule(rule: Rule) -> None:
    assert_none([violation for source in sources() for violation in rule(source)])


def test_only_io_files_import_io_files() -> None:
    kinds = {source.module: source.kind for source in package_sources()}
    assert_none([v for source in package_sources() for v in rules.only_io_imports_io(source, kinds)])


def test_paths_of_stores_are_reached_only_through_access_store() -> None:
    assert_none(list(find_unguarded_calls(package_sources())))


def test_tests_have_no_fixed_sleeps() -> None:
    """Packages that are standalone programs are exempt, because their clock is virtual or their pacing deliberate."""
    programs = tuple(f"tests/campaigns/{package}/" for package in ("model_check", "simulation", "fuzz"))
    programs += ("tests/upstream_bugs/",)
    tests = [source for source in sources() if source.package == "tests" and not source.path.startswith(programs)]
    assert_none([violation for source in tests for violation in rules.no_constant_sleep(source)])


def test_every_test_is_collected() -> None:
    """The product is exempt, because it has functions such as ``test_unit_ready``."""
    others = [source for source in sources() if source.package not in rules.PACKAGES]
    assert_none([violation for source in others for violation in rules.every_test_is_collected(source)])


def test_scripts_have_docstrings() -> None:
    scripts = [source for source in sources() if source.package == "scripts"]
    assert_none([violation for source in scripts for violation in rules.has_module_docstring(source)])


def test_top_level_is_fixed() -> None:
    assert_none(list(rules.top_level_is_fixed(list(repository_paths()))))


def test_unit_and_integration_tests_mirror_the_source() -> None:
    assert_none(list(rules.folders_mirror_the_source(repository_paths())))


def test_built_files_are_not_source_without_git(tmp_path: Path) -> None:
    for name in (".ci/run", "README.md", "PKG-INFO", "dist/pairvol.whl", ".site/index.html"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert list_files_without_git(tmp_path) == (".ci/run", "README.md")


@pytest.mark.filterwarnings("default")
def test_long_files_cause_a_warning() -> None:
    """A file holds one concept, whatever its length, so length alone is not a failure."""
    for source in package_sources():
        lines = rules.count_code_lines(source.text.splitlines())
        if lines > rules.LONG_FILE_LINES:
            warnings.warn(f"{source.path}: {lines} lines; check that it has only one subject", stacklevel=1)
