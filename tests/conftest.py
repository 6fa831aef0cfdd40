"""The selection of tests, fixtures for external programs, and settings that make a run independent of its caller.

A *system test* is marked ``system`` or ``slow``, or uses one of the ``require_*`` fixtures. It runs only with
``--system``. No test is ever skipped: a missing requirement is a failure.

``--suite`` selects the tests of a stage or a campaign, by their marks ``suite`` and ``sample``.
"""

import asyncio
import gc
import importlib
import os
import random
import shutil
import signal
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from types import ModuleType

import hypothesis
import pytest

from target.testing.harness import processes
from tests.levels.sample import select_sample
from tests.levels.shuffle import shuffle
from tests.levels.suites import Suite, can_have_tests, read_suite_marks
from tests.support.campaigns import SAMPLE_PERCENT
from tests.support.fork_server import ForkServer
from tests.support.loop_device import AttachLoop, loop_devices

# Debian installs daemons in sbin, which is not on an ordinary user's PATH.
_TOOL_PATH = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin", "/sbin"])
_INSTALL_HINT = "`sudo scripts/test --install` installs it"
_SYSTEM_FIXTURES = {"require_tool", "require_module", "require_root"}
_SHARED_SERVICES = {"ceph", "linux", "systemd"}
"""Folders whose tests share a Ceph cluster, a guest or a container, and therefore one pytest-xdist worker."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--system", action="store_true", help="add the slow tests and those that need programs or root")
    parser.addoption("--fork-server", action="store_true", help="with --system, start pairvol from the fork server")
    parser.addoption(
        "--suite", action="append", default=[], choices=[suite.value for suite in Suite], help="run only this suite"
    )
    parser.addoption("--shuffle", type=int, metavar="SEED", help="shuffle the files, and the tests within each")


def pytest_configure(config: pytest.Config) -> None:
    _reset_signals()
    _isolate_state_home(config)
    _configure_hypothesis(100 if config.getoption("system") else SAMPLE_PERCENT)
    if config.getoption("shuffle") is not None:
        config.option.loadscopereorder = False  # pytest-xdist would sort the files by their number of tests
    if config.getoption("fork_server") or not config.getoption("system"):
        server = ForkServer()
        processes.spawn = server.spawn
        config.add_cleanup(server.close)


def _isolate_state_home(config: pytest.Config) -> None:
    """Keep the target names of test arrays out of the user's home, where they would also affect later runs."""
    directory = tempfile.TemporaryDirectory(prefix="pairvol-state-")
    os.environ["XDG_STATE_HOME"] = directory.name
    config.add_cleanup(directory.cleanup)


def _configure_hypothesis(examples: int) -> None:
    """A slow machine is not a failure. CI uses the same examples each time, so that a failed run can be repeated."""
    checks = [hypothesis.HealthCheck.too_slow]
    settings = hypothesis.settings(max_examples=examples, deadline=None, print_blob=True, suppress_health_check=checks)
    if os.environ.get("CI", "").lower() in ("true", "1"):
        settings = hypothesis.settings(settings, derandomize=True, database=None)
    hypothesis.settings.register_profile("pairvol", settings)
    hypothesis.settings.load_profile("pairvol")


def _reset_signals() -> None:
    """Undo ``nohup`` and ``&`` for child processes, which inherit ignored and blocked signals.

    A signal that was ignored gets a handler that does nothing. This process still survives a hangup, and exec(2) resets
    a handled signal to its default action.
    """
    numbers = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    for number in numbers:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number is signal.SIGINT else lambda *_: None)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only the files of the selected suites, because importing all takes ten seconds."""
    suites = config.getoption("suite")
    if not suites or not collection_path.match("test_*.py"):
        return None

    source = collection_path.read_text()
    return None if any(can_have_tests(suite, source) for suite in suites) else True


@pytest.hookimpl(tryfirst=True)  # pytest-xdist reads the groups in its own implementation of this hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests that ``--system`` and ``--suite`` select."""
    fast_tests = [item for item in items if not _is_system_test(item)]
    sample = select_sample(fast_tests)
    suites_of = {item: _find_suites(item, sample) for item in items}
    _check_files_show_their_suites(suites_of)

    selected = set(items if config.getoption("system") else fast_tests)
    if suites := set(config.getoption("suite")):
        selected = {item for item in selected if suites & suites_of[item]}

    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
    if (seed := config.getoption("shuffle")) is not None:
        items[:] = shuffle(items, random.Random(seed))
    if config.getoption("system"):
        for item in items:
            _assign_worker_group(item)


