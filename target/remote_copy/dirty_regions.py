"""The write-intent bitmap of a replica: a region's dirty bit is durable before the replicas can differ there. [C]

A dirty region is in one of two states:

- *Out of sync*: the region is known to differ, because it has not been copied yet or was written while suspended.
- *Write intent*: a mirrored write is in flight, or has completed but is not yet flushed on both disks. The bit covers
  data that a power loss removes from a page cache. Repeated writes to the region need only one bitmap save.
  A region that has just been copied is in this state too.

The distinction exists only in memory. After a restart, every dirty region is out of sync.
"""

from asyncio import Lock
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.volume import VolumeError

MAX_INTENT_REGIONS = 4096
"""The number of regions with a write intent above which both disks are flushed, so that their bits can be cleared.

After a crash, every dirty region is copied, even if it is equal on both replicas. This limit keeps that needless
copying to 256 MiB, plus the regions with writes in flight.
"""

FIRST_PREMARK_REGIONS = 16
"""The number of regions that are set dirty together when a sequential write pattern is first detected."""

NEXT_PREMARK_REGIONS = 64
"""The number of regions (4 MiB) that are set dirty in advance while a host keeps writing sequentially.

The host's next writes then find their bits already saved, and do not each wait for a bitmap save.
"""


class BitmapStore(Protocol):
    """Persistent storage for the pages of a bitmap."""

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Store ``pages``, given by page number. They are durable on return."""
        ...


class DirtyRegions:
    """The dirty bitmap of one replica, with its write intents and its persistence."""

    def __init__(self, bitmap: DirtyBitmap, store: BitmapStore) -> None:
        self.bitmap = bitmap
        self._store = store
        self._out_of_sync = bitmap.copy()
        self._intents: dict[int, int] = {}  # region -> number of mirrored writes in flight
        self._clearable: set[int] = set()  # in sync, and not written since the running checkpoint began
        self._clearable_copies: DirtyBitmap | None = None  # likewise, for copied regions, which are not in _intents
        self._save_lock = Lock()
        self._last_ticket = 0
        self._saved_ticket = 0
        self._unsaved: set[int] = set()  # set dirty since the last save began
        self._being_saved: set[int] = set()  # set dirty, and part of the save in flight
        self._unsaved_resets = 0  # number of resets and merges that are not saved yet
        self._premark_end = (
            self._premark_trigger
        ) = -1  # the end of the premarked regions, and the region whose write triggers the next premark
        self.needs_premark = False
        """True if a sequential writer is nearing the end of the regions that were set dirty in advance for it.

        :meth:`premark` should then be called.
        """
        self._was_rewritten = False
        self._has_coarse_bits = len(bitmap) > 0

    @property
    def has_coarse_bits(self) -> bool:
        """True if out-of-sync regions come from write intents after a crash, so that most are probably equal."""
        return self._has_coarse_bits and len(self._out_of_sync) > 0

    def __len__(self) -> int:
        """Return the number of regions that are out of sync. Write intents are not counted."""
        return len(self._out_of_sync)

    def is_out_of_sync(self, region: int) -> bool:
        """Return True if ``region`` is known to differ between the replicas."""
        return region in self._out_of_sync

    def next_out_of_sync(self, start: int, stop: int | None = None) -> int | None:
        """Return the first out-of-sync region at or after ``start`` and before ``stop``, or None."""
        return self._out_of_sync.next_dirty(start, stop)

    def next_out_of_sync_run(self, start: int, max_regions: int | None = None) -> range:
        """Return the first adjacent out-of-sync regions at or after ``start``, at most ``max_regions``."""
        return self._out_of_sync.next_run(start, max_regions)

    async def begin_write(self, regions: range) -> None:
        """Record the intent of a mirrored write to ``regions``. Their dirty bits are durable on return."""
        if self.try_begin_write(regions):
            return
        intents = self._intents
        for region in regions:
            if region not in intents:
                self._track_if_dirty(region)
            if region in intents:
                intents[region] += 1
                self._clearable.discard(region)
            elif self._mark_dirty(region):
                intents[region] = 1
                if region - 1 in intents:
                    self._premark_from(region + 1, FIRST_PREMARK_REGIONS - 1)
        try:
            await self.save()
        except BaseException:
            self.end_write(regions, equal=True)  # the write does not start
            raise

    def try_begin_write(self, regions: range) -> bool:
        """Record the intent of a mirrored write to ``regions`` and return True, if no bitmap save is needed for it.

        That requires their dirty bits to be set and durable already. Otherwise return False.
        """
        intents = self._intents
        for region in regions:
            if region not in intents and not self._track_if_dirty(region):
                return False
        if (self._unsaved or self._being_saved or self._unsaved_resets) and not self._is_durable(regions):
            return False
        for region in regions:
            count = intents.get(region)
            if count is not None:
                intents[region] = count + 1
        if self._clearable:
            self._clearable.difference_update(regions)
        if self._premark_trigger in regions:
            self.needs_premark = True
        return True

    def _track_if_dirty(self, region: int) -> bool:
        """Return True if ``region``, which is not in ``_intents``, is dirty. If it has been copied, add it there."""
        if region not in self.bitmap:
            return False
        if region not in self._out_of_sync:
            self._intents[region] = 0
            if self._clearable_copies is not None:
                self._clearable_copies.clear(region)
        return True

    def _is_durable(self, regions: Iterable[int]) -> bool:
        """Return True if none of ``regions`` has a dirty bit that still has to be saved."""
        return not self._unsaved_resets and self._unsaved.isdisjoint(regions) and self._being_saved.isdisjoint(regions)

    def _mark_dirty(self, region: int) -> bool:
        """Set the dirty bit of ``region`` in memory. Return True if it was clear."""
        was_clean = self.bitmap.set_dirty(region)
        if was_clean:
            self._unsaved.add(region)
        return was_clean

    def _premark_from(self, start: int, count: int) -> None:
        """Set ``count`` regions from ``start`` dirty in advance, because a sequential writer is expected to reach them.

        Clean regions become write intents, not out of sync. The bits become durable with the next bitmap save.
        """
        end = min(start + count, self.bitmap.region_count)
        for region in range(start, end):
            if self._mark_dirty(region):
                self._intents[region] = 0
        self._premark_end, self._premark_trigger = end, end - count // 2 if end < self.bitmap.region_count else -1

    async def premark(self) -> None:
        """Set and save the dirty bits of the regions that a sequential writer will reach next.

        A failed save is ignored.
        """
        self.needs_premark = False
        self._premark_from(self._premark_end, NEXT_PREMARK_REGIONS)
        with suppress(VolumeError):  # a write that needs these bits retries the save
            await self.save()

    def end_write(self, regions: Iterable[int], *, equal: bool) -> None:
        """Record that a mirrored write to ``regions`` has ended.

        ``equal`` is False if the replicas may now differ; the regions are then marked out of sync.
        """
        intents = self._intents
        for region in regions:
            count = intents.get(region)
            if count is None:
                self._was_rewritten = True  # the region stays out of sync
            elif equal:
                intents[region] = count - 1
            else:
                del intents[region]
                self._out_of_sync.set_dirty(region)

    def take_rewritten(self) -> bool:
        """Return True if a mirrored write to an out-of-sync region has ended since the last call."""
        was_rewritten, self._was_rewritten = self._was_rewritten, False
        return was_rewritten

    @property
    def needs_checkpoint(self) -> bool:
        """True if there are so many write intents that both disks should be flushed to clear them."""
        return len(self._intents) > MAX_INTENT_REGIONS

    def begin_checkpoint(self) -> None:
        """Remember the dirty regions that are in sync and have no write in flight. Call before flushing both disks.

        After the flush, :meth:`end_checkpoint` clears their dirty bits.
        """
        self._clearable = {region for region, count in self._intents.items() if not count}
        self._clearable_copies = None
        if len(self.bitmap) > len(self._out_of_sync) + len(self._intents):
            self._clearable_copies = copied = self.bitmap.copy()
            copied.subtract(self._out_of_sync)
            for region in self._intents:
                copied.clear(region)

    def end_checkpoint(self) -> None:
        """Clear the dirty bits of regions that have stayed in sync and unwritten since :meth:`begin_checkpoint`.

        Call this after both disks have been flushed.
        """
        for region in self._clearable:
            del self._intents[region]
            self.bitmap.clear(region)  # saved lazily, with the next save
        if self._clearable_copies is not None:
            self.bitmap.subtract(self._clearable_copies)
        self._clearable, self._clearable_copies = set(), None

    async def mark_out_of_sync(self, regions: Iterable[int]) -> None:
        """Mark ``regions`` out of sync, for example before an unmirrored write.

        Their dirty bits are durable on return.
        """
        regions = list(regions)
        for region in regions:
            self._clearable.discard(region)
            if self._clearable_copies is not None:
                self._clearable_copies.clear(region)
            self._intents.pop(region, None)
            self._mark_dirty(region)
            self._out_of_sync.set_dirty(region)
        if not self._is_durable(regions):
            await self.save()

    def on_copied(self, regions: range) -> None:
        """Record that ``regions`` have been copied, and so are no longer out of sync. The caller holds the range lock.

        Their dirty bits stay set, as write intents, until both disks have been flushed.
        """
        self._out_of_sync.clear_range(regions)
        self._has_coarse_bits = self.has_coarse_bits

    def invalidate_unflushed(self) -> None:
        """Mark all dirty regions out of sync, even mirrored ones, because the local disk lost unflushed data."""
        self._intents.clear()
        self._clearable, self._clearable_copies = set(), None
        self._out_of_sync = self.bitmap.copy()

    async def merge(self, other: DirtyBitmap) -> None:
        """Add the dirty bits of ``other``, mark all dirty regions out of sync, and save."""
        self.bitmap.union(other)
        self._drop_intents()
        await self.save()

    def resize(self, size_bytes: int) -> None:
        """Cover a volume of ``size_bytes``. Added regions are clean. The store must already have space for them."""
        self.bitmap.resize(size_bytes)
        self._out_of_sync.resize(size_bytes)

    async def reset(self, *, marked: bool) -> None:
        """Mark all regions out of sync (``marked``) or all regions clean. The bitmap is durable on return."""
        if marked:
            self.bitmap.set_all_dirty()
        else:
            self.bitmap.clear_all()
        self._has_coarse_bits = False
        self._drop_intents()
        await self.save()

    def _drop_intents(self) -> None:
        self.invalidate_unflushed()
        self._unsaved_resets += 1
        self._premark_trigger, self.needs_premark = -1, False

    async def save(self) -> None:
        """Make all dirty bits that were set before this call durable.

        Concurrent callers share one write (group commit).
        """
        self._last_ticket += 1
        ticket = self._last_ticket
        async with self._save_lock:
            if self._saved_ticket >= ticket:
                return
            covers, resets = self._last_ticket, self._unsaved_resets
            pages = self.bitmap.take_unsaved()
            self._being_saved, self._unsaved = self._unsaved, set()
            try:
                await self._store.save(pages)
            except BaseException:
                self.bitmap.requeue_unsaved(pages)
                self._unsaved |= self._being_saved
                raise
            finally:
                self._being_saved = set()
            self._saved_ticket = covers
            self._unsaved_resets -= resets
