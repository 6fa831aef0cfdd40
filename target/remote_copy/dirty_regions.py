"""Marks on regions that may differ, durable before the difference can exist. [C]

A mark is *lasting* when the region is known to differ (not copied yet, or written while suspended), and *passing*
while mirrored writes are under way in it, and until both media have been flushed after them: what a machine's crash
takes out of a page cache is then marked, and a region that is written again and again costs one durable mark, not one
a write. After a restart every mark is lasting: the copies are made equal from the marks.
"""

from asyncio import Lock
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.volume import VolumeError

MAX_INTENT_REGIONS = 4096
"""Marked regions beyond which both media are flushed to forget equal ones: what a crash makes a resync copy at most
without need (256 MiB), but for those with writes under way.
"""

FIRST_PREMARK_REGIONS = 16
"""Regions that are marked together when writes begin to go through the volume in order."""

NEXT_PREMARK_REGIONS = 64
"""Regions that are marked together when they go on so, before a write comes there: a durable mark per 4 MiB. One write
waits for it, which has been made, and not all those that are under way.
"""


class BitmapStore(Protocol):
    """Keeps the bitmap's pages."""

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Durable on return."""
        ...


class DirtyRegions:
    """The differential bitmap of one half, with its way to the medium."""

    def __init__(self, bitmap: DirtyBitmap, store: BitmapStore) -> None:
        self.bitmap = bitmap
        self._store = store
        self._intents: dict[int, int] = {}  # region -> mirrored writes under way in it
        self._clearable: set[int] = set()  # equal, and not written since the flush under way began
        self._save_lock = Lock()
        self._last_ticket = 0
        self._saved_ticket = 0
        self._unsaved: set[int] = set()  # marked, but not on the medium: no save has begun since
        self._being_saved: set[int] = set()  # as well, but the save under way has them
        self._unsaved_resets = 0  # how many times all of the bitmap was set anew, and is not on the medium
        self._premark_end = (
            self._premark_trigger
        ) = -1  # up to where marks were set in advance, and the region from which on more are due
        self.needs_premark = False
        """Time for :meth:`premark`."""

    def __len__(self) -> int:
        """How many regions have a lasting mark."""
        return len(self.bitmap) - len(self._intents)

    def is_out_of_sync(self, region: int) -> bool:
        """True if the region is known to differ."""
        return region in self.bitmap and region not in self._intents

    def next_out_of_sync(self, start: int) -> int | None:
        """The first region at or after ``start`` that is known to differ."""
        region = self.bitmap.next_dirty(start)
        while region is not None and region in self._intents:
            region = self.bitmap.next_dirty(region + 1)
        return region

    async def begin_write(self, regions: range) -> None:
        """A mirrored write starts in these regions; they are durably marked on return."""
        if self.try_begin_write(regions):
            return
        passing = self._intents
        for region in regions:
            count = passing.get(region)
            if count is not None:
                passing[region] = count + 1
                self._clearable.discard(region)
            elif self._mark_dirty(region):
                passing[region] = 1
                if region - 1 in passing:
                    self._premark_from(region + 1, FIRST_PREMARK_REGIONS - 1)
        try:
            await self.save()
        except BaseException:
            self.end_write(regions, equal=True)  # the write does not start
            raise

    def try_begin_write(self, regions: range) -> bool:
        """Begin a write like :meth:`begin`, if its regions are durably marked already; False: nothing was done."""
        passing = self._intents
        for region in regions:
            if region not in passing and region not in self.bitmap:
                return False
        if (self._unsaved or self._being_saved or self._unsaved_resets) and not self._is_durable(regions):
            return False
        for region in regions:
            count = passing.get(region)
            if count is not None:
                passing[region] = count + 1
        if self._clearable:
            self._clearable.difference_update(regions)
        if self._premark_trigger in regions:
            self.needs_premark = True
        return True

    def _is_durable(self, regions: Iterable[int]) -> bool:
        """True if the marks that these regions have are on the medium."""
        return not self._unsaved_resets and self._unsaved.isdisjoint(regions) and self._being_saved.isdisjoint(regions)

    def _mark_dirty(self, region: int) -> bool:
        """True if the region was not marked."""
        fresh = self.bitmap.set_dirty(region)
        if fresh:
            self._unsaved.add(region)
        return fresh

    def _premark_from(self, start: int, count: int) -> None:
        """The regions that are likely to be written next: equal so far, and durably marked with the next save."""
        end = min(start + count, self.bitmap.region_count)
        for region in range(start, end):
            if self._mark_dirty(region):
                self._intents[region] = 0
        self._premark_end, self._premark_trigger = end, end - count // 2 if end < self.bitmap.region_count else -1

    async def premark(self) -> None:
        """Writes in order have come near the end of what is marked: go on. Whoever calls has no need of it himself."""
        self.needs_premark = False
        self._premark_from(self._premark_end, NEXT_PREMARK_REGIONS)
        with suppress(VolumeError):  # a write that needs one of these marks meets it again
            await self.save()

    def end_write(self, regions: Iterable[int], *, equal: bool) -> None:
        """A mirrored write ended; ``equal`` if both copies have it."""
        passing = self._intents
        for region in regions:
            count = passing.get(region)
            if count is None:
                continue  # lasting already
            if equal:
                passing[region] = count - 1
            else:
                del passing[region]

    @property
    def needs_checkpoint(self) -> bool:
        """Time to flush both media and to forget what is equal."""
        return len(self._intents) > MAX_INTENT_REGIONS

    def begin_checkpoint(self) -> None:
        """Both media are about to be flushed; what is equal and idle now will be so on them."""
        self._clearable = {region for region, count in self._intents.items() if not count}

    def end_checkpoint(self) -> None:
        """Both media have been flushed since :meth:`begin_checkpoint`: clear what nobody has written meanwhile."""
        for region in self._clearable:
            del self._intents[region]
            self.bitmap.clear(region)  # reaches the medium with the next save: lazily
        self._clearable = set()

    async def mark_out_of_sync(self, regions: Iterable[int]) -> None:
        """A write that is not mirrored starts in these regions; they are durably marked on return."""
        regions = list(regions)
        for region in regions:
            self._clearable.discard(region)
            self._intents.pop(region, None)
            self._mark_dirty(region)
        if not self._is_durable(regions):
            await self.save()

    def on_copied(self, region: int) -> None:
        """The region is equal now, in the page caches at least; the caller kept writes out of it meanwhile."""
        if region in self.bitmap:
            self._intents.setdefault(region, 0)

    def invalidate_unflushed(self) -> None:
        """This half's medium has lost what was not flushed: regions that were equal in the page cache may differ."""
        self._intents.clear()
        self._clearable = set()

    async def merge(self, bits: bytes) -> None:
        """The other half's marks count here as well; durable on return. Raises ValueError on another size."""
        self.bitmap.union(bits)
        self._drop_intents()
        await self.save()

    async def reset(self, *, marked: bool) -> None:
        """Mark everything or nothing; durable on return."""
        if marked:
            self.bitmap.set_all_dirty()
        else:
            self.bitmap.clear_all()
        self._drop_intents()
        await self.save()

    def _drop_intents(self) -> None:
        self._intents.clear()
        self._clearable = set()
        self._unsaved_resets += 1
        self._premark_trigger, self.needs_premark = -1, False

    async def save(self) -> None:
        """Everything marked before this call is durable on return; callers that meet share one write."""
        self._last_ticket += 1
        ticket = self._last_ticket
        async with self._save_lock:
            if self._saved_ticket >= ticket:
                return
            covers, renewed = self._last_ticket, self._unsaved_resets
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
            self._unsaved_resets -= renewed
