"""The coarse level of the write-intent log, like DRBD's activity log: the extents in which hosts are writing.

The bitmap file has every bit of an *active* extent set, so a write there needs no save. Deactivating an extent replaces
those bits with the exact ones from memory. It needs a save, but no flush of the volumes.

A write to an inactive extent is a *miss*, and waits for a save. Each active extent adds 64 MiB to the comparison after
a crash, so a miss activates extents only if further writes are likely to use them:

- If misses are frequent in its zone of the volume, it activates a block of adjacent extents.
- If its extent has missed recently (as in the 2Q cache algorithm), or few extents are active, it activates that extent.
- Otherwise it activates nothing, and the save stores only the regions of the write.
"""

from collections import deque
from collections.abc import Collection, Iterable

EXTENT_REGIONS = 1024
"""The number of regions in an extent (64 MiB). It divides the number of regions in a bitmap page."""
MAX_ACTIVE_EXTENTS = 4096
"""The limit on active extents (256 GiB), and so on the data that a crash adds to the next resync's comparison."""
MAX_FIRST_MISS_EXTENTS = 64
"""The number of active extents (4 GiB) from which an isolated miss no longer activates its extent."""
MAX_MISSED_EXTENTS = 4096
"""The limit on the extents that are remembered as having missed recently."""
ZONE_EXTENTS = 512
"""The number of extents in a zone (32 GiB), the part of a volume for which misses are counted."""
MAX_COUNTED_MISSES = 256
"""The number of latest misses of a period that are counted, so that no zone stands out if writes are spread widely."""
MISSES_PER_DOUBLING = 8
"""The number of counted misses in a zone after which each further miss there activates twice as many extents.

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
        self._changed: set[int] = set()  # missed, activated or deactivated since the last save began
        self._period = 0
        self._missed_zones: deque[int] = deque(maxlen=MAX_COUNTED_MISSES)  # the zone of each counted miss
        self._missed_extents: set[int] = set()  # the extents whose recent miss activated nothing

    def find(self, pages: Collection[int], per_page: int) -> list[int]:
        """Return the active extents in the bitmap ``pages``, each of which has ``per_page`` extents."""
        active = self._last_used
        if len(active) < len(pages) * per_page:
            return [extent for extent in active if extent // per_page in pages]
        return [each for page in pages for each in range(page * per_page, (page + 1) * per_page) if each in active]

    @property
    def has_changes(self) -> bool:
        """True if an extent has been missed, activated or deactivated since the last save began."""
        return bool(self._changed)

    def is_durable(self, extent: int) -> bool:
        """Return True if ``extent`` is active, and the bitmap file is known to show that."""
        return extent in self._last_used and extent not in self._unsaved and extent not in self._being_saved

    def touch(self, extent: int) -> None:
        """Record a write to ``extent``, which is durable."""
        del self._last_used[extent]
        self._last_used[extent] = self._period
        self.recent.add(extent)

    def record_miss(self, extent: int, extent_count: int) -> None:
        """Make the next save store a write to ``extent``, and activate the extents that further writes will likely use.

        The bitmap file shows an active extent as entirely dirty, so writes there need no save. A miss is a write to any
        other extent. Misses are counted per zone, a fixed range of adjacent extents.

        The volume has ``extent_count`` extents.
        """
        if extent in self._last_used:
            return
        self._changed.add(extent)

        # The more misses a zone has had, the larger the aligned block of extents that its next miss activates.
        zone = extent // ZONE_EXTENTS
        block = 1 << min(self._missed_zones.count(zone) // MISSES_PER_DOUBLING, MAX_DOUBLINGS)
        self._missed_zones.append(zone)

        # Each active extent lengthens the resync after a crash. So activate the block in a busy zone, and one extent if
        # it misses again or few are active. Otherwise only remember the miss.
        active_count = len(self._last_used)
        if block > 1 and active_count + block <= MAX_ACTIVE_EXTENTS:  # a neighbour must not evict an extent in use
            first = extent - extent % block
            self._activate(range(first, min(first + block, extent_count)))
        elif extent in self._missed_extents or active_count < MAX_FIRST_MISS_EXTENTS:
            if active_count >= MAX_ACTIVE_EXTENTS:
                least_recently_used = next(iter(self._last_used))
                self.deactivate([least_recently_used])
            self._activate([extent])
        else:
            if len(self._missed_extents) >= MAX_MISSED_EXTENTS:
                self._missed_extents.clear()
            self._missed_extents.add(extent)

    def _activate(self, extents: Iterable[int]) -> None:
        for extent in extents:
            if extent not in self._last_used:
                self._last_used[extent] = self._period
                self._unsaved.add(extent)
                self._changed.add(extent)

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
        self._missed_zones.clear()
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