def _check_files_show_their_suites(suites_of: dict[pytest.Item, set[Suite]]) -> None:
    """Raise UsageError if ``pytest_ignore_collect`` would hide a test from its suite, so that nothing would run it."""
    examples = {(item.path, suite): item for item, suites in suites_of.items() for suite in suites}
    for (path, suite), item in examples.items():
        if not can_have_tests(suite, path.read_text()):
            raise pytest.UsageError(
                f"{item.nodeid} is in the suite {suite}, but its file does not show that; "
                "write the mark in that file, with a literal name"
            )


def _find_suites(item: pytest.Item, sample: set[pytest.Item]) -> set[Suite]:
    marked = read_suite_marks(item)
    if _is_system_test(item):
        return marked or {Suite.SYSTEM}
    if item not in sample:
        return {Suite.SYSTEM}

    # CI repeats a property test with more examples.
    is_property_test = hypothesis.is_hypothesis_test(getattr(item, "obj", None))
    return {Suite.QUICK, Suite.SYSTEM} if is_property_test else {Suite.QUICK}


def _assign_worker_group(item: pytest.Item) -> None:
    """Give tests with common fixtures to one pytest-xdist worker, which sets them up only once."""
    if not _is_system_test(item):
        item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    elif item.path.parent.name in _SHARED_SERVICES:
        item.add_marker(pytest.mark.xdist_group(item.path.parent.name))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the tests without garbage collection, which would take a third of the time and find little."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _freeze_heap() -> None:
    """Exempt what earlier files have left, so that collections and heap scans do not slow down during a run."""
    gc.collect()
    gc.freeze()


def _is_system_test(item: pytest.Item) -> bool:
    is_marked = any(item.get_closest_marker(name) for name in ("system", "slow"))
    return is_marked or not _SYSTEM_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the figures that tests have recorded, and name the option if only system tests were found."""
    for report in (*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")

    if terminalreporter.stats.keys() - {"", "warnings"} == {"deselected"} and not config.getoption("system"):
        terminalreporter.write_line("no test was selected; slow tests, and those that need programs, run with --system")


@pytest.fixture(scope="session")
def require_tool() -> Callable[[str], str]:
    """``require_tool("qemu-img")`` returns the program's full path, or fails the test."""

    def require(name: str) -> str:
        return shutil.which(name, path=_TOOL_PATH) or pytest.fail(f"{name} is missing; {_INSTALL_HINT}", pytrace=False)

    return require


@pytest.fixture(scope="session")
def require_module() -> Callable[[str], ModuleType]:
    """``require_module("iscsi")`` returns the module, or fails the test."""

    def require(name: str) -> ModuleType:
        try:
            return importlib.import_module(name)
        except ImportError as error:
            pytest.fail(f"Python module {name} is missing ({error}); {_INSTALL_HINT}", pytrace=False)

    return require


@pytest.fixture(scope="session")
def require_root() -> None:
    """Fail the test unless it runs as root."""
    if os.geteuid() != 0:
        pytest.fail("this test needs root; run it with sudo", pytrace=False)


@pytest.fixture
def without_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the harness start each program in a new interpreter; see ``tests/support/fork_server.py``."""
    monkeypatch.setattr(processes, "spawn", asyncio.create_subprocess_exec)


@pytest.fixture
def attach_loop(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[AttachLoop]:
    """``attach_loop()`` returns a new loop device backed by ``disk.img``."""
    with loop_devices(require_tool("losetup"), tmp_path / "disk.img") as attach:
        yield attach
