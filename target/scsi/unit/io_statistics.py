"""What hosts ask of a unit and how long it takes, counted from when somebody first wanted to know."""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final

LATENCY_BUCKETS_SECONDS: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    1.0,
    5.0,
    30.0,
)
"""From the page cache to the time that Linux gives a command."""


class IoCounters:
    """The reads of a unit that have ended, or its writes."""

    __slots__ = ("buckets", "total_bytes", "total_seconds")

    def __init__(self) -> None:
        self.buckets = [0] * (len(LATENCY_BUCKETS_SECONDS) + 1)
        """Commands by the first bound that they kept; the last one has those that kept none."""
        self.total_bytes = 0
        self.total_seconds = 0.0

    @property
    def commands(self) -> int:
        return sum(self.buckets)


class IoStatistics:
    """The counters of one unit. ``clock`` tells seconds, and is that of the event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.reads, self.writes = IoCounters(), IoCounters()
        self.claims_won = self.claims_withdrawn = 0
        """How the RESERVEs of a quorum volume have ended that shims arbitrated."""
        self._clock = clock
        self._in_flight: dict[int, tuple[int, int, bool, float]] = {}

    def add(self, commands: int, length_bytes: int, writes: bool, since: float) -> None:
        """Count commands that began together and end now; ``length_bytes`` is the sum of theirs."""
        flow, seconds = self.writes if writes else self.reads, self._clock() - since
        flow.buckets[bisect_left(LATENCY_BUCKETS_SECONDS, seconds)] += commands
        flow.total_bytes += length_bytes
        flow.total_seconds += seconds * commands

    def begin(self, work: object, commands: int, length_bytes: int, *, writes: bool) -> None:
        """Note a task, or a run of them, for :meth:`end`. One that begins again keeps its first time."""
        self._in_flight.setdefault(id(work), (commands, length_bytes, writes, self._clock()))

    def end(self, work: object) -> None:
        """Count it, if it was noted."""
        if noted := self._in_flight.pop(id(work), None):
            self.add(*noted)
