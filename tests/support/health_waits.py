"""Waits for the health of a running array. After a timeout, the error shows the last report.

The parts of a report settle at different times. The peer's facts and the states of schedules are up to a second old,
and the witness and the peer's greeting are polled. Therefore, pass all conditions to one wait, and use its report.
"""

import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

from target.api.health_report import Health, Kind, Level
from target.testing.harness.processes import ProcessResult
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.support.health import format_health, list_commands
from tests.support.management import manage

_TIMEOUT_SECONDS = 60.0
_POLL_SECONDS = 0.1

type Condition = Callable[[Health], object]
type CommandResult = ProcessResult | tuple[int, str]


class Site(Protocol):
    """An array that runs on the state directory ``state``."""

    state: Path


async def wait_for_health(site: Site, *conditions: Condition, within: float = _TIMEOUT_SECONDS) -> Health:
    """Return the first report of ``site`` that meets all ``conditions``, which are checked in order."""

    async def fetch() -> Health:
        return Health.from_json(await manage(site.state, "health"))

    def is_expected(health: Health) -> bool:
        return all(condition(health) for condition in conditions)

    return await _wait_for_report(
        fetch, is_expected, format_report, f"the expected health of {site.state.name}", within
    )


async def wait_for_output(
    run: Callable[[], Awaitable[CommandResult]],
    *patterns: str,
    status: int | None = None,
    within: float = _TIMEOUT_SECONDS,
) -> None:
    """Repeat a query such as ``pairvol status`` until it prints all ``patterns``. ``status`` is its exit status."""

    def is_expected(result: CommandResult) -> bool:
        exit_status, output = result[:2]
        return status in (None, exit_status) and all(re.search(pattern, output) for pattern in patterns)

    def describe(result: CommandResult) -> str:
        return f"exit status {result[0]}\n" + "".join(result[1:])

    await _wait_for_report(run, is_expected, describe, f"an output with {patterns}", within)


async def _wait_for_report[Report](
    fetch: Callable[[], Awaitable[Report]],
    is_expected: Callable[[Report], bool],
    describe: Callable[[Report], str],
    what: str,
    within: float,
) -> Report:
    reports: list[Report] = []

    async def poll() -> bool:
        reports.append(await fetch())
        return is_expected(reports[-1])

    try:
        await wait_until(poll, within=within, interval=_POLL_SECONDS, what=what)
    except WaitTimeout as error:
        error.add_note(f"The last report:\n{describe(reports[-1])}")
        raise
    return reports[-1]


def format_report(health: Health) -> str:
    """Return the output of ``pairvol health``."""
    return "".join(f"{line}\n" for line in format_health(health))


def is_healthy(health: Health) -> bool:
    return health.level is Level.HEALTHY


def has_no_findings(health: Health) -> bool:
    """Return True if the report lacks even the findings that leave it HEALTHY."""
    return not health.findings


def has_finding(kind: Kind, detail: str = "") -> Condition:
    """Return the condition that a finding of this ``kind`` exists, and that its detail contains ``detail``."""
    return lambda health: any(each.kind is kind and detail in each.detail for each in health.findings)


def lacks_finding(kind: Kind) -> Condition:
    return lambda health: all(each.kind is not kind for each in health.findings)


def has_exactly(*kinds: Kind) -> Condition:
    """Return the condition that the findings are of these ``kinds``, in this order."""
    return lambda health: tuple(each.kind for each in health.findings) == kinds


def has_advice(command: str) -> Condition:
    """Return the condition that an advised command starts with ``pairvol COMMAND``."""
    return lambda health: any(each.startswith(f"pairvol {command}") for each in list_commands(health))


def has_text(pattern: str) -> Condition:
    """Return the condition that the output of ``pairvol health`` contains the regular expression ``pattern``."""
    return lambda health: re.search(pattern, format_report(health))
