"""The intervals of schedules, and the retention of recovery points. All periods are in UTC."""

import re
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from storage_model.errors import UserError
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS

_DAY_SECONDS = 86400
_INTERVAL_UNITS = {"w": 7 * _DAY_SECONDS, "d": _DAY_SECONDS, "h": 3600, "min": 60, "m": 60, "s": 1}
_MAX_INTERVAL_SECONDS = 366 * _DAY_SECONDS
_RETENTION_UNITS = {
    **{unit: _INTERVAL_UNITS[unit] for unit in ("s", "min", "h", "d", "w")},  # "m" could be taken for months
    "mo": 30 * _DAY_SECONDS,
    "y": 365 * _DAY_SECONDS,
}
_FIRST_MONDAY = 4 * _DAY_SECONDS
_QUANTITY = re.compile(r"([1-9][0-9]{0,8})([a-z]+)")

Retention: TypeAlias = Mapping[int, int]
"""The number of periods for which a recovery point is kept, by the length of the period in seconds."""


def parse_interval(text: str, option: str) -> int:
    """Return the seconds of an interval such as ``5min``. Raises UserError."""
    match = _QUANTITY.fullmatch(text)
    seconds = int(match[1]) * _INTERVAL_UNITS.get(match[2], 0) if match else 0
    if not 0 < seconds <= _MAX_INTERVAL_SECONDS:
        raise UserError(
            f"{option} {text[:40]!r} is not an interval from 1s to 366d",
            fix="give a whole number and s, min, h, d or w, such as 15min",
        )
    return seconds


def format_interval(seconds: int) -> str:
    """Return an interval as :func:`parse_interval` accepts it."""
    return next(f"{seconds // length}{unit}" for unit, length in _INTERVAL_UNITS.items() if not seconds % length)


def format_age(seconds: float) -> str:
    """Return a duration, rounded down, such as ``90 s`` or ``3 h``."""
    unit = next((each for each in ("d", "h", "min") if seconds >= 2 * _INTERVAL_UNITS[each]), "s")
    return f"{max(0, int(seconds // _INTERVAL_UNITS[unit]))} {unit}"


def find_period(time: float, length_seconds: int) -> int:
    """Return the number of the period that contains the Unix time ``time``. Weeks start on Monday."""
    return int((time - _FIRST_MONDAY) // length_seconds)


def parse_retention(text: str, option: str) -> Retention:
    """Parse a retention such as ``48h,30d,12w``. Raises UserError."""
    retention: dict[int, int] = {}
    for part in text.split(","):
        match = _QUANTITY.fullmatch(part.strip())
        if match is None or match[2] not in _RETENTION_UNITS or _RETENTION_UNITS[match[2]] in retention:
            raise UserError(
                f"{option} {text[:40]}: {part[:20]!r} is not a number of periods, or repeats a unit",
                fix=f"give a list such as 48h,30d,12w, with the units {', '.join(_RETENTION_UNITS)}",
            )
        retention[_RETENTION_UNITS[match[2]]] = int(match[1])
    if (count := sum(retention.values())) > MAX_RETAINED_SNAPSHOTS:
        raise UserError(
            f"{option} {text} keeps {count} recovery points, and the limit is {MAX_RETAINED_SNAPSHOTS}",
            fix="use longer periods for the older ones, as in 48h,30d,12w",
        )
    return retention


def select_retained(points: Sequence[tuple[int, float]], retention: Retention) -> set[int]:
    """Return the numbers of the ``points`` to keep. Each is (number, Unix time), and they are in order of arrival.

    These are the newest point, and the first of each of the latest periods. A later point therefore never displaces
    the one of its period. Only periods that have a point count, so neither an outage nor a jump of the clock expires
    more than one point per unit.
    """
    retained = {number for number, _ in points[-1:]}
    for length_seconds, count in retention.items():
        first_by_period: dict[int, int] = {}
        for number, time in points:
            first_by_period.setdefault(find_period(time, length_seconds), number)
        retained.update(list(first_by_period.values())[-count:])
    return retained
