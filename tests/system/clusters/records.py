"""What the writers of a cluster were told, and what it says about the cluster. Pure: files come in as text."""

import itertools
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

_ACTIVE_SECONDS = 3.0
"""A host is active when it has acknowledged a record within that time."""


@dataclass(frozen=True)
class Acknowledged:
    """A record that is on the disk, as its writer says: at ``time``, in seconds since the epoch."""

    number: int
    time: float
    host: int


def parse(log: str, host: int) -> list[Acknowledged]:
    """The log that ``guest/records.py`` writes; a line that a killed host has not ended counts for nothing."""
    lines = re.findall(r"^(\d+) (\d+\.\d{3})$", log, re.MULTILINE)
    return [Acknowledged(int(number), float(time), host) for number, time in lines]


def active(records: Iterable[Acknowledged], at: float) -> set[int]:
    """The hosts that were writing then."""
    return {record.host for record in records if at - _ACTIVE_SECONDS < record.time <= at}


def silence(records: Iterable[Acknowledged], begin: float, end: float) -> float:
    """The longest time between them in which nobody was told of a record, in seconds."""
    times = sorted(record.time for record in records if begin < record.time < end)
    return max(after - before for before, after in itertools.pairwise([begin, *times, end]))


def twice(records: Sequence[Acknowledged]) -> set[int]:
    """Numbers that were acknowledged more than once: two hosts wrote without knowing of each other."""
    numbers = sorted(record.number for record in records)
    return {number for number, after in itertools.pairwise(numbers) if number == after}


def missing(records: Iterable[Acknowledged], file: str) -> set[int]:
    """Acknowledged numbers that the file does not have, or has from another host."""
    lines = file.split("\n")
    return {
        record.number
        for record in records
        if record.number >= len(lines)
        or lines[record.number].split() != [str(record.number), f"guest{record.host + 1}"]
    }
