"""pytest plugin for ``scripts/test-linux`` that prints one line per test, with its result and duration."""

import sys
from collections.abc import Generator

import pytest

from tests.system.linux.guest_files import GuestFiles

_WORDS = {"passed": "ok", "failed": "FAILED", "skipped": "skipped"}
_titles: dict[str, str] = {}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        _titles[item.nodeid] = _title(item)


def _title(item: pytest.Item) -> str:
    """Return the test's docstring (or name), followed by its parameter ID."""
    text = (getattr(item, "function", item).__doc__ or item.name).strip()
    callspec = getattr(item, "callspec", None)
    return f"{text}: {callspec.id}" if callspec is not None else text


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, object]:
    """Print the guest kernel's version as soon as its files are available."""
    result = yield
    if isinstance(result, GuestFiles):
        with request.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
            print(f"the guests' kernel: Linux {result.kernel_version}", file=sys.__stdout__, flush=True)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Print a test's line as soon as the test ends."""
    report = yield
    # Setup (booting a guest, starting an array) gets its own line if it fails; otherwise its time is added to the test.
    if report.when == "call" or not report.passed:
        _print(_WORDS[report.outcome], call.duration + getattr(item, "setup_seconds", 0.0), _titles[item.nodeid])
    elif report.when == "setup":
        item.setup_seconds = call.duration  # type: ignore[attr-defined]
    return report


def _print(word: str, seconds: float, title: str) -> None:
    print(f"{word:8}{seconds:7.1f} s  {title}", file=sys.__stdout__, flush=True)


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Suppress pytest's progress dots."""
    return (report.outcome if report.when == "call" or not report.passed else "", "", "")
