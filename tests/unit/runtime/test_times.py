"""The formats of times and durations."""

import time

import pytest

from target.runtime.output.times import TimeForm, format_duration, format_time


@pytest.fixture
def berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def test_time_is_local_unless_utc_is_wanted(berlin):
    assert format_time(86399.5) == "1970-01-02 00:59:59"
    assert format_time(1_783_000_000, TimeForm.MINUTE_AND_ZONE) == "2026-07-02 15:46 CEST"
    assert format_time(1_783_000_000, TimeForm.MINUTE, is_utc=True) == "2026-07-02 13:46"


def test_time_from_a_wrong_clock_is_formatted(berlin):
    assert format_time(1e30).startswith("6325-") and format_time(-1e30).startswith("1970-")


@pytest.mark.parametrize(
    ("seconds", "text"), [(-5, "0 s"), (119.9, "119 s"), (120, "2 min"), (7200, "2 h"), (172799, "47 h"), (1e6, "11 d")]
)
def test_duration_has_the_largest_unit_that_fits_twice(seconds, text):
    assert format_duration(seconds) == text
