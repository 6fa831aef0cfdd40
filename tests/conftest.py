"""The two test suites, fixtures for external programs, and settings that make a run independent of its caller.

The default suite needs only Python. ``--system`` selects the other suite: tests marked ``system`` or ``slow``, and
tests that use one of the ``require_*`` fixtures. No test is ever skipped: a missing requirement is a failure.

``scripts/test`` divides the default suite with ``--sample`` and ``--with-rest``; see ``tests/support/sample.py``.
"""

import asyncio
import gc
import importlib
import os
import shutil
import signal
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from types import ModuleType

import hypothesis
import pytest

from target.testing.harness import processes
from tests.support.campaigns import SAMPLE_PERCENT
from tests.support.fork_server import ForkServer
from tests.support.loop_device import AttachLoop, loop_devices
from tests.support.sample import select_sample

# Debian installs daemons in sbin, which is not on an ordinary user's PATH.
_TOOL_PATH = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin", "/sbin"])
_INSTALL_HINT = "`scripts/test --system` prints the command that installs it"
_SYSTEM_FIXTURES = {"require_tool", "require_module", "require_root"}
_SHARED_SERVICES = {"ceph", "linux", "systemd"}
"""Folders whose tests share a Ceph cluster, a guest or a container, and therefore one pytest-xdist worker."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--system", action="store_true", help="run the slow tests and those that need programs or root")
    parser.addoption("--fork-server", action="store_true", help="with --system, start pairvol from the fork server")
    parser.addoption("--sample", action="store_true", help="run only the sample of the default suite")
    parser.addoption("--with-rest", action="store_true", help="with --system, add the tests that --sample leaves out")
    parser.addoption("--omit", action="append", default=[], metavar="PATH", help="omit the system suite's part of PATH")


def pytest_configure(config: pytest.Config) -> None:
    _reset_signals()
    _configure_hypothesis(100 if config.getoption("system") else SAMPLE_PERCENT)
    if config.getoption("fork_server") or not config.getoption("system"):
        server = ForkServer()
        processes.spawn = server.spawn
        config.add_cleanup(server.close)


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


@pytest.hookimpl(tryfirst=True)  # pytest-xdist reads the groups in its own implementation of this hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the selected suite."""
    default_suite = [item for item in items if not _is_system_test(item)]
    if config.getoption("system"):
        selected = _select_system_suite(items, set(default_suite), tuple(config.getoption("omit")))
        if config.getoption("with_rest"):
            selected |= _select_rest(default_suite)
    elif config.getoption("sample"):
        selected = set(default_suite) - _select_rest(default_suite)
    else:
        selected = set(default_suite)
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def _select_system_suite(
    items: list[pytest.Item], default_suite: set[pytest.Item], omitted: tuple[str, ...]
) -> set[pytest.Item]:
    """Return the system tests and the property tests, which run in both suites, but with more examples in this one."""
    selected = set()
    for item in items:
        if item not in default_suite and item.path.parent.name in _SHARED_SERVICES:
            item.add_marker(pytest.mark.xdist_group(item.path.parent.name))
        if item not in default_suite or hypothesis.is_hypothesis_test(getattr(item, "obj", None)):
            selected.add(item)
    return {item for item in selected if not item.nodeid.startswith(omitted)}


def _select_rest(default_suite: list[pytest.Item]) -> set[pytest.Item]:
    """Return the tests outside the sample. Those of one file get one worker, which sets up its fixtures only once."""
    sample = select_sample(item.nodeid for item in default_suite)
    rest = {item for item in default_suite if item.nodeid not in sample}
    for item in rest:
        item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    return rest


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
    """Name the option if the selected files have tests in the other suite only."""
    if terminalreporter.stats.keys() - {"", "warnings"} == {"deselected"}:
        option = "without" if config.getoption("system") else "with"
        terminalreporter.write_line(f"no test was selected; the other suite runs {option} --system")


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
        pytest.fail("this test needs root; run `sudo scripts/test --system`", pytrace=False)


@pytest.fixture
def without_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the harness start each program in a new interpreter; see ``tests/support/fork_server.py``."""
    monkeypatch.setattr(processes, "spawn", asyncio.create_subprocess_exec)


@pytest.fixture
def attach_loop(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[AttachLoop]:
    """``attach_loop()`` returns a new loop device backed by ``disk.img``."""
    with loop_devices(require_tool("losetup"), tmp_path / "disk.img") as attach:
        yield attach
