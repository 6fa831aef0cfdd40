"""The retention of scheduled snapshots and of recovery points: a minimum age, the last N, and periods.

An item is a snapshot or a point, and stays as long as any rule keeps it. No rule reads a clock, and only periods that
have an item count, so nothing expires during an outage. Only the last N can be displaced by a flood of new items.

The times of the items are not trusted either: an item ages only as far as the runs of its schedule confirm
(:func:`discount_jumps`). A jump of the clock and an outage cannot be told apart, and need not be.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.formats import Stored, Unsigned
from storage_model.quoting import quote, shorten
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS
from target.catalog.periods import DAY_SECONDS, find_period, format_interval, parse_interval

MAX_YOUNG = 1500
"""The most items that the minimum age keeps without a gap: a day of one per minute."""
YOUNG_SLOTS = 300
"""Beyond ``MAX_YOUNG``, the minimum age is divided into this many slots, and keeps the first item of each."""
MAX_AGING_SECONDS = 7 * DAY_SECONDS
"""A longer interval counts as this one, or it would confirm nearly any jump of the clock."""
_MIN_AGE_PREFIX = "all:"
_COUNT = re.compile(r"([1-9][0-9]{0,8})([a-z]*)")
_EXAMPLE = "give a list such as 12,all:1d,48h,30d,12w: the last 12, all of one day, and one per hour, day and week"


class _Period(NamedTuple):
    field: str
    name: str
    length_seconds: int


_PERIODS = {
    "s": _Period("seconds", "second", 1),
    "min": _Period("minutes", "minute", 60),  # "m" could be taken for months
    "h": _Period("hours", "hour", 3600),
    "d": _Period("days", "day", DAY_SECONDS),
    "w": _Period("weeks", "week", 7 * DAY_SECONDS),
    "mo": _Period("months", "month", 30 * DAY_SECONDS),
    "y": _Period("years", "year", 365 * DAY_SECONDS),
}


class Reason(NamedTuple):
    """Why an item is kept, and until about which Unix time if new ones arrive on schedule. None is no limit."""

    text: str
    until: float | None


class Gap(NamedTuple):
    """The number of ``runs`` of a schedule from one item to the next that still exists, and their interval."""

    runs: int
    every_seconds: int

    @property
    def max_seconds(self) -> int:
        """The longest time that the runs explain. The last one may be late by an interval."""
        return (self.runs + 1) * min(self.every_seconds, MAX_AGING_SECONDS)


class Retention(Stored, frozen=True):
    """The rules of ``--keep``. Each field after the first two is a number of periods that keep their first item."""

    last: Unsigned = 0
    min_age_seconds: Unsigned = 0
    seconds: Unsigned = 0
    minutes: Unsigned = 0
    hours: Unsigned = 0
    days: Unsigned = 0
    weeks: Unsigned = 0
    months: Unsigned = 0
    years: Unsigned = 0

    def __str__(self) -> str:
        parts = [str(self.last)] if self.last else []
        if self.min_age_seconds:
            parts.append(_MIN_AGE_PREFIX + format_interval(self.min_age_seconds))
        parts += [f"{count}{unit}" for unit, period in _PERIODS.items() if (count := getattr(self, period.field))]
        return ",".join(parts)

    @property
    def argument(self) -> int | str:
        """The form in the API: a number if it keeps only the last N, and otherwise the text of ``--keep``."""
        return self.last if self == Retention(self.last) else str(self)

    def count_most(self, every_seconds: int) -> int:
        """Return the most items that it keeps if one is added ``every_seconds``."""
        young = self.min_age_seconds // every_seconds + 1 if self.min_age_seconds else 0
        return self.last + young + sum(count for _, count in self._list_periods())

    def select(self, times: Sequence[float], every_seconds: int, steady: Sequence[float] = ()) -> dict[int, Reason]:
        """Return the longest lasting reason for each item to keep, by its index in ``times``.

        ``times`` are Unix times in order of arrival. ``steady`` is the result of :func:`discount_jumps` for them. By
        default, one run lies between two items, which is true of all that the minimum age has kept so far.
        """
        steady = steady or discount_jumps(times, [Gap(1, every_seconds) for _ in times[1:]])
        return choose_longest(self._list_reasons(times, steady, every_seconds)) if times else {}

    def _list_reasons(
        self, times: Sequence[float], steady: Sequence[float], every_seconds: int
    ) -> Iterator[tuple[int, Reason]]:
        """Yield an index and a reason for each item that each rule keeps. The newest item always has one.

        The items are snapshots or recovery points. ``times`` has their Unix times, and ``steady`` has the same times
        with the jumps of the clock removed, so that a jump cannot age an item.
        """
        indexes = range(len(times))
        for index in indexes[-max(self.last, 1) :]:
            text = f"one of the last {self.last}" if self.last > 1 else "the newest"
            yield index, Reason(text, times[index] + max(self.last, 1) * every_seconds)

        if age := self.min_age_seconds:
            now = find_confirmed_time(steady)
            young = [index for index in indexes if steady[index] > now - age]
            # Beyond MAX_YOUNG, the young items are thinned out to the first one in each time slot.
            spread = _list_firsts(times, young, max(1, age // YOUNG_SLOTS))[-2 * YOUNG_SLOTS :]
            for index in (*young[:MAX_YOUNG], *spread):
                yield index, Reason(f"younger than {format_interval(age)}", steady[index] + age)

        for period, count in self._list_periods():
            for index in _list_firsts(times, indexes, period.length_seconds)[-count:]:
                until = times[index] + count * max(period.length_seconds, every_seconds)
                yield index, Reason(f"the first of its {period.name}", until)

    def _list_periods(self) -> list[tuple[_Period, int]]:
        return [(period, count) for period in _PERIODS.values() if (count := getattr(self, period.field))]

    def _list_spans(self, every_seconds: int) -> list[tuple[int, int]]:
        """Return the gap between the items of each rule, and how far back they reach. Both are in seconds."""
        spans = [(every_seconds, max(self.last * every_seconds, self.min_age_seconds, every_seconds))]
        for period, count in self._list_periods():
            gap_seconds = max(period.length_seconds, every_seconds)
            spans.append((gap_seconds, count * gap_seconds))
        return spans

    def describe_lost_coverage(self, every_seconds: int, new: Retention, new_every_seconds: int) -> str:
        """Return the longest history that ``new`` no longer provides, such as ``one per 1d for 3d``, or ""."""
        offered = new._list_spans(new_every_seconds)
        for gap_seconds, reach_seconds in sorted(self._list_spans(every_seconds), key=lambda span: -span[1]):
            max_gap_seconds = max(gap_seconds, new_every_seconds)  # the operator has asked for that interval
            is_covered = any(gap <= max_gap_seconds and reach >= reach_seconds for gap, reach in offered)
            if not is_covered:
                return f"one per {format_interval(gap_seconds)} for {format_interval(reach_seconds)}"
        return ""


def discount_jumps(times: Sequence[float], gaps: Sequence[Gap]) -> list[float]:
    """Return the *steady* times: ``times`` as they would be if the clock of the newest item had never jumped.

    They ascend, so an item from the future expires in its turn. With a right clock and no outage, they equal ``times``.
    """
    if not times:
        return []
    steps = [min(abs(new - old), gap.max_seconds) for (old, new), gap in zip(pairwise(times), gaps, strict=True)]
    ages = list(accumulate(reversed(steps), initial=0.0))
    return [times[-1] - age for age in reversed(ages)]


def find_confirmed_time(times: Sequence[float]) -> float:
    """Return the time that the last two of ``times`` have reached, so that one wrong reading expires nothing."""
    return min(times[-2:])


def _list_firsts(times: Sequence[float], indexes: Iterable[int], length_seconds: int) -> list[int]:
    """Return the first of ``indexes`` in each period. A later item therefore never displaces the one of its period."""
    firsts: dict[int, int] = {}
    for index in indexes:
        firsts.setdefault(find_period(times[index], length_seconds), index)
    return list(firsts.values())


def choose_longest(reasons: Iterable[tuple[int, Reason]]) -> dict[int, Reason]:
    """Return the reason that lasts longest for each index."""
    return dict(sorted(reasons, key=lambda each: (each[1].until is None, each[1].until or 0)))


def parse_retention(text: str, option: str) -> Retention:
    """Parse a retention such as ``24`` or ``12,all:1d,48h,30d,12w``. Raises UserError."""
    fields: dict[str, int] = {}
    for part in map(str.strip, text.split(",")):
        match = _COUNT.fullmatch(part)
        rule = {}
        if part.startswith(_MIN_AGE_PREFIX):
            rule["min_age_seconds"] = parse_interval(part.removeprefix(_MIN_AGE_PREFIX), f"{option} all:")
        elif match and (not match[2] or match[2] in _PERIODS):
            count_text, unit = match.groups()
            rule[_PERIODS[unit].field if unit else "last"] = int(count_text)
        if not rule or rule.keys() & fields.keys():
            raise UserError(f"{option} {shorten(text)}: {quote(part)} is not a rule, or repeats one", fix=_EXAMPLE)
        fields |= rule

    count = sum(fields.values()) - fields.get("min_age_seconds", 0)
    if count > MAX_RETAINED_SNAPSHOTS:
        raise UserError(
            f"{option} {text} keeps {count}, and the limit is {MAX_RETAINED_SNAPSHOTS}",
            fix="use longer periods for the older ones, as in 48h,30d,12w",
        )
    return Retention(**fields)
