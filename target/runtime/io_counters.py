"""The counters of completed operations: their number, bytes and latency, in total and in the last seconds.

Hosts' commands, backing stores and the replication link use the same counters, so that their latencies can be compared.
They always count, and the data path calls only :meth:`OperationCounters.add`, once for each batch. A hung operation
never completes, so those in flight are listed too.
"""

from bisect import bisect_left
from collections.abc import Callable
from math import inf
from operator import add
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
"""Upper bounds of the histogram buckets, from a page cache hit to the default command timeout of Linux."""
RECENT_SECONDS: Final = 10.0
"""The greatest age of a recent operation. A mean since the start would hide a disk that has just become slow."""
OVERDUE_SECONDS: Final = 1.0
"""The age from which an operation in flight is reported as waiting."""
_PERIOD_SECONDS: Final = RECENT_SECONDS / 2


class OperationCounters:
    """The totals of one kind of operation. ``clock`` returns monotonic seconds."""

    __slots__ = ("_clock", "_marks", "_period_end", "buckets", "total_bytes", "total_seconds", "waiting")

    def __init__(self, clock: Callable[[], float]) -> None:
        self.buckets = [0] * (len(LATENCY_BUCKETS_SECONDS) + 1)
        """Operations per latency bucket, not cumulative. The last bucket counts latencies above all bounds."""
        self.total_bytes = 0
        self.total_seconds = 0.0
        self.waiting: dict[object, float] = {}
        """The start of each operation in flight. Its owner, which may be any thread, adds and deletes it."""
        self._clock = clock
        self._period_end = -inf
        self._marks = (0, 0.0), (0, 0.0)  # the count and the seconds before the previous and the current period

    @property
    def count(self) -> int:
        return sum(self.buckets)

    def add(self, count: int, length_bytes: int, since: float) -> None:
        """Count ``count`` operations that started at ``since`` and end now. ``length_bytes`` is their total size."""
        now = self._clock()
        if now >= self._period_end:
            self._start_period(now)
        seconds = now - since
        self.buckets[bisect_left(LATENCY_BUCKETS_SECONDS, seconds)] += count
        self.total_bytes += length_bytes
        self.total_seconds += seconds * count

    def measure_recent(self) -> tuple[int, float]:
        """Return the number and the total latency of the operations that ended in this period and the previous one."""
        if (now := self._clock()) >= self._period_end:
            self._start_period(now)
        count, seconds = self._marks[0]
        return self.count - count, self.total_seconds - seconds

    def measure_wait(self, *other_starts: float) -> float:
        """Return the age of the oldest operation among :attr:`waiting` and ``other_starts``, or 0 without any."""
        starts = [*self.waiting.copy().values(), *other_starts]
        return self._clock() - min(starts) if starts else 0.0

    def include(self, other: OperationCounters) -> None:
        """Add the totals of ``other``."""
        self.buckets = list(map(add, self.buckets, other.buckets, strict=True))
        self.total_bytes += other.total_bytes
        self.total_seconds += other.total_seconds

    def _start_period(self, now: float) -> None:
        totals = self.count, self.total_seconds
        is_adjacent = now < self._period_end + _PERIOD_SECONDS
        self._marks = self._marks[1] if is_adjacent else totals, totals
        self._period_end = (now // _PERIOD_SECONDS + 1) * _PERIOD_SECONDS


class IoCounters:
    """The reads, writes and flushes of one host or backing store."""

    __slots__ = ("clock", "flushes", "reads", "writes")

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.reads = OperationCounters(clock)
        self.writes = OperationCounters(clock)
        self.flushes = OperationCounters(clock)
