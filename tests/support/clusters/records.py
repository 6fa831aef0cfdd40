"""Analysis of acknowledged records: active hosts, outages, duplicates and losses. Performs no I/O."""

import itertools
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

_ACTIVE_SECONDS = 3.0
"""A host counts as active if it logged a record within this time."""
PAUSE_SECONDS = 1.0
"""A longer time between two records counts as an outage. The writer waits for 0.2 s after each."""


@dataclass(frozen=True)
class Acknowledged:
    """A record that its writer has synced to disk. ``time`` is in seconds since the Unix epoch."""

    number: int
    time: float
    host: int


@dataclass(frozen=True)
class Disruption:
    """The effect of a fault and its repair on the service. A start on the other node counts as a restart."""

    outage_seconds: tuple[float, ...]
    restarts: int

    def __str__(self) -> str:
        text = f"{sum(self.outage_seconds):.1f} s without a committed record"
        if len(self.outage_seconds) > 1:
            parts = " + ".join(f"{seconds:.1f}" for seconds in self.outage_seconds)
            text += f" ({parts})"
        return f"{text}; restarts: {self.restarts}"


def parse(log: str, host: int) -> list[Acknowledged]:
    """Parse a log written by ``guest/records.py``, ignoring error lines and truncated lines."""
    lines = re.findall(r"^(\d+) (\d+\.\d{3})$", log, re.MULTILINE)
    return [Acknowledged(int(number), float(time), host) for number, time in lines]


def parse_starts(log: str) -> list[float]:
    """Return the times at which the writer of this log has started."""
    return [float(time) for time in re.findall(r"# (\d+\.\d{3}) started$", log, re.MULTILINE)]


def parse_errors(log: str) -> list[str]:
    """Return the I/O errors that the writer of this log has had."""
    return [event for event in re.findall(r"# \S+ (.*)\n", log) if event != "started"]


def active(records: Iterable[Acknowledged], at: float) -> set[int]:
    """Return the hosts that were writing at time ``at``."""
    return {record.host for record in records if at - _ACTIVE_SECONDS < record.time <= at}


def silence(records: Iterable[Acknowledged], begin: float, end: float) -> float:
    """Return the longest interval between ``begin`` and ``end`` without an acknowledged record, in seconds."""
    return max(_list_intervals(records, begin, end))


def measure(
    records: Iterable[Acknowledged],
    starts: Iterable[float],
    begin: float,
    end: float,
    min_seconds: float = PAUSE_SECONDS,
) -> Disruption:
    """Return the outages of over ``min_seconds`` and the restarts between ``begin`` and ``end``."""
    outages = tuple(seconds for seconds in _list_intervals(records, begin, end) if seconds > min_seconds)
    return Disruption(outages, restarts=sum(begin < start <= end for start in starts))


def _list_intervals(records: Iterable[Acknowledged], begin: float, end: float) -> list[float]:
    times = sorted(record.time for record in records if begin < record.time < end)
    return [after - before for before, after in itertools.pairwise([begin, *times, end])]


def twice(records: Sequence[Acknowledged]) -> set[int]:
    """Return record numbers that were acknowledged more than once, which indicates two uncoordinated writers."""
    numbers = sorted(record.number for record in records)
    return {number for number, after in itertools.pairwise(numbers) if number == after}


def missing(records: Iterable[Acknowledged], file: str) -> set[int]:
    """Return acknowledged record numbers that are absent from the file or were overwritten by another host."""
    lines = file.split("\n")
    return {
        record.number
        for record in records
        if record.number >= len(lines) or _parse_line(lines[record.number]) != (record.number, record.host + 1)
    }


def _parse_line(line: str) -> tuple[int, ...]:
    """Return the number of a stored record and that in its writer's name, or nothing for any other line."""
    found = re.fullmatch(r"(\d+) [a-z]+(\d+) *", line)
    return tuple(map(int, found.groups())) if found else ()
