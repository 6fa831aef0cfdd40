"""Eviction of the cached pages that a failed call has left different from the disk. [IO]

Linux leaves such *stale* pages in two ways. After a failed writeback, it keeps the lost data as clean pages. A failed
or refused fallocate(2) may already have zeroed cached data that the disk still has. Either page would be served until
memory pressure or a reboot drops it, and the data would then change without a write.

The range of such a call is therefore recorded here, and evicted before the next I/O. Writing it again instead would not
settle its content, because that writeback can fail too, and would do so for ever on a bad block.

Linux does not evict a folio that is dirty or in use, as by a zero-copy send. Dirty folios are written back first. Any
part that is still cached afterwards stays recorded, and the next I/O tries again.
"""

from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from threading import Lock, RLock

from target.volumes.durability.unflushed_writes import Range, merge_ranges
from target.volumes.durability.write_back_errors import WriteBackErrors
from target.volumes.linux.file_system import LARGEST_FOLIO_BYTES, PageCache, round_to_folios


class StalePages:
    """The ranges of one open file whose cached pages may be stale. Thread-safe.

    While there are any, this object is a member of ``inline_blockers``, which keeps I/O off the event loop.
    """

    def __init__(self, descriptor: int, errors: WriteBackErrors, inline_blockers: set[Hashable]) -> None:
        self._cache = PageCache(descriptor)
        self._errors = errors
        self._inline_blockers = inline_blockers
        self.ranges: list[Range] = []
        """Sorted and disjoint. Read-only."""
        self._ranges_lock = Lock()  # never held during I/O, because the event loop takes it
        self._eviction_lock = RLock()

    def add(self, ranges: Iterable[Range]) -> None:
        """Record ranges as stale. Does not block."""
        with self._ranges_lock:
            self._set_ranges(merge_ranges([*self.ranges, *ranges]))

    def overlaps(self, offset_bytes: int, length_bytes: int) -> bool:
        end = offset_bytes + length_bytes
        return any(start < end and offset_bytes < start + length for start, length in self.ranges)

    def evict_and_run[T](self, work: Callable[[], T]) -> T:
        """Evict the stale pages, and then return the result of the I/O ``work``. Blocks."""
        with self._eviction_lock:
            self.evict()
            if self.ranges:  # concurrent I/O could keep the remaining pages dirty or in use during every attempt
                return work()
        return work()

    def evict(self) -> None:
        """Evict the stale pages. Those that Linux keeps stay in :attr:`ranges`. Blocks."""
        with self._eviction_lock, suppress(OSError):
            while ranges := self.ranges:
                for offset, length in ranges:
                    start, end = round_to_folios(offset, offset + length)
                    self._errors.write_dirty_pages(start, end - start)
                    self._cache.evict(start, end)
                kept = merge_ranges(part for each in ranges for part in self._find_cached(*each))

                with self._ranges_lock:
                    if self.ranges is ranges:  # otherwise another call has failed meanwhile
                        self._set_ranges(kept)
                        return

    def _find_cached(self, offset_bytes: int, length_bytes: int) -> list[Range]:
        """Return the parts of a range that have cached pages, by bisection."""
        if not self._cache.has_any_page(offset_bytes, length_bytes):
            return []
        if length_bytes <= LARGEST_FOLIO_BYTES:
            return [(offset_bytes, length_bytes)]
        half = length_bytes // 2
        return self._find_cached(offset_bytes, half) + self._find_cached(offset_bytes + half, length_bytes - half)

    def _set_ranges(self, ranges: list[Range]) -> None:
        self.ranges = ranges
        if ranges:
            self._inline_blockers.add(self)
        else:
            self._inline_blockers.discard(self)
