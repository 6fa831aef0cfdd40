"""The coarse level of the write-intent log, like DRBD's activity log: the extents in which hosts are writing.

The bitmap file has every bit of an *active* extent set, so a write there needs no save. Deactivating an extent replaces
those bits with the exact ones from memory. It needs a save, but no flush of the volumes.
"""

from collections.abc import Collection, Iterable

EXTENT_REGIONS = 1024
"""The number of regions in an extent (64 MiB). It divides the number of regions in a bitmap page."""
MAX_ACTIVE_EXTENTS = 4096
"""The limit on active extents (256 GiB), and so on the data that a crash adds to the next resync's comparison."""
MISSES_PER_DOUBLING = 8
"""The number of misses within one period after which each further miss activates twice as many adjacent extents.

Random writes across 32 GiB then wait for about 50 saves in total, instead of one for each of the 512 extents.
"""
MAX_DOUBLINGS = 6
"""The limit on those doublings. One miss activates at most 64 extents (4 GiB)."""
MAX_UNUSED_PERIODS = 6
"""The number of periods without a write after which an extent of a busy volume is deactivated."""


class ActiveExtents:
    """The set of active extents, by extent number. It knows which of them are durable."""

    def __init__(self) -> None:
        self.recent: set[int] = set()
        """The durable extents for which :meth:`touch` was called in this period. Writes need no other check."""
        self._last_used: dict[int, int] = {}  # active extent -> period; least recently used first
        self._unsaved: set[int] = set()
        self._being_saved: set[int] = set()
        self._changed: set[int] = set()  # activated or deactivated since the last save began
        self._period = 0
        self._misses = 0  # writes in this period that had to activate an extent

    def find(self, pages: Collection[int], per_page: int) -> list[int]:
        """Return the active extents in the bitmap ``pages``, each of which has ``per_page`` extents."""
        active = self._last_used
        if len(active) < len(pages) * per_page:
            return [extent for extent in active if extent // per_page in pages]
        return [each for page in pages for each in range(page * per_page, (page + 1) * per_page) if each in active]

    @property
    def has_changes(self) -> bool:
        """True if an extent has been activated or deactivated since the last save began."""
        return bool(self._changed)

    def is_durable(self, extent: int) -> bool:
        """Return True if ``extent`` is active, and the bitmap file is known to show that."""
        return extent in self._last_used and extent not in self._unsaved and extent not in self._being_saved

    def touch(self, extent: int) -> None:
        """Record a write to ``extent``, which is durable."""
        del self._last_used[extent]
        self._last_used[extent] = self._period
        self.recent.add(extent)

    def activate(self, extent: int, extent_count: int) -> None:
        """Activate ``extent`` and, if misses are frequent, its neighbours. The volume has ``extent_count`` extents."""
        if extent in self._last_used:
            return
        step = 1 << min(self._misses // MISSES_PER_DOUBLING, MAX_DOUBLINGS)
        self._misses += 1
        if len(self._last_used) + step > MAX_ACTIVE_EXTENTS:
            step = 1  # a neighbour must not evict an extent that is in use
        if len(self._last_used) >= MAX_ACTIVE_EXTENTS:
            self.deactivate([next(iter(self._last_used))])
        first = extent - extent % step
        for each in range(first, min(first + step, extent_count)):
            if each not in self._last_used:
                self._last_used[each] = self._period
                self._unsaved.add(each)
                self._changed.add(each)

    def deactivate(self, extents: Iterable[int]) -> None:
        """Deactivate those of ``extents`` that are active. Writes to them wait for a save again from now on."""
        for extent in extents:
            if self._last_used.pop(extent, None) is not None:
                self._changed.add(extent)
                for each in (self.recent, self._unsaved, self._being_saved):
                    each.discard(extent)

    def deactivate_all(self) -> None:
        """Deactivate every extent."""
        self.deactivate(list(self._last_used))

    def end_period(self) -> None:
        """Deactivate the extents that have been unused for too long, and start a new period."""
        oldest = self._period - MAX_UNUSED_PERIODS
        self.deactivate([extent for extent, period in self._last_used.items() if period <= oldest])
        self._period += 1
        self._misses = 0
        self.recent.clear()

    def begin_save(self) -> set[int]:
        """Return the extents whose bits the save must write. If it fails, the caller keeps them for the next one."""
        self._being_saved |= self._unsaved
        self._unsaved = set()
        changed = self._changed
        self._changed = set()
        return changed

    def end_save(self) -> None:
        """Record that the save has succeeded."""
        self._being_saved.clear()
