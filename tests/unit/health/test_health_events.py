"""The events for changes of the health level."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from target.api.health_report import Finding, Health, Kind, Level
from target.health.events import TRANSIENT_SECONDS, HealthEvents
from target.health.headline import add_headline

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
def test_volume_command_causes_an_event_only_if_it_is_stuck(samples: list[list[Kind]], levels: list[Level]) -> None:
    reports = [add_headline(Health(findings=tuple(Finding(kind, "db", "") for kind in each))) for each in samples]
    recorded: list[Level] = []
    history = SimpleNamespace(record=lambda log_level, category, level, text, brief: recorded.append(level))
    events = HealthEvents(cast(Any, history))
    for now, health in enumerate(reports, 1):
        events.record(health, now, is_peer_new=False)
    assert recorded == levels


@pytest.mark.parametrize(
    ("kinds", "is_peer_new", "early_events"),
    [([Kind.LINK_DOWN], True, 0), ([Kind.LINK_DOWN], False, 1), ([Kind.LINK_DOWN, Kind.DISK_FAILED], True, 1)],
)
def test_wait_for_a_new_peer_alone_is_an_event_only_if_it_lasts(
    kinds: list[Kind], is_peer_new: bool, early_events: int
) -> None:
    health = add_headline(Health(findings=tuple(Finding(kind, "paris", "") for kind in kinds)))
    recorded: list[Level] = []
    history = SimpleNamespace(record=lambda log_level, category, level, text, brief: recorded.append(level))
    events = HealthEvents(cast(Any, history))

    counts = []
    for seconds in 0, RECONNECT_GRACE_SECONDS - 1, RECONNECT_GRACE_SECONDS, 3600:
        events.record(health, 100 + seconds, is_peer_new=is_peer_new)
        counts.append(len(recorded))
    assert counts == [early_events, early_events, 1, 1]
