"""Intervals, and the retention of recovery points under any sequence of clock readings."""

from collections.abc import Iterable
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import UserError
from target.model.backup.periods import (
    Retention,
    find_period,
    format_interval,
    parse_interval,
    parse_retention,
    select_retained,
)

RETENTIONS = st.dictionaries(st.sampled_from([1, 7, 30]), st.integers(1, 4), min_size=1)
TIMES = st.lists(st.floats(0, 200), min_size=1, max_size=40)


def receive(times: Iterable[float], retention: Retention) -> set[int]:
    """Add a point at each time and expire the others, as a vault does. Return the indexes of those that remain."""
    points: list[tuple[int, float]] = []
    for point in enumerate(times):
        retained = select_retained([*points, point], retention)
        points = [each for each in (*points, point) if each[0] in retained]
    return {index for index, _ in points}


@given(TIMES.map(sorted), RETENTIONS)
def test_newest_point_and_first_of_each_latest_period_remain(times: list[float], retention: Retention) -> None:
    expected = {len(times) - 1}
    for seconds, count in retention.items():
        periods = [find_period(each, seconds) for each in times]
        expected |= set(map(periods.index, sorted(set(periods))[-count:]))
    assert receive(times, retention) == expected


@given(TIMES.map(sorted), RETENTIONS, st.integers(1, 20))
def test_flood_of_later_points_displaces_none(times: list[float], retention: Retention, count: int) -> None:
    times.append(times[-1] + max(retention))  # this point is the first of all its periods
    assert receive(times + count * times[-1:], retention) > receive(times, retention)


@given(TIMES.map(sorted), RETENTIONS, st.floats(-1e10, 1e10))
def test_clock_jump_expires_at_most_one_point_per_unit(times: list[float], retention: Retention, now: float) -> None:
    expired = receive(times, retention) - receive([*times, now], retention) - {len(times) - 1}
    assert len(expired) <= len(retention)


@given(TIMES, RETENTIONS)
def test_erratic_clock_keeps_the_newest_point_and_the_limit(times: list[float], retention: Retention) -> None:
    kept = receive(times, retention)
    assert len(times) - 1 in kept and len(kept) <= 1 + sum(retention.values())


def test_minutes_are_accepted_as_m_and_printed_as_min() -> None:
    assert format_interval(parse_interval("5m", "--every")) == "5min"


def test_point_from_the_future_expires_in_its_turn() -> None:
    assert receive([1, 1e9, 2, 3], {1: 2}) == {2, 3}


@pytest.mark.parametrize("interval", ["5min", "1h", "1d", "1w"])
def test_period_begins_on_monday_at_midnight_utc(interval: str) -> None:
    monday = datetime(2026, 12, 28, tzinfo=UTC).timestamp()
    seconds = parse_interval(interval, "--every")
    assert find_period(monday - 1, seconds) + 1 == find_period(monday, seconds)
    assert format_interval(seconds) == interval


@pytest.mark.parametrize("text", ["", "5", "0s", "-1h", "1.5h", "367d", "1h\n"])
def test_bad_interval_gets_an_example(text: str) -> None:
    with pytest.raises(UserError, match=r"--every .*such as 15m"):
        parse_interval(text, "--every")


@pytest.mark.parametrize("text", ["", "48", "6m", "0d", "1h,2h", "1h,", "300h,201d"])
def test_bad_retention_gets_an_example(text: str) -> None:
    with pytest.raises(UserError, match=r"--keep .*48h,30d,12w"):
        parse_retention(text, "--keep")
