"""The short view of events: omitted steps, merged reports, and their live form for ``--follow``."""

import timeit
from collections.abc import Sequence
from dataclasses import replace
from time import thread_time
from typing import Any

import pytest

from target.api.commands.events import Event
from target.events.history import select_events
from target.events.summary import MERGE_SECONDS, REPEAT_SECONDS, LiveSummary, summarize


def event(time: float, site: str, text: str, level: str = "info", **marks: Any) -> Event:
    return Event(f"{time} {site} {text}", time, site, level, "pair", "kind", text, **marks)


def change(time: float, site: str, brief: str, pair: str = "db", level: str = "info") -> Event:
    return event(time, site, f"{pair} at {site}: {brief}", level, object_type="pair", object_name=pair, brief=brief)


def show(lines: Sequence[Event]) -> list[str]:
    return [f"[{line.site}] {line.text}" for line in lines]


@pytest.mark.parametrize(("level", "is_shown"), [("info", False), ("warning", True), ("error", True)])
def test_step_is_omitted_unless_it_is_a_warning_or_an_error(level: str, is_shown: bool) -> None:
    assert bool(summarize([event(0, "a", "reloaded", level, is_step=True)])) == is_shown


def test_start_of_a_command_is_shown_until_that_command_has_ended() -> None:
    events = [
        event(0, "a", "first: started", job="1", is_step=True),
        event(1, "a", "second: started", job="2", is_step=True),
        event(900, "a", "second: completed", job="2"),
    ]
    assert show(summarize(events)) == ["[a] first: started", "[a] second: completed"]


def test_reports_of_both_sites_and_all_pairs_are_one_line_with_the_first_time() -> None:
    events = [change(5, "b", "up", "log"), change(5.1, "b", "up"), change(6, "a", "up", "log"), change(6.1, "a", "up")]
    (line,) = summarize(events)
    assert (line.time, line.site, line.text) == (5, "a, b", "pair db, log: up")


def test_sites_are_merged_only_if_they_report_the_same_objects() -> None:
    events = [change(0, "a", "down"), change(0.1, "b", "down", "log"), change(0.2, "b", "down")]
    assert show(summarize(events[:2])) == ["[a] pair db: down", "[b] pair log: down"]
    assert show(summarize(events)) == ["[a] pair db: down", "[b] pair db, log: down"]


def test_local_change_of_both_sites_is_marked_as_two_changes() -> None:
    events = [change(0, site, "the local disk failed", pair) for site in "ab" for pair in ("db", "log")]
    lines = summarize([replace(each, is_local=True) for each in events])
    assert show(lines) == ["[a, b] pair db, log: the local disk failed (at each site)"]


def test_name_finds_a_pair_that_the_merged_line_only_counts() -> None:
    names = [f"v{number}" for number in range(12)]
    events = [change(0, "a", "takeover", name) for name in names]
    assert show(summarize(events)) == ["[a] pair v0, v1, v10 and 9 more: takeover"]
    for name in names:
        assert show(summarize(select_events(events, names=[name]))) == [f"[a] pair {name}: takeover"]


def test_time_grows_in_proportion_to_a_burst_of_events() -> None:
    def measure(count: int) -> float:
        events = [change(number / count, "a", f"grown to {number}", f"v{number}") for number in range(count)]
        return min(timeit.repeat(lambda: summarize(events), timer=thread_time, number=1, repeat=3))

    assert measure(4000) < 64 * measure(250)  # 16 times as long; a quadratic search takes 200 times as long


def test_warning_is_not_merged_into_a_line_of_another_level() -> None:
    lines = summarize([change(0, "a", "down"), change(0.1, "b", "down", level="warning")])
    assert [line.level for line in lines] == ["info", "warning"]


@pytest.mark.parametrize("skew", [0.01, 0.25, 1.5])
def test_two_flaps_stay_separate_although_the_clocks_differ(skew: float) -> None:
    briefs = "down", "up", "down", "up"
    at_a = [change(index / 10, "a", brief) for index, brief in enumerate(briefs)]
    at_b = [replace(each, site="b", time=each.time + skew) for each in at_a]
    lines = summarize(sorted(at_a + at_b, key=lambda each: each.time))
    assert show(lines) == [f"[a, b] pair db: {brief}" for brief in briefs]


