"""Times and durations as people read them. JSON has Unix times and seconds instead."""

from datetime import UTC, datetime
from enum import Enum

_MAX_UNIX_TIME = 2.0**37
"""A time in the year 6325. A later one, as from a wrong clock, could overflow ``datetime``."""
_UNITS = {"d": 86400, "h": 3600, "min": 60}


class TimeForm(Enum):
    """The parts of a time to show."""

    FULL = "%Y-%m-%d %H:%M:%S"
    MINUTE = "%Y-%m-%d %H:%M"
    MINUTE_AND_ZONE = "%Y-%m-%d %H:%M %Z"
    """For a deadline that someone at the other site must meet."""
    DATE = "%Y-%m-%d"
    CLOCK = "%H:%M:%S"
    PRECISE_CLOCK = "%H:%M:%S.%f"


def format_time(unix_time: float, form: TimeForm = TimeForm.FULL, *, is_utc: bool = False) -> str:
    """Format a time, by default in the local time zone."""
    moment = datetime.fromtimestamp(min(max(unix_time, 0), _MAX_UNIX_TIME), UTC)
    return (moment if is_utc else moment.astimezone()).strftime(form.value)


def format_duration(seconds: float) -> str:
    """Return a duration, rounded down, such as ``90 s`` or ``3 h``."""
    unit, length = next((each for each in _UNITS.items() if seconds >= 2 * each[1]), ("s", 1))
    return f"{max(0, int(seconds // length))} {unit}"
