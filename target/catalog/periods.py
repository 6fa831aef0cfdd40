"""The intervals of schedules, and the periods into which they divide time. All periods are in UTC."""

import re
from collections.abc import Collection

from storage_model.errors import UserError
from storage_model.quoting import quote

DAY_SECONDS = 86400
_INTERVAL_UNITS = {"w": 7 * DAY_SECONDS, "d": DAY_SECONDS, "h": 3600, "min": 60, "m": 60, "s": 1}
_MAX_INTERVAL_SECONDS = 366 * DAY_SECONDS
_FIRST_MONDAY = 4 * DAY_SECONDS
_STRIDE_SECONDS = 52597
"""About 0.61 of a day, and as much more than whole hours and minutes. As in Fibonacci hashing, its multiples divide
each of these evenly. It has no factor in common with a day, so they do not repeat."""
_QUANTITY = re.compile(r"([1-9][0-9]{0,8})([a-z]+)")
_TIME_OF_DAY = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])")


def parse_interval(text: str, option: str) -> int:
    """Return the seconds of an interval such as ``5min``. Raises UserError."""
    match = _QUANTITY.fullmatch(text)
    seconds = int(match[1]) * _INTERVAL_UNITS.get(match[2], 0) if match else 0
    if not 0 < seconds <= _MAX_INTERVAL_SECONDS:
        raise UserError(
            f"{option} {quote(text)} is not an interval from 1s to 366d",
            fix="give a whole number and s, min, h, d or w, such as 15min",
        )
    return seconds


def format_interval(seconds: int) -> str:
    """Return an interval as :func:`parse_interval` accepts it."""
    return next(f"{seconds // length}{unit}" for unit, length in _INTERVAL_UNITS.items() if not seconds % length)


def find_period(time: float, length_seconds: int) -> int:
    """Return the number of the period that contains the Unix time ``time``. Weeks start on Monday."""
    return int((time - _FIRST_MONDAY) // length_seconds)


def choose_time_of_day(taken: Collection[int]) -> int:
    """Return the seconds after midnight for a new schedule, far from the ``taken`` ones at any usual interval."""
    candidates = (number * _STRIDE_SECONDS % DAY_SECONDS for number in range(DAY_SECONDS))
    return next((each for each in candidates if each not in taken), 0)


def parse_time_of_day(text: str, option: str) -> int:
    """Return the seconds after midnight of a time such as ``02:30``. Raises UserError."""
    if (match := _TIME_OF_DAY.fullmatch(text)) is None:
        raise UserError(f"{option} {quote(text)} is not a time of day", fix="give one in UTC, such as 02:30")
    return int(match[1]) * 3600 + int(match[2]) * 60


def format_timing(every_seconds: int, at_seconds: int) -> str:
    """Return a phrase such as ``every 5min`` or ``every 1d at 02:30 UTC``."""
    is_relevant = every_seconds >= DAY_SECONDS or not at_seconds % 60  # an operator can give only whole minutes
    at = f" at {format_time_of_day(at_seconds)} UTC" if at_seconds and is_relevant else ""
    return f"every {format_interval(every_seconds)}{at}"


def format_time_of_day(seconds: int) -> str:
    """Return a time as :func:`parse_time_of_day` accepts it."""
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}"
