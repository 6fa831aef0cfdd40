"""Intervals, and the retention of recovery points under any sequence of clock readings."""

from collections import Counter
from collections.abc import Iterable
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import UserError
from target.catalog.periods import (
    choose_time_of_day,
    find_period,
    format_interval,
    parse_interval,
    parse_time_of_day,
)
from target.catalog.retention import MAX_YOUNG, YOUNG_SLOTS, Retention, parse_retention
from target.management.setup.options import DEFAULT_RETENTION

DEFAULT = parse_retention(DEFAULT_RETENTION, "--keep")
UNITS = {1: "seconds", 60: "minutes", 3600: "hours"}
RETENTIONS = st.dictionaries(st.sampled_from(list(UNITS)), st.integers(1, 4), min_size=1)
TIMES = st.lists(st.floats(0, 200) | st.floats(0, 20000), min_size=1, max_size=40)


def receive(times: Iterable[float], retention: dict[int, int]) -> set[int]:
    """Add a point at each time and expire the others, as a vault does. Return the indexes of those that remain."""
    rules = Retention(**{UNITS[seconds]: count for seconds, count in retention.items()})
    points: list[tuple[int, float]] = []
    for point in enumerate(times):
        points.append(point)
        points = [points[index] for index in sorted(rules.select([time for _, time in points], 1))]
    return {index for index, _ in points}


@given(TIMES.map(sorted), RETENTIONS)
def test_newest_point_and_first_of_each_latest_period_remain(times: list[float], retention: dict[int, int]) -> None:
    expected = {len(times) - 1}
    for seconds, count in retention.items():
        periods = [find_period(each, seconds) for each in times]
        expected |= set(map(periods.index, sorted(set(periods))[-count:]))
    assert receive(times, retention) == expected


@given(TIMES.map(sorted), RETENTIONS, st.integers(1, 20))
def test_flood_of_later_points_displaces_none(times: list[float], retention: dict[int, int], count: int) -> None:
    times.append(times[-1] + max(retention))  # this point is the first of all its periods
    assert receive(times + count * times[-1:], retention) > receive(times, retention)


@given(TIMES.map(sorted), RETENTIONS, st.floats(-1e10, 1e10))
def test_clock_jump_expires_at_most_one_point_per_unit(
    times: list[float], retention: dict[int, int], now: float
) -> None:
    expired = receive(times, retention) - receive([*times, now], retention) - {len(times) - 1}
    assert len(expired) <= len(retention)


@given(TIMES, RETENTIONS)
def test_erratic_clock_keeps_the_newest_point_and_the_limit(times: list[float], retention: dict[int, int]) -> None:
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


@pytest.mark.parametrize("text", ["", "0", "2,3", "6m", "0d", "1h,2h", "1h,", "300h,201d"])
def test_bad_retention_gets_an_example(text: str) -> None:
    with pytest.raises(UserError, match=r"--keep .*48h,30d,12w"):
        parse_retention(text, "--keep")


@pytest.mark.parametrize("text", ["24", "all:90min", "3,all:1d,2s,2min,48h,30d,12w,6mo,1y"])
def test_retention_is_printed_as_it_is_written(text: str) -> None:
    assert str(parse_retention(text, "--keep")) == text


def test_plain_number_keeps_the_last_ones() -> None:
    assert set(parse_retention("2", "--keep").select([1, 2, 3, 4], 1)) == {2, 3}


def test_default_keeps_every_five_minute_point_of_a_day() -> None:
    times = range(0, 3 * 86400, 300)
    kept = DEFAULT.select(times, 300)
    assert kept.keys() >= set(range(len(times) - 289, len(times))) and len(kept) == 289 + 24 + 1
    assert kept[len(times) - 20] == ("younger than 1d", times[-20] + 86400)


def test_one_time_from_the_future_does_not_end_the_minimum_age() -> None:
    assert len(parse_retention("all:1d", "--keep").select([1, 2, 3, 40 * 86400], 86400)) == 4


@pytest.mark.parametrize("jump_seconds", [-1e9, -3000, 3000, 1e9])
@pytest.mark.parametrize("wrong", [range(70, 75), range(70, 200), range(70)], ids=["briefly", "lasting", "corrected"])
def test_minimum_age_neither_ends_early_nor_lasts_after_a_clock_jump(jump_seconds: float, wrong: range) -> None:
    rules = parse_retention("all:1h", "--keep")
    minutes: list[int] = []
    for now in range(200):
        minutes.append(now)
        times = [60 * each + jump_seconds * (each in wrong) for each in minutes]
        minutes = [minutes[index] for index in sorted(rules.select(times, 60))]
        assert set(range(max(0, now - 58), now)) <= set(minutes) and minutes[0] >= now - 60


def test_flood_displaces_nothing_within_the_minimum_age_and_is_limited() -> None:
    good = [300.0 * each for each in range(200)]
    kept = DEFAULT.select([*good, *(good[-1] + each / 10 for each in range(1, 50_000))], 300)
    assert kept.keys() >= set(range(len(good))) and len(kept) < MAX_YOUNG + YOUNG_SLOTS


@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        ("1d 3", "1h 4", "one per 1d for 3d"),
        ("1d 3", "1h 4,3d", ""),
        ("1h 24", "1h 12", "one per 1h for 1d"),
        ("1h 24", "2h 12", ""),
        ("1h 24", "1h all:1d", ""),
        ("5min all:1d,30d", "5min 48h,30d", "one per 5min for 1d"),
        ("5min 48h", "5min 7d", "one per 1h for 2d"),
    ],
)
def test_change_that_gives_up_coverage_names_it(old: str, new: str, lost: str) -> None:
    def parse(text: str) -> tuple[Retention, int]:
        every, keep = text.split()
        return parse_retention(keep, "--keep"), parse_interval(every, "--every")

    retention, every_seconds = parse(old)
    assert retention.describe_lost_coverage(every_seconds, *parse(new)) == lost


@pytest.mark.parametrize("text", ["", "2", "24:00", "02:60", "2:30pm"])
def test_bad_time_of_day_gets_an_example(text: str) -> None:
    with pytest.raises(UserError, match=r"--at .*such as 02:30"):
        parse_time_of_day(text, "--at")


@pytest.mark.parametrize("interval", ["1min", "5min", "15min", "1h", "6h", "1d"])
def test_fifty_schedules_are_spread_over_their_interval(interval: str) -> None:
    seconds = parse_interval(interval, "--every")
    times: list[int] = []
    for _ in range(50):
        times.append(choose_time_of_day(times))
    per_tenth = Counter(10 * (each % seconds) // seconds for each in times)
    assert len(per_tenth) == 10 and max(per_tenth.values()) <= 7