def test_merge_keeps_the_order_of_a_sites_changes() -> None:
    events = [change(0, "a", "up"), change(0.5, "b", "down"), change(1, "b", "up")]
    assert show(summarize(events)) == ["[a] pair db: up", "[b] pair db: down", "[b] pair db: up"]


def test_late_report_has_its_own_line() -> None:
    events = [change(0, "a", "takeover"), change(MERGE_SECONDS + 0.1, "b", "takeover")]
    assert [line.site for line in summarize(events)] == ["a", "b"]


def test_events_without_marks_are_shown_in_full_and_merged_if_equal() -> None:
    """Release 0.5.0 stores and sends these fields only."""
    fields = {"time": 1.0, "level": "info", "category": "array", "kind": "1", "text": "configuration reloaded"}
    events = [Event.from_json(fields | {"id": site, "site": site, "subject": ""}) for site in ("a", "b")]
    assert summarize(events[:1]) == events[:1]
    assert show(summarize(events)) == ["[a, b] configuration reloaded"]


def test_attempts_of_two_hosts_have_one_line_each_despite_other_events():
    events = []
    for second in range(0, 500, 5):
        events += [event(second, "b", f"{host} refused", is_attempt=True) for host in ("node2", "node3")]
        events.append(event(second + 1, "a", f"snapshot {second}"))
    events.append(event(500, "b", "node2 refused", is_attempt=True, count=6))  # five were not logged
    events.append(event(501 + REPEAT_SECONDS, "b", "node2 refused", is_attempt=True))

    lines = [(each.text, each.time, each.count, each.last_time) for each in summarize(events) if each.is_attempt]
    assert lines == [
        ("node2 refused", 0, 106, 500),
        ("node3 refused", 0, 100, 495),
        ("node2 refused", 501 + REPEAT_SECONDS, 1, 0),
    ]


def test_attempt_after_the_loss_of_a_site_has_its_own_line():
    first, second, third, fourth = (event(time, "b", "node2 reset quorum", is_attempt=True) for time in (0, 5, 10, 15))
    loss = event(7, "b", "tiebreak started", "warning")
    lines = summarize([first, second, loss, third, fourth])
    assert [(each.time, each.count) for each in lines] == [(0, 2), (7, 1), (10, 2)]

    live = LiveSummary(summarize([first]))
    assert [line for batch in ([second, loss], [third, fourth], []) for line in live.add(batch)] == [loss, third]


def test_start_of_the_second_site_is_not_listed_before_its_join():
    first, second = (event(time, site, "array starting", is_local=True) for time, site in ((0, "a"), (1, "b")))
    lines = summarize([first, event(0.5, "a", "site b: joined"), second])
    assert show(lines) == ["[a] array starting", "[a] site b: joined", "[b] array starting"]


def test_other_events_are_counted_only_if_nothing_is_between_them():
    lines = summarize([change(10 * index, "a", brief) for index, brief in enumerate(("up", "up", "down", "up"))])
    assert [(each.text, each.count) for each in lines] == [("pair db: up", 2), ("pair db: down", 1), ("pair db: up", 1)]


def test_live_view_shows_a_repeated_attempt_once():
    attempts = [event(time, "b", "refused", is_attempt=True) for time in (0, 100, 200, 201 + REPEAT_SECONDS)]
    live = LiveSummary(summarize(attempts[:1]))
    assert [line for batch in ([attempts[1]], attempts[2:], []) for line in live.add(batch)] == attempts[3:]


def test_live_view_merges_across_two_batches_and_repeats_no_line() -> None:
    live = LiveSummary()
    batches = [[change(0, "a", "down")], [change(0.1, "b", "down"), change(1, "a", "up")], [], []]
    assert [show(live.add(batch)) for batch in batches] == [[], ["[a, b] pair db: down"], ["[a] pair db: up"], []]


def test_live_view_shows_the_start_only_of_a_long_command() -> None:
    live = LiveSummary()
    batches = [
        [event(0, "a", "long: started", job="1", is_step=True), event(1, "a", "short: started", job="2", is_step=True)],
        [event(2, "a", "short: completed", job="2")],
        [event(60, "a", "long: completed", job="1")],
        [],
    ]
    expected = [[], ["[a] long: started"], ["[a] short: completed"], ["[a] long: completed"]]
    assert [show(live.add(batch)) for batch in batches] == expected
