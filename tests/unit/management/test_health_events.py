"""The events for changes of the health level."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from target.management.commands.monitoring import TRANSIENT_SECONDS, record_health_changes
from target.model.health.headline import add_headline
from target.model.health.report import Finding, Health, Kind, Level

ADDITION = [[Kind.ONE_SITE_ONLY], [Kind.NOT_CREATED], [Kind.NOT_CREATED, Kind.COPYING], []]
RISK = [Level.AT_RISK, Level.HEALTHY]


@pytest.mark.parametrize(
    ("samples", "levels"),
    [
        (ADDITION * int(TRANSIENT_SECONDS), []),
        ([[Kind.NOT_CREATED]] * (int(TRANSIENT_SECONDS) + 1) + [[]], RISK),
        ([[Kind.NOT_CREATED, Kind.LINK_DOWN], [Kind.COPYING], []], RISK),
    ],
    ids=["normal additions", "stuck addition", "failure"],
)
async def test_volume_command_causes_an_event_only_if_it_is_stuck(
    monkeypatch: pytest.MonkeyPatch, samples: list[list[Kind]], levels: list[Level]
) -> None:
    reports = [add_headline(Health(findings=tuple(Finding(kind, "db", "") for kind in each))) for each in samples]
    recorded: list[Level] = []
    now = 1.0

    async def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        if not reports:
            raise asyncio.CancelledError

    history = SimpleNamespace(record=lambda log_level, category, level, text: recorded.append(level))
    array = SimpleNamespace(units=(), is_health_due=lambda number: True, health=lambda: reports.pop(0), history=history)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
        with pytest.raises(asyncio.CancelledError):
            await record_health_changes(cast(Any, array))
    assert recorded == levels
