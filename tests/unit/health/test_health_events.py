"""The events for changes of the health level."""

import pytest

from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from target.api.health_report import Finding, Health, Kind, Level
from target.events.history import EventHistory
from target.health.events import TRANSIENT_SECONDS, HealthEvents
from target.health.headline import add_headline

ADDITION = [[Kind.ONE_SITE_ONLY], [Kind.NOT_CREATED], [Kind.NOT_CREATED, Kind.COPYING], []]
RISK = ["HEALTHY -> AT RISK", "AT RISK -> HEALTHY"]
WAITING = [Kind.LINK_DOWN, Kind.NOT_SERVED]
TOO_LONG = int(TRANSIENT_SECONDS) + 1


def make_health(kinds):
    return add_headline(Health(findings=tuple(Finding(kind, "db", "") for kind in kinds)))


def run_array(history, samples):
    """Record one sample per second, from a start of the array on, and return the changes in the whole history."""
    events = HealthEvents(history)
    for now, kinds in enumerate(samples, 1):
        events.record(make_health(kinds), now, is_peer_new=False)
    return [event.text.split(": ")[1] for event in history.local.events]


@pytest.mark.parametrize(
    ("samples", "changes"),
    [
        (ADDITION * int(TRANSIENT_SECONDS), []),
        ([[Kind.NOT_CREATED]] * TOO_LONG + [[]], RISK),
        ([[Kind.NOT_CREATED, Kind.LINK_DOWN], [Kind.COPYING], []], RISK),
    ],
    ids=["normal additions", "stuck addition", "failure"],
)
def test_volume_command_causes_an_event_only_if_it_is_stuck(samples, changes):
    assert run_array(EventHistory(), [[], *samples]) == changes


@pytest.mark.parametrize(
    ("samples", "changes"),
    [
        ([[*WAITING, Kind.WITNESS_UNUSABLE], WAITING, [Kind.COPYING, Kind.RESYNC_IMAGE], []], []),
        ([WAITING] * TOO_LONG + [[]], ["starting -> AT RISK", "AT RISK -> HEALTHY"]),
        ([[Kind.DISK_FAILED]], ["starting -> AT RISK"]),
    ],
    ids=["normal return", "missing peer", "failure"],
)
def test_start_claims_no_earlier_level_and_reports_only_a_real_problem(samples, changes):
    assert run_array(EventHistory(), samples) == changes


def test_site_that_serves_nothing_until_its_first_contact_raises_no_alarm():
    history = EventHistory()
    findings = Finding(Kind.NOT_SERVED, "db", "", level=Level.NO_SERVICE), Finding(Kind.LINK_DOWN, "paris", "")
    health = add_headline(Health(findings=findings))
    events = HealthEvents(history)
    events.record(health, 1, is_peer_new=False)
    assert not history.local.events
    events.record(health, 1 + TOO_LONG, is_peer_new=False)
    assert [event.level for event in history.local.events] == ["error"]


def test_healthy_start_ends_the_problem_of_the_previous_run():
    history = EventHistory()
    run_array(history, [[], [Kind.DISK_FAILED]])
    run_array(history, [WAITING, []])
    assert run_array(history, [[]]) == ["HEALTHY -> AT RISK", "starting -> HEALTHY"]


@pytest.mark.parametrize(
    ("kinds", "is_peer_new", "early_events"),
    [([Kind.LINK_DOWN], True, 0), ([Kind.LINK_DOWN], False, 1), ([Kind.LINK_DOWN, Kind.DISK_FAILED], True, 1)],
)
def test_wait_for_a_new_peer_alone_is_an_event_only_if_it_lasts(
    kinds: list[Kind], is_peer_new: bool, early_events: int
) -> None:
    history = EventHistory()
    events = HealthEvents(history)
    events.record(make_health([]), 0, is_peer_new=is_peer_new)

    counts = []
    for seconds in 0, RECONNECT_GRACE_SECONDS - 1, RECONNECT_GRACE_SECONDS, 3600:
        events.record(make_health(kinds), 100 + seconds, is_peer_new=is_peer_new)
        counts.append(len(history.local.events))
    assert counts == [early_events, early_events, 1, 1]
