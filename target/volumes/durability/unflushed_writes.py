"""Tracking of unflushed byte ranges, which a writeback error may have dropped.

Linux reports such an error once and marks the pages clean, so the next flush succeeds without them. The kernel does not
report which pages failed, so all unflushed ranges count as dropped. Their stale pages are evicted, and then:

- A *cached* write already has its GOOD. Its range is *lost* until it has been rewritten and flushed.
- A write within an :class:`UnacknowledgedChange` has no status yet. That change fails, and nothing is lost.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import Final

from storage_model.volume import MediumFailure

type Range = tuple[int, int]
"""Offset and length in bytes."""

MAX_EXACT_RANGES: Final = 2048
"""The number of writes between flushes that are tracked exactly. Further ones are rounded to granules."""
MAX_GRANULES: Final = 4096
GRANULE_SHIFT: Final = 20
"""The log2 of the initial granule size, 1 MiB. The size doubles until :data:`MAX_GRANULES` are enough."""
MAX_LOST_RANGES: Final = 16384
"""The limit on lost ranges. A rewrite that would split them into more ranges than this is ignored."""
MAX_LATEST_WRITES: Final = 32
"""The number of writes that stay known after a flush, for the content samples."""
_OFFSET = itemgetter(0)
_LENGTH = itemgetter(1)


class _WriteSet:
    """Written ranges, such as those between two flushes, in bounded memory."""

    __slots__ = ("exact", "granules", "rewritten", "shift")

    def __init__(self) -> None:
        self.exact: list[Range] = []
        self.granules: set[int] = set()
        self.shift = GRANULE_SHIFT
        self.rewritten: list[Range] = []  # exact, merged ranges, kept to clear lost ranges after the flush

    def compact(self, *, keep_rewritten: bool) -> None:
        """Reduce the memory used by the list of exactly tracked writes.

        Duplicates are removed if that frees enough. Otherwise the ranges are rounded out to granules of 1 MiB or more.
        """
        exact = self.exact
        # Count the distinct offsets first, as a cheap estimate of the number of distinct ranges.
        if len(set(map(_OFFSET, exact))) <= MAX_EXACT_RANGES // 4:
            distinct = set(exact)
            if len(distinct) <= MAX_EXACT_RANGES // 2:
                self.exact = list(distinct)
                return

        # ``keep_rewritten`` is set while a writeback error has left lost ranges. Only an exact range proves that a host
        # has rewritten one of those.
        if keep_rewritten:
            self.rewritten = merge_ranges([*self.rewritten, *exact])[:MAX_LOST_RANGES]

        longest = max(map(_LENGTH, exact))
        while longest >> self.shift > MAX_GRANULES:
            self._coarsen()

        # Add the first and the last granule of each write. Only a write longer than a granule has others between them.
        shift = self.shift
        granules = self.granules
        granules.update([offset >> shift for offset, _ in exact])
        granules.update([(offset + length - 1) >> shift for offset, length in exact])
        if longest > 1 << shift:
            for offset, length in exact:
                granules.update(range(offset >> shift, (offset + length - 1) >> shift))
        self.exact = []

        while len(self.granules) > MAX_GRANULES:
            self._coarsen()

    def _coarsen(self) -> None:
        self.shift += 1
        self.granules = {granule >> 1 for granule in self.granules}

    def ranges(self) -> list[Range]:
        """Return ranges that cover every write, and possibly more."""
        return [*self.exact, *((granule << self.shift, 1 << self.shift) for granule in self.granules)]


class UnacknowledgedChange:
    """The context of ``Volume.unacknowledged``. The writes within ``extents`` belong to it while it is open."""

    __slots__ = ("_unflushed", "extents", "flush_number", "has_failed")

    def __init__(self, unflushed: UnflushedWrites, extents: Sequence[Range]) -> None:
        self._unflushed = unflushed
        self.extents = extents
        self.flush_number = 0
        """The number of the first flush that covers all its writes."""
        self.has_failed = False
        """True after a writeback error while it was open, and after an exception has ended it."""

    def __enter__(self) -> None:
        self._unflushed.open_changes.append(self)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        unflushed = self._unflushed
        unflushed.open_changes.remove(self)

        if error_type is not None:
            self.has_failed = True
            unflushed.abandon(self.extents)
        elif self.has_failed:
            unflushed.abandon(self.extents)
            offset_bytes = self.extents[0][0] if self.extents else None
            raise MediumFailure("a writeback error has dropped the unflushed data", offset_bytes=offset_bytes)
        elif self.flush_number > unflushed.flushed_number:
            # Another command has written the same blocks since the flush, and may already have its GOOD.
            for extent in self.extents:
                unflushed.record_write(*extent)
        else:
            unflushed.is_failing = False

    def covers(self, ranges: Sequence[Range]) -> bool:
        """Return True if each of ``ranges`` lies within one extent."""
        extents = self.extents
        return ranges == extents or all(each in extents or _is_within(each, extents) for each in ranges)


class UnflushedWrites:
    """The unflushed and lost ranges of a volume. Flushes are numbered and may overlap. Use on the event loop only.

    ``invalidate_cache`` is called with the ranges that a writeback error has dropped, whose pages may be stale.
    """

    def __init__(self, invalidate_cache: Callable[[list[Range]], None] = lambda ranges: None) -> None:
        self._invalidate_cache = invalidate_cache
        self.is_failing = False
        """True from a writeback error that has failed a durable change, until another one succeeds."""

        # The cached writes.
        self._written = _WriteSet()  # since the latest flush began
        self._flushing: dict[int, _WriteSet] = {}  # by flush number: the writes that the flush will make durable

        # The unacknowledged writes.
        self.open_changes: list[UnacknowledgedChange] = []
        self._unacknowledged_bytes = 0  # since the latest flush began
        self._abandoned = _WriteSet()  # of failed and aborted commands

        self._flush_count = 0
        self.flushed_number = 0
        """The highest number of a flush that has succeeded."""
        self._is_flush_required = True  # an earlier process may have left data in the page cache or the disk's cache

        # For speed, a cached write is appended only to ``_written``, and copied from there when it is needed.
        self._latest: deque[Range] = deque(maxlen=MAX_LATEST_WRITES)
        self._copied_count = 0
        self.latest_at_loss: deque[Range] = deque(maxlen=MAX_LATEST_WRITES)
        """The last writes before the most recent writeback error, flushed or not, oldest first."""

        self.lost_ranges: list[Range] = []
        """The possibly lost ranges, sorted and disjoint. Read-only."""
        self.on_lost_changed: Callable[[list[Range]], None] = lambda ranges: None
        """Called with :attr:`lost_ranges` after they may have changed."""
        self.on_loss: Callable[[], None] = lambda: None
        """Called after each writeback error, even if it has lost no cached write."""
        self.loss_count = 0
        """The number of writeback errors so far."""

    # Writes

    def unacknowledged(self, extents: Sequence[Range]) -> UnacknowledgedChange:
        """Return a context for changes of ``extents`` that get GOOD only if it ends without an exception."""
        return UnacknowledgedChange(self, extents)

    def record_write(self, offset_bytes: int, length_bytes: int) -> UnacknowledgedChange | None:
        """Like :meth:`record_writes`, for one range."""
        return self.record_writes([(offset_bytes, length_bytes)])

    def record_writes(self, ranges: list[Range]) -> UnacknowledgedChange | None:
        """Record ranges as unflushed before writing them. Return the change to which they belong, or None if cached.

        If other callbacks may run during the writes, call :meth:`end_writes` or :meth:`abandon` afterwards.
        """
        if self.open_changes:
            for change in reversed(self.open_changes):  # the innermost one is the most likely
                if change.covers(ranges):
                    self._record_unacknowledged(change, ranges)
                    return change

        exact = self._written.exact
        exact += ranges
        if len(exact) > MAX_EXACT_RANGES:
            self._update_latest()
            self._written.compact(keep_rewritten=bool(self.lost_ranges))
            self._copied_count = len(self._written.exact)
        return None

    def _record_unacknowledged(self, change: UnacknowledgedChange, ranges: list[Range]) -> None:
        change.flush_number = self._flush_count + 1
        self._is_flush_required = True
        self._unacknowledged_bytes += sum(map(_LENGTH, ranges))
        self._update_latest(ranges)
        if self.lost_ranges:
            self._written.rewritten = merge_ranges([*self._written.rewritten, *ranges])[:MAX_LOST_RANGES]

    def end_writes(self, ranges: list[Range], change: UnacknowledgedChange | None, loss_count: int) -> None:
        """Record the completion of writes, given the result of :meth:`record_writes` and :attr:`loss_count` back then.

        A concurrent flush may have passed over the writes, and yet have removed their first record. They are therefore
        recorded again.
        """
        has_error = loss_count != self.loss_count
        if change is not None and change.has_failed:
            self.abandon(ranges)
            if has_error:
                self._invalidate_cache(ranges)
        elif has_error:
            self.add_lost(ranges)
        else:
            self.record_writes(ranges)

    def record_durable_write(self, offset_bytes: int, length_bytes: int) -> None:
        """Record a completed durable write. It needs no flush, and its range no longer counts as lost.

        Call this only if no writeback error has occurred since that write began.
        """
        self._update_latest([(offset_bytes, length_bytes)])
        if self.lost_ranges:
            self._clear_rewritten([(offset_bytes, length_bytes)])

    def abandon(self, ranges: Sequence[Range]) -> None:
        """Record writes that have failed or were aborted. They may be in the page cache, or may yet get there."""
        self.require_flush()
        self._abandoned.exact += ranges
        if len(self._abandoned.exact) > MAX_EXACT_RANGES:
            self._abandoned.compact(keep_rewritten=False)

        if self.lost_ranges:  # a failed write repairs none of them
            for written in self._written, *self._flushing.values():
                written.rewritten = subtract_ranges(written.rewritten, merge_ranges(ranges))

    def list_latest(self) -> list[Range]:
        """Return the last writes, flushed or not, oldest first."""
        self._update_latest()
        return list(self._latest)

    def _update_latest(self, newest: Sequence[Range] = ()) -> None:
        """Add the cached writes that ``_latest`` lacks, and then ``newest``."""
        exact = self._written.exact
        if len(exact) > self._copied_count:
            self._latest += exact[max(self._copied_count, len(exact) - MAX_LATEST_WRITES) :]
            self._copied_count = len(exact)
        self._latest += newest

    # Flushes

    def exceeds(self, write_count: int, length_bytes: int) -> bool:
        """Return whether there are more cached writes, or more bytes of any writes, since the last flush began."""
        written = self._written
        if written.granules or len(written.exact) > write_count:
            return True
        return sum(map(_LENGTH, written.exact)) + self._unacknowledged_bytes > length_bytes

    @property
    def needs_flush(self) -> bool:
        """False if the flush that began last covers every change, so that another one would have nothing to do."""
        return bool(self._is_flush_required or self._written.exact or self._written.granules or self.lost_ranges)

    def require_flush(self) -> None:
        """Set :attr:`needs_flush` for a reason other than a recorded write, such as an error or a new size."""
        self._is_flush_required = True

    def begin_flush(self) -> int:
        """Record the start of a flush and return its number for :meth:`end_flush`.

        If a write is in flight, call :meth:`require_flush` next, because this flush may pass over it.
        """
        self._flush_count += 1
        self._is_flush_required = False
        self._unacknowledged_bytes = 0
        written = self._written
        if written.exact or written.granules or written.rewritten:
            self._flushing[self._flush_count] = written
            self._start_write_set()
        return self._flush_count

    def end_flush(self, number: int) -> None:
        """Record a successful flush: all writes that preceded its start are durable and no longer lost."""
        self.flushed_number = max(self.flushed_number, number)
        while self._flushing and (earlier := min(self._flushing)) <= number:
            written = self._flushing.pop(earlier)
            if self.lost_ranges:
                self._clear_rewritten([*written.rewritten, *written.exact])

        has_abandoned = self._abandoned.exact or self._abandoned.granules
        if has_abandoned and number == self._flush_count and not self._is_flush_required:
            self._abandoned = _WriteSet()

    def _start_write_set(self) -> None:
        self._update_latest()
        self._written = _WriteSet()
        self._copied_count = 0

    # Writeback errors

    def _clear_rewritten(self, rewritten: list[Range]) -> None:
        left = subtract_ranges(self.lost_ranges, merge_ranges(rewritten))
        if len(left) <= max(MAX_LOST_RANGES, len(self.lost_ranges)):
            self.set_lost(left)

    def mark_all_lost(self, size_bytes: int) -> None:
        """Record a writeback error: the cached writes are lost, up to ``size_bytes``, and the open changes fail."""
        self.is_failing = self.is_failing or bool(self.open_changes)
        unacknowledged = self._abandoned.ranges()
        for change in self.open_changes:
            change.has_failed = True
            unacknowledged += change.extents
        self._invalidate_cache(_clip(unacknowledged, size_bytes))

        cached = [each for written in (self._written, *self._flushing.values()) for each in written.ranges()]
        if cached:
            self.add_lost(_clip(cached, size_bytes))
        self._flushing = {}
        self._start_write_set()
        self.require_flush()

        self.latest_at_loss += self._latest
        self._latest.clear()  # the page cache may return data that the disk lacks, which must not become a sample
        self.loss_count += 1
        self.on_loss()

    def add_lost(self, ranges: list[Range]) -> None:
        """Record further ranges as lost."""
        self._invalidate_cache(ranges)
        self.set_lost(merge_ranges([*self.lost_ranges, *ranges]))

    def set_lost(self, ranges: list[Range]) -> None:
        """Replace the lost ranges with ``ranges``, which are sorted and disjoint."""
        self.lost_ranges = ranges
        self.require_flush()  # a lost write is no longer listed as unflushed, but parts of it may still be
        self.on_lost_changed(ranges)

    def clear_lost(self) -> None:
        """Discard the lost ranges, once the caller has taken over their recovery."""
        self.set_lost([])
        self.is_failing = False


def _is_within(inner: Range, ranges: Iterable[Range]) -> bool:
    start, end = inner[0], sum(inner)
    return any(offset <= start and end <= offset + length for offset, length in ranges)


def _clip(ranges: Iterable[Range], size_bytes: int) -> list[Range]:
    """Return the ranges merged, and cut off at ``size_bytes``, which a granule may exceed."""
    return [(offset, min(length, size_bytes - offset)) for offset, length in merge_ranges(ranges)]


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """Return the ranges sorted, with overlapping and adjacent ones merged."""
    result: list[Range] = []
    for offset, length in sorted(ranges):
        if result and offset <= sum(result[-1]):
            start = result[-1][0]
            result[-1] = (start, max(sum(result[-1]), offset + length) - start)
        else:
            result.append((offset, length))
    return result


def subtract_ranges(ranges: list[Range], taken: list[Range]) -> list[Range]:
    """Return the parts of ``ranges`` that ``taken`` does not cover. Both lists must be sorted and merged."""
    result: list[Range] = []
    at = 0  # the first range of ``taken`` that does not end before the present one
    for offset, length in ranges:
        end = offset + length
        while at < len(taken) and sum(taken[at]) <= offset:  # the sum of offset and length is the end
            at += 1

        next_taken = at
        while next_taken < len(taken) and taken[next_taken][0] < end:
            start, taken_length = taken[next_taken]
            stop = start + taken_length
            if start > offset:
                result.append((offset, start - offset))
            offset = min(stop, end)
            next_taken += 1

        if offset < end:
            result.append((offset, end - offset))
    return result
