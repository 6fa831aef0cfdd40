"""Medium error counters of a logical unit, for the error counter log pages (SPC-4 7.3.7)."""

from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_log import LogPage

_VERIFY_OPCODES = frozenset({OperationCode.VERIFY_10, OperationCode.VERIFY_12, OperationCode.VERIFY_16})
_COUNTER_PAGES = (LogPage.WRITE_ERROR_COUNTERS, LogPage.READ_ERROR_COUNTERS, LogPage.VERIFY_ERROR_COUNTERS)
MAXIMUM_COUNT = (1 << 64) - 1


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
