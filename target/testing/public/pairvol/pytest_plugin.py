"""The fixtures, and the report of a failed test. [IO]

pytest loads this module in every run, so it imports pairvol only when a fixture is used. It must also load
under pytest 6, which has neither ``Stash`` nor ``specname``.
"""

# An older pytest evaluates the annotations of hooks and fixtures, whose names may not exist at run time.
from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from pairvol.testing import (
        ActiveActivePair,
        ActiveActivePairFactory,
        ArrayFactory,
        ArrayPair,
        ArrayPairFactory,
        IscsiArray,
        LinuxCluster,
        LinuxClusterFactory,
        LinuxHostFactory,
        LinuxNetwork,
        Report,
    )

_SECTION = "Captured log: pairvol's commands and events"
"""With this beginning, pytest treats the section as a log, for --show-capture and JUnit."""
_PHASE_LOGS = ("Captured log setup", "Captured log call", "Captured log teardown")


@dataclass
class _Recording:
    """The report of the running test. ``text`` is that of its latest failure."""

    report: Report
    make_directory: Callable[[], Path | str]
    text: str = ""


_RECORDINGS: dict[pytest.Config, _Recording] = {}
"""A session has an entry only while a test runs that uses one of the fixtures."""


_SETUP_TIMES: dict[str, tuple[float, float]] = {}
"""The Unix times of the start and the end of the setup of each of the user's active fixtures, by name."""
_SHARED_CLUSTERS: list[LinuxCluster] = []
"""The clusters of the running module."""


def _import_api() -> ModuleType:
    try:
        return import_module("pairvol.testing")
    except ImportError as error:
        raise pytest.fail.Exception(f"pairvol: {error}", pytrace=False) from None


class _ErrorEditor:
    """A plugin that edits a test's error before pytest formats it. A wrapper would not see unittest's errors."""

    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> None:
        """End the traceback of a SCSI or session error at the test's line, and name the crash state in use."""
        error = None if call.excinfo is None else call.excinfo.value
        if error is not None and item.config in _RECORDINGS and not item.config.getoption("fulltrace", False):
            import_module("target.testing.tracebacks").end_at_test(error)
        if (crash_states := sys.modules.get("target.testing.crash_states")) is not None:
            crash_states.note_state_in_use(error)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_ErrorEditor())


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Iterator[None]:
    """Note when a fixture is set up, because its commands belong to the report of each test that uses it."""
    start = time.time()
    yield
    if not getattr(fixturedef.func, "__module__", "").startswith("pairvol."):
        _SETUP_TIMES[fixturedef.argname] = start, time.time()


