"""The counters of a logical unit: commands, bytes, latency histograms and medium errors."""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_log import LogPage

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

_VERIFY_OPCODES = frozenset({OperationCode.VERIFY_10, OperationCode.VERIFY_12, OperationCode.VERIFY_16})
_COUNTER_PAGES = (LogPage.WRITE_ERROR_COUNTERS, LogPage.READ_ERROR_COUNTERS, LogPage.VERIFY_ERROR_COUNTERS)
MAXIMUM_COUNT = (1 << 64) - 1


class IoCounters:
    """Totals for the completed reads, or the completed writes, of one logical unit."""

    __slots__ = ("buckets", "total_bytes", "total_seconds")

    def __init__(self) -> None:
        self.buckets = [0] * (len(LATENCY_BUCKETS_SECONDS) + 1)
        """Command counts per latency bucket, not cumulative. The last bucket counts latencies above all bounds."""
        self.total_bytes = 0
        self.total_seconds = 0.0

    @property
    def commands(self) -> int:
        return sum(self.buckets)


class IoStatistics:
    """The I/O counters of one logical unit. ``clock`` returns the event loop's time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.reads = IoCounters()
        self.writes = IoCounters()
        self.claims_won = self.claims_withdrawn = 0
        """Counts of hosts' ownership claims on a quorum volume: those that succeeded and those that were withdrawn."""
        self._clock = clock
        self._in_flight: dict[int, tuple[int, int, bool, float]] = {}

    def add(self, commands: int, length_bytes: int, writes: bool, since: float) -> None:
        """Count ``commands`` commands that started at ``since`` and end now. ``length_bytes`` is their total size."""
        counters = self.writes if writes else self.reads
        seconds = self._clock() - since
        counters.buckets[bisect_left(LATENCY_BUCKETS_SECONDS, seconds)] += commands
        counters.total_bytes += length_bytes
        counters.total_seconds += seconds * commands

    def begin(self, work: object, commands: int, length_bytes: int, *, writes: bool) -> None:
        """Record the start of a task or batch for :meth:`end`. A retry keeps the original start time."""
        self._in_flight.setdefault(id(work), (commands, length_bytes, writes, self._clock()))

    def end(self, work: object) -> None:
        """Count a task or batch as completed, if :meth:`begin` recorded it."""
        if started := self._in_flight.pop(id(work), None):
            self.add(*started)

    def discard(self, work: object) -> None:
        """Forget a task or batch without counting it."""
        self._in_flight.pop(id(work), None)


class ErrorCounters:
    """The number of uncorrected write, read and verify errors, by log page. Updated only on the error path.

    Corrected errors are not counted, because the backing store does not report them.
    """

    __slots__ = ("uncorrected",)

    def __init__(self) -> None:
        self.uncorrected = dict.fromkeys(_COUNTER_PAGES, 0)

    def count(self, operation_code: int, *, writes: bool) -> None:
        """Count one command that failed with MEDIUM ERROR."""
        if writes:
            page = LogPage.WRITE_ERROR_COUNTERS
        elif operation_code in _VERIFY_OPCODES:
            page = LogPage.VERIFY_ERROR_COUNTERS
        else:
            page = LogPage.READ_ERROR_COUNTERS
        self.uncorrected[page] = min(self.uncorrected[page] + 1, MAXIMUM_COUNT)

    def reset(self, page: LogPage | None = None) -> None:
        """Reset the counter of one page, or all counters if ``page`` is None (LOG SELECT)."""
        for each in _COUNTER_PAGES if page is None else (page,):
            self.uncorrected[each] = 0
