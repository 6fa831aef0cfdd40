"""The counters of a logical unit: the I/O of each host, and medium errors."""

from collections.abc import Callable
from typing import Final

from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_log import LogPage
from target.runtime.io_counters import IoCounters

MAX_COUNTED_HOSTS: Final = 128
"""The hosts that have their own counters at one LU. With a wildcard access rule, clients can choose any name."""
OTHER_HOSTS: Final = "other hosts"
"""The name under which all further hosts are counted."""

_VERIFY_OPCODES = frozenset({OperationCode.VERIFY_10, OperationCode.VERIFY_12, OperationCode.VERIFY_16})
_COUNTER_PAGES = (LogPage.WRITE_ERROR_COUNTERS, LogPage.READ_ERROR_COUNTERS, LogPage.VERIFY_ERROR_COUNTERS)
MAXIMUM_COUNT = (1 << 64) - 1


class IoStatistics:
    """The I/O counters of one logical unit. Each command is counted once, for its host."""

    def __init__(self) -> None:
        self.hosts: dict[str, IoCounters] = {}
        """The counters by initiator name."""
        self.claims_won = self.claims_withdrawn = 0
        """Counts of hosts' ownership claims on a quorum volume: those that succeeded and those that were withdrawn."""

    def add_host(self, name: str, clock: Callable[[], float]) -> IoCounters:
        """Return the counters for an initiator that is not in :attr:`hosts`."""
        key = name if len(self.hosts) < MAX_COUNTED_HOSTS else OTHER_HOSTS
        if key not in self.hosts:
            self.hosts[key] = IoCounters(clock)
        return self.hosts[key]

    def sum_hosts(self) -> IoCounters:
        """Return the totals of all hosts."""
        total = IoCounters(lambda: 0.0)
        for host in self.hosts.values():
            total.reads.include(host.reads)
            total.writes.include(host.writes)
            total.flushes.include(host.flushes)
        return total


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
