"""The hosts whose reads or writes keep failing, from periodic samples of the logical units. Times are monotonic.

The watch knows no causes. It reports the sense code that the host gets, so it also covers a cause that no finding
describes. A success is a command that the I/O statistics count, and that has not failed, so the fast path pays nothing.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from storage_model.standards.scsi_sense import SenseData
from target.api.site_facts import HostFailure
from target.scsi.unit.host_results import HostIo
from target.scsi.unit.io_statistics import MAX_COUNTED_HOSTS, OTHER_HOSTS
from target.scsi.unit.logical_unit import LogicalUnit

GRACE_SECONDS = 10.0
"""How long failures must continue before they are reported."""
RECOVERY_SECONDS = 3.0
"""The time without a failure that ends the series of a host that has had a success since."""
EXPIRY_SECONDS = 30.0
"""The time without a failure that ends the series of a host that has stopped trying."""


@dataclass(slots=True)
class _Series:
    """The failures of one host in one direction. ``command_count`` is that of its statistics at the last sample."""

    sense: SenseData
    began_at: float
    failed_at: float
    command_count: int
    since: float
    """The Unix time of ``began_at``."""
    succeeded_at: float = -inf

    def is_over(self, now: float) -> bool:
        has_recovered = self.succeeded_at >= self.failed_at
        return now - self.failed_at >= (RECOVERY_SECONDS if has_recovered else EXPIRY_SECONDS)

    def report(self, io: HostIo) -> HostFailure:
        is_partial = self.succeeded_at > self.failed_at - GRACE_SECONDS
        return HostFailure(*io, self.sense.sense_key, self.sense.asc_ascq, is_partial, self.since)


class FailureWatch:
    """The series of failures at each logical unit of one array."""

    def __init__(self) -> None:
        self._series: dict[int, dict[HostIo, _Series]] = {}  # by LUN
        self.failures: dict[int, tuple[HostFailure, ...]] = {}
        """The series that have lasted for the grace period, by LUN."""

    def sample(self, units: Iterable[LogicalUnit], now: float, unix_time: float) -> None:
        """Collect the results since the last call."""
        self._series = {unit.lun: series for unit in units if (series := self._sample_unit(unit, now, unix_time))}
        self.failures = {}
        for lun, series in self._series.items():
            lasting = (io for io, each in series.items() if each.failed_at - each.began_at >= GRACE_SECONDS)
            if reports := tuple(series[io].report(io) for io in sorted(lasting)):
                self.failures[lun] = reports

    def forget(self, lun: int) -> None:
        """Drop the failures of a unit whose own state explains them, so that they do not outlast that state."""
        self._series.pop(lun, None)
        if lun in self.failures:  # the monitor compares the old dictionary with the new one
            self.failures = {other: each for other, each in self.failures.items() if other != lun}

    def _sample_unit(self, unit: LogicalUnit, now: float, unix_time: float) -> dict[HostIo, _Series]:
        results = unit.host_results
        series = self._series.get(unit.lun, {})
        for io, each in series.items():
            count = _count_commands(unit, io)
            if count - each.command_count > results.failed_counts[io]:
                each.succeeded_at = now
            each.command_count = count

        for io, sense in results.outages.items():
            if io in series or len(series) < MAX_COUNTED_HOSTS:  # a wildcard rule admits any number of names
                each = series.setdefault(io, _Series(sense, now, now, _count_commands(unit, io), unix_time))
                each.sense, each.failed_at = sense, now

        results.outages.clear()
        results.failed_counts.clear()
        return {io: each for io, each in series.items() if not each.is_over(now)}


def _count_commands(unit: LogicalUnit, io: HostIo) -> int:
    counters = unit.io_stats.hosts.get(io.host) or unit.io_stats.hosts.get(OTHER_HOSTS)
    return 0 if counters is None else (counters.writes if io.is_write else counters.reads).count