def pytest_fixture_post_finalizer(fixturedef: pytest.FixtureDef[Any]) -> None:
    _SETUP_TIMES.pop(fixturedef.argname, None)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Give a failed test its commands and events, in place of the log sections that would only repeat them."""
    outcome = yield
    recording = _RECORDINGS.get(item.config)
    if recording is None:
        return

    for name in _SETUP_TIMES.keys() & getattr(item, "fixturenames", ()):
        recording.report.include(*_SETUP_TIMES[name])

    result = outcome.get_result()
    if result.failed:
        _collect_from_hosts(item, recording.report)
        recording.text = recording.report.format_failure(recording.make_directory)

    # JUnit takes the log from the report of the teardown, so that has the section too.
    if recording.text:
        if recording.report.replaces_log:
            result.sections[:] = [section for section in result.sections if section[0] not in _PHASE_LOGS]
        result.sections.append((_SECTION, recording.text))

    if call.when == "teardown":
        del _RECORDINGS[item.config]


def pytest_assertrepr_compare(config: pytest.Config, op: str, left: object, right: object) -> list[str] | None:
    """Show a sense code by name and number, in place of a diff. Explain why a set of names lacks a code."""
    if config not in _RECORDINGS:
        return None
    sense_type = import_module("storage_model.standards.scsi_sense").SenseFields
    is_code = isinstance(left, sense_type | import_module("storage_model.standards.named_code").NamedCode)
    if is_code and op == "in" and isinstance(right, set | frozenset | dict):
        with suppress(import_module("storage_model.errors").UserError):  # for an unknown name
            if left in list(right):
                return [f"{left!r} in {right!r}", "pairvol: a set finds a code only by its number; use a list of names"]
    return [f"{left!r} {op} {right!r}"] if isinstance(left, sense_type) or isinstance(right, sense_type) else None


@pytest.fixture
def pairvol_report(request: pytest.FixtureRequest) -> Iterator[Report]:
    """The record of commands and events that a failed test shows. The fixtures for arrays use it.

    Request it in a fixture that connects devices to another target. If a test uses an array of your own
    :func:`start_array`, pass that to ``pairvol_report.watch()``, so that the report also has the other initiators.
    """
    if request.config.pluginmanager.has_plugin("tmpdir"):
        make_directory = partial(request.getfixturevalue("tmp_path_factory").mktemp, "pairvol")
    else:
        make_directory = partial(tempfile.mkdtemp, prefix="pairvol")

    with closing(_import_api().Report(is_log_wanted="caplog" in request.fixturenames)) as report:
        _RECORDINGS[request.config] = _Recording(report, make_directory)
        yield report


@pytest.fixture
def iscsi_array_factory(pairvol_report: Report) -> Iterator[ArrayFactory]:
    """A function that starts an array, with the arguments of :func:`start_array`. All arrays stop after the test.

    Example: ``iscsi_array_factory("1GiB,block=4096", ports=2, chap=("user", "secret123456"))``.
    """
    with ExitStack() as arrays:

        def start(*arguments: Any, **options: Any) -> IscsiArray:
            with pairvol_report.omitting_setup():
                array: IscsiArray = arrays.enter_context(_import_api().start_array(*arguments, **options))
            pairvol_report.watch(array)
            return array

        yield start


@pytest.fixture
def iscsi_array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    """A running array with one 64 MiB in-memory volume at LUN 0. It stops after the test."""
    return iscsi_array_factory()


@contextmanager
def _running_sites(kind: str, report: Report, make_directory: Callable[[], Path]) -> Iterator[Callable[..., Any]]:
    """Yield a function that starts two sites of the class ``kind``. They stop at the end of the block."""
    with ExitStack() as pairs:

        def start(**options: Any) -> Any:
            with report.omitting_setup():
                pair = pairs.enter_context(closing(getattr(_import_api(), kind)(make_directory(), **options)))
            report.watch(pair.a, pair.b)
            return pair

        yield start


@pytest.fixture
def array_pair(pairvol_report: Report, tmp_path: Path) -> Iterator[ArrayPair]:
    """Two running sites, each with an array and a shim, that replicate a quorum disk and a data volume."""
    with _running_sites("ArrayPair", pairvol_report, lambda: tmp_path) as start:
        yield start()


@pytest.fixture
def array_pair_factory(pairvol_report: Report, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ArrayPairFactory]:
    """A function that starts two sites, with the keyword arguments of :class:`ArrayPair`. They stop after the test.

    Examples: ``array_pair_factory(witness=True)`` and ``array_pair_factory(fence="data")``.
    """
    with _running_sites("ArrayPair", pairvol_report, lambda: tmp_path_factory.mktemp("sites")) as start:
        yield start


@pytest.fixture
def active_active_pair(pairvol_report: Report, tmp_path: Path) -> Iterator[ActiveActivePair]:
    """Two running sites and a witness, with one active/active volume that survives the loss of either site."""
    with _running_sites("ActiveActivePair", pairvol_report, lambda: tmp_path) as start:
        yield start()


@pytest.fixture
def active_active_pair_factory(
    pairvol_report: Report, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ActiveActivePairFactory]:
    """A function that starts two sites, with the keyword arguments of :class:`ActiveActivePair`, such as ``trace``."""
    with _running_sites("ActiveActivePair", pairvol_report, lambda: tmp_path_factory.mktemp("sites")) as start:
        yield start


@pytest.fixture
def witness_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty built-in witness without TLS, for ``endpoints`` in ``[witness]`` at both arrays."""
    with _import_api().running_witness(tmp_path / "witness") as url:
        yield url


