"""The writes that a file has lost to writeback errors. [IO]

Linux reports a writeback error only once and then discards the data. The unacknowledged writes in flight then fail. If
there were cached writes, every flush and FUA write fails until their ranges have been rewritten (``unflushed_writes``).
The ranges that a killed predecessor process left unflushed are unknown, so an error in the first flush after startup
affects the whole volume.

After a failed writeback or fallocate(2), the page cache can differ from the disk. The affected ranges are evicted
before any further I/O (``stale_pages``), so a read returns only data that the disk has or will get.
"""

import logging

from storage_model.volume import MediumFailure
from target.volumes.durability.stale_pages import StalePages
from target.volumes.durability.unflushed_writes import Range, UnflushedWrites
from target.volumes.durability.write_back_errors import WriteBackErrors
from target.volumes.opening.open_file import OpenFile

log = logging.getLogger("pairvol.array")


class LostWrites:
    """The unflushed and the lost ranges of ``file``, the kernel's errors that lose them, and their stale pages."""

    def __init__(self, file: OpenFile) -> None:
        self._file = file
        self.errors = WriteBackErrors(file.descriptor)
        self._errors_seen = 0
        self._has_logged_failure = False  # since the last successful flush
        self.stale_pages = StalePages(file.descriptor, self.errors, file.inline_blockers)
        self.unflushed = UnflushedWrites(self.invalidate_cache)
        self.needs_first_flush = False
        """True until a flush has shown whether the previous process's writes have reached the disk."""

    def track_inherited_writes(self) -> None:
        """At open, treat the whole volume as unflushed, because a previous process may have left dirty pages.

        This is skipped in the usual case that the kernel reports no dirty pages and no writeback error for the file.
        """
        if self._file.is_in_memory:
            return
        errors = self.errors
        errors.run_and_check(lambda: None)  # collect an unreported writeback error, whose pages look clean
        if errors.count or not errors.has_probe or not self._file.cache.is_clean(self._file.size_bytes):
            self.unflushed.record_write(0, self._file.size_bytes)
            self.needs_first_flush = True
            self.collect_errors()

    def on_flushed(self, number: int) -> None:
        """Record that the flush ``number`` has succeeded. Raises MediumFailure if earlier writes are still lost."""
        self.unflushed.end_flush(number)
        self.needs_first_flush = self._has_logged_failure = False
        if self.unflushed.lost_ranges:  # saves a Python call for each flush
            self.raise_if_any()

    def clear(self) -> bool:
        """Forget the lost ranges, and discard pending writeback errors. Return True if there were any of either."""
        self.errors.drain()
        self.collect_errors()
        had_lost_writes = bool(self.unflushed.lost_ranges)
        self.unflushed.clear_lost()
        return had_lost_writes

    def collect_errors(self) -> None:
        """If the kernel has reported a new writeback error, record that all unflushed ranges were dropped."""
        if self._errors_seen == self.errors.count:
            return

        self._errors_seen = self.errors.count
        had_lost_writes = bool(self.unflushed.lost_ranges)
        self.unflushed.mark_all_lost(self._file.size_bytes)
        if not had_lost_writes:
            self._log_error()
        self.needs_first_flush = False

    def _log_error(self) -> None:
        lost = self.unflushed.lost_ranges
        if lost and self.needs_first_flush:
            log.error(
                "%s: writeback of data from before this start failed; any block may be lost, and"
                " every flush fails until hosts or FORMAT UNIT rewrite the whole volume, or an"
                " operator accepts the loss (see pairvol health)",
                self._file.path,
            )
        elif lost:
            log.error(
                "%s: writeback failed; %d bytes in %d ranges may be lost, and every flush fails until hosts or"
                " FORMAT UNIT rewrite them",
                self._file.path,
                sum(length for _, length in lost),
                len(lost),
            )
        elif self.unflushed.open_changes and not self._has_logged_failure:
            self._has_logged_failure = True
            log.error("%s: writeback failed; writes in flight fail, but no acknowledged write is lost", self._file.path)

    def evict_and_drain(self) -> None:
        """After a writeback error, evict the stale pages. Count further errors now, not at a later flush. Blocks."""
        self.stale_pages.evict()
        self.errors.drain()

    def invalidate_cache(self, ranges: list[Range]) -> None:
        if not self._file.is_in_memory:  # there, the cache is the disk
            self.stale_pages.add(ranges)

    def raise_if_any(self) -> None:
        """Raise MediumFailure while any range is lost."""
        lost = self.unflushed.lost_ranges
        if lost:
            raise MediumFailure(
                f"{self._file.path}: unflushed writes were lost in a writeback error", offset_bytes=lost[0][0]
            )
