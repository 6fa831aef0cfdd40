"""Analysis of acknowledged records: active hosts, outages, duplicates and losses. Performs no I/O."""

import itertools
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

_ACTIVE_SECONDS = 3.0
"""A host counts as active if it logged a record within this time."""


@dataclass(frozen=True)
class Acknowledged:
    """A record that its writer has synced to disk. ``time`` is in seconds since the Unix epoch."""

    number: int
    time: float
    host: int


def parse(log: str, host: int) -> list[Acknowledged]:
    """Parse a log written by ``guest/records.py``, ignoring error lines and truncated lines."""
    lines = re.findall(r"^(\d+) (\d+\.\d{3})$", log, re.MULTILINE)
    return [Acknowledged(int(number), float(time), host) for number, time in lines]


def active(records: Iterable[Acknowledged], at: float) -> set[int]:
    """Return the hosts that were writing at time ``at``."""
    return {record.host for record in records if at - _ACTIVE_SECONDS < record.time <= at}


def silence(records: Iterable[Acknowledged], begin: float, end: float) -> float:
    """Return the longest interval between ``begin`` and ``end`` without an acknowledged record, in seconds."""
    times = sorted(record.time for record in records if begin < record.time < end)
    return max(after - before for before, after in itertools.pairwise([begin, *times, end]))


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
        if record.number >= len(lines)
        or lines[record.number].split() != [str(record.number), f"guest{record.host + 1}"]
    }