def _show_progress(config: pytest.Config, line: str) -> None:
    """Print a step of a download at once. pytest would show it only after a failure."""
    capture: Any = config.pluginmanager.get_plugin("capturemanager")
    with nullcontext() if capture is None else capture.global_and_fixture_disabled():
        sys.stderr.write(f"pairvol: Linux guest: {line}\n")
        sys.stderr.flush()


@pytest.fixture
def linux_network(pairvol_report: Report, pytestconfig: pytest.Config) -> Iterator[LinuxNetwork]:
    """The network of the test's Linux hosts. They are killed after the test."""
    with _import_api().LinuxNetwork(partial(_show_progress, pytestconfig)) as network:
        yield network


@pytest.fixture
def linux_host(linux_network: LinuxNetwork) -> LinuxHostFactory:
    """A function that boots a :class:`LinuxHost`, with the arguments of :meth:`LinuxNetwork.add_host`.

    Examples: ``linux_host()`` and ``linux_host("db1", packages=["postgresql"])``.
    """
    return linux_network.add_host


@pytest.fixture
def linux_cluster(
    pairvol_report: Report, linux_network: LinuxNetwork, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LinuxClusterFactory]:
    """A function that builds a Pacemaker cluster for one test, with the keyword arguments of :class:`LinuxCluster`.

    Examples: ``linux_cluster(files="/srv/shop")`` and ``linux_cluster(stop_after="corosync")``.
    """
    with ExitStack() as stack:

        def start(**options: Any) -> LinuxCluster:
            with pairvol_report.omitting_setup():
                started = _import_api().LinuxCluster(linux_network, tmp_path_factory.mktemp("sites"), **options)
            cluster: LinuxCluster = stack.enter_context(closing(started))
            pairvol_report.watch(cluster.sites.a, cluster.sites.b)
            return cluster

        yield start


@pytest.fixture(scope="module")
def module_linux_cluster(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LinuxClusterFactory]:
    """Like ``linux_cluster``, but for a module-scoped fixture. Each cluster lasts until the end of the module."""
    with ExitStack() as stack:
        stack.callback(_SHARED_CLUSTERS.clear)

        def start(**options: Any) -> LinuxCluster:
            network = stack.enter_context(_import_api().LinuxNetwork(partial(_show_progress, pytestconfig)))
            started = _import_api().LinuxCluster(network, tmp_path_factory.mktemp("sites"), **options)
            _SHARED_CLUSTERS.append(stack.enter_context(closing(started)))
            return _SHARED_CLUSTERS[-1]

        yield start


def _uses_shared_cluster(item: pytest.Item) -> bool:
    return "module_linux_cluster" in getattr(item, "fixturenames", ())


def _collect_from_hosts(item: pytest.Item, report: Report) -> None:
    """Give the report of a failed test the sites of its shared clusters, and the journals of its Linux hosts."""
    networks = [getattr(item, "funcargs", {}).get("linux_network")]
    for cluster in _SHARED_CLUSTERS if _uses_shared_cluster(item) else ():
        report.watch(cluster.sites.a, cluster.sites.b)
        networks.append(cluster.network)

    for network in filter(None, networks):
        for host in network.hosts:
            host.record_journal()


def pytest_itemcollected(item: pytest.Function) -> None:
    """Give each test of a shared cluster a report. A module-scoped fixture cannot request one."""
    if _uses_shared_cluster(item) and "pairvol_report" not in item.fixturenames:
        item.fixturenames.insert(0, "pairvol_report")
