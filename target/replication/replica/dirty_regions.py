"""The two-level write-intent log of a replica: a region is durably dirty before the replicas can differ there. [C]

The fine level is in memory. A dirty region is in one of two states:

- *Out of sync*: a resync must compare or copy it, for example because it was written while the pair was suspended.
- *Unflushed*: it was mirrored or copied, or a mirrored write is in flight, but no checkpoint has flushed both disks
  since. It is equal on both replicas, and a resync skips it, unless one of them may have lost its cache.

The coarse level is ``active_extents``. The bitmap file holds the dirty regions outside the active extents, and every
region inside them. After a restart, every region in the file is out of sync.
"""

from asyncio import Event, Lock
from collections.abc import Collection, Iterable, Mapping
from typing import Protocol

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, BitmapUnion, DirtyBitmap, encode_page
from storage_model.pair.extents import Extents
from target.replication.replica import active_extents
from target.replication.replica.active_extents import ActiveExtents

MIN_CHECKPOINT_REGIONS = 4096
"""The number of unflushed regions (256 MiB) up to which a busy pair needs no checkpoint."""
MIN_CHECKPOINT_WRITES = 8192
"""The initial and lowest number of writes between checkpoints. A write counts once for each region that it touches."""
MAX_CHECKPOINT_WRITES = 65_536
"""The highest number of writes between checkpoints."""
MAX_CHECKPOINT_BYTES = 512 << 20
"""The highest number of bytes between checkpoints. It applies if large writes follow a phase of small ones."""
TARGET_FLUSH_SECONDS = 2.0
"""The target duration of a checkpoint. The number of writes between checkpoints is adjusted to reach it.

A flush of an unlimited backlog could outlast the timeouts of the link and of the disk watchdog.
"""
MAX_UNFLUSHED_PAGES = 8192
"""The number of bitmap pages with unflushed regions (5 MiB of memory) above which a checkpoint is due."""


class BitmapStore(Protocol):
    """Persistent storage for the pages of a bitmap."""

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Store ``pages``, given by page number. They are durable on return."""
        ...


class DirtyRegions:
    """The dirty regions of one replica, and their persistence. ``stored`` is the bitmap that ``store`` holds."""

    def __init__(self, stored: DirtyBitmap, store: BitmapStore) -> None:
        self._store = store

        # The fine level of the log: the exact regions, in memory.
        self._out_of_sync = stored
        self._unflushed = DirtyBitmap(stored.size_bytes)  # written since the last checkpoint began
        self._flushing = DirtyBitmap(stored.size_bytes)  # cleared if the running checkpoint succeeds
        self.bitmap = BitmapUnion(self._out_of_sync, self._unflushed, self._flushing)
        """All dirty regions, whether out of sync or unflushed."""
        self._may_have_lost_cache = True
        self._has_coarse_bits = len(stored) > 0

        # The coarse level: extents that the file shows as entirely dirty, so that writes there need no save.
        self._extents = ActiveExtents()
        self._extent_regions = active_extents.EXTENT_REGIONS
        self._mismatches: Extents = ()
        self._excluded = DirtyBitmap(stored.size_bytes)  # mismatched regions that hosts have not written

        # The writes that the next checkpoint (a flush of both disks) must cover.
        self._in_flight: list[Collection[int]] = []  # the regions of each mirrored write or batch
        self._writes = self._flushing_writes = 0  # writes to the regions in _unflushed and in _flushing
        self._written_bytes = 0  # since the last checkpoint began
        self._checkpoint_writes = MIN_CHECKPOINT_WRITES
        self._checkpoint_ended: Event | None = None  # None unless a checkpoint is running
        self._was_written = self._was_rewritten = False

        # Group commit: each caller of save() takes a ticket, and one write covers all tickets up to its start.
        self._unsaved_pages: set[int] = set()
        self._save_lock = Lock()
        self._last_ticket = self._saved_ticket = 0

    def __len__(self) -> int:
        """Return the number of regions that are out of sync. Unflushed regions are not counted."""
        return len(self._out_of_sync)

    @property
    def has_coarse_bits(self) -> bool:
        """True if out-of-sync regions stem from active extents or unflushed regions, so most are probably equal."""
        return self._has_coarse_bits and len(self._out_of_sync) > 0

    @property
    def may_have_lost_cache(self) -> bool:
        """True if this replica may lack writes that the peer counts as unflushed, after a restart or a disk failure."""
        return self._may_have_lost_cache

    def set_cache_lost(self, *, is_lost: bool) -> None:
        """Record that the disk has lost writes, or that a resync has taken every earlier loss into account."""
        self._may_have_lost_cache = is_lost

    @property
    def has_unflushed(self) -> bool:
        """True if a checkpoint has regions to clear."""
        return len(self._unflushed) + len(self._flushing) > 0

    def is_out_of_sync(self, region: int) -> bool:
        """Return True if a resync must compare or copy ``region``."""
        return region in self._out_of_sync

    def has_dirty(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if any region of a byte range is out of sync or unflushed."""
        regions = DirtyBitmap.regions(offset_bytes, length_bytes)
        return any(each.next_dirty(regions.start, regions.stop) is not None for each in self.bitmap.parts)

    def next_out_of_sync(self, start: int, stop: int | None = None) -> int | None:
        """Return the first out-of-sync region at or after ``start`` and before ``stop``, or None."""
        return self._out_of_sync.next_dirty(start, stop)

    def next_out_of_sync_run(self, start: int, max_regions: int | None = None) -> range:
        """Return the first adjacent out-of-sync regions at or after ``start``, at most ``max_regions``."""
        return self._out_of_sync.next_run(start, max_regions)

    # Writes

    def try_begin_write(self, regions: Collection[int]) -> bool:
        """Record the intent of a mirrored write, or of a batch of them, and return True if that needs no waiting.

        ``regions`` may have duplicates, and must stay unchanged until it is passed to :meth:`end_write`.
        """
        # Each region must already be durably dirty, as part of an active extent.
        recent = self._extents.recent
        extent_regions = self._extent_regions
        for region in regions if type(regions) is not range else self._sample_extents(regions):
            if region // extent_regions not in recent and not self._is_covered(region):
                return False

        if self._checkpoint_ended is not None and self.needs_checkpoint:
            return False  # hosts are outrunning a disk

        self._add_write(regions)
        return True

    async def begin_write(self, regions: Collection[int]) -> None:
        """Record the intent of a mirrored write to ``regions``. They are durably dirty on return. Raises VolumeError.

        If a checkpoint is due while another is still running, hosts are outrunning a disk, and the write waits.
        """
        while self._checkpoint_ended is not None and self.needs_checkpoint:
            await self._checkpoint_ended.wait()
        if self.try_begin_write(regions):
            return

        # Set the bits in memory first, because the save takes them from there.
        self._add_write(regions)
        try:
            await self._activate(regions)
        except BaseException:
            self.end_write(regions, equal=True)  # the write does not start
            raise

    def _add_write(self, regions: Collection[int]) -> None:
        self._in_flight.append(regions)
        self._unflushed.set_each(regions)
        self._writes += len(regions)
        self._was_written = True

    def count_written(self, length_bytes: int) -> None:
        """Count the data of mirrored writes, which the next checkpoint must flush."""
        self._written_bytes += length_bytes

    def end_write(self, regions: Collection[int], *, equal: bool) -> None:
        """Record that the mirrored write that began with ``regions`` has ended.

        ``equal`` is False if the replicas may now differ; the regions are then marked out of sync.
        """
        self._in_flight.remove(regions)
        if len(self._out_of_sync) and any(region in self._out_of_sync for region in regions):
            self._was_rewritten = True
        if not equal:
            self._out_of_sync.set_each(regions)

    async def mark_out_of_sync(self, regions: Collection[int]) -> None:
        """Mark ``regions`` out of sync, for example before an unmirrored write. They are durably dirty on return."""
        self._out_of_sync.set_each(regions)
        self._was_written = True
        if not all(map(self._is_covered, self._sample_extents(regions))):
            await self._activate(regions)

    def take_rewritten(self) -> bool:
        """Return True if a mirrored write to an out-of-sync region has ended since the last call."""
        was_rewritten = self._was_rewritten
        self._was_rewritten = False
        return was_rewritten

    # Active extents

    def _sample_extents(self, regions: Collection[int]) -> Iterable[int]:
        """Return regions that stand for all ``regions`` in their extents. An unmap has thousands in each."""
        if type(regions) is not range or len(regions) < 3 or self._mismatches:
            return regions
        return [*regions[:: self._extent_regions], regions[-1]]

    def _is_covered(self, region: int) -> bool:
        """Return True if an active extent makes ``region`` durably dirty, and count that extent as used."""
        extent = region // self._extent_regions
        if not self._extents.is_durable(extent) or region in self._excluded:
            return False
        self._extents.touch(extent)
        start = extent * self._extent_regions
        if self._excluded.next_dirty(start, start + self._extent_regions) is not None:
            self._extents.recent.discard(extent)  # the extent has a mismatch, so each write must be checked
        return True

    async def _activate(self, regions: Collection[int]) -> None:
        """Record a miss in each extent of ``regions``, which may activate it, and save.

        The regions are already dirty in memory, so the file gets them even if their extent is not active at the save.
        """
        extent_count = -(-self._out_of_sync.region_count // self._extent_regions)
        for region in self._sample_extents(regions):
            extent = region // self._extent_regions
            if self._excluded.clear(region):
                self._extents.deactivate([extent])  # the file lacks this region of the extent
            self._extents.record_miss(extent, extent_count)
        await self.save()

    def exclude_mismatches(self, mismatches: Extents) -> None:
        """Keep the byte ranges ``mismatches`` out of active extents, so that a crash does not get them overwritten."""
        if mismatches != self._mismatches:
            self._mismatches = mismatches
            self._excluded.clear_all()
            for start, end in mismatches:
                self._excluded.set_range(DirtyBitmap.regions(start, end - start))
            self._extents.deactivate_all()

    def end_period(self) -> bool:
        """Deactivate the extents that hosts no longer write. Return True if there was no write since the last call."""
        is_idle = not (self._was_written or self._in_flight)
        self._was_written = False
        if is_idle:
            self._extents.deactivate_all()
        self._extents.end_period()
        return is_idle

    async def save_exact(self) -> None:
        """Deactivate all extents and save, so that the file holds only the dirty regions. Raises VolumeError."""
        self._extents.deactivate_all()
        if self.needs_save or self._save_lock.locked():
            await self.save()

    # Checkpoints

    @property
    def needs_checkpoint(self) -> bool:
        """True if so much was written since the last checkpoint began that both disks should be flushed."""
        is_backlog_full = self._writes > self._checkpoint_writes or self._written_bytes > MAX_CHECKPOINT_BYTES
        if is_backlog_full and len(self._unflushed) > MIN_CHECKPOINT_REGIONS:
            return True
        return self._writes > MAX_UNFLUSHED_PAGES and len(self._unflushed.used_pages) > MAX_UNFLUSHED_PAGES

    def begin_checkpoint(self) -> None:
        """Set aside the unflushed regions that have no write in flight. Call before flushing both disks."""
        # Only a checkpoint under load shows the disks' speed. The kernel has written an idle pair's data already.
        self._flushing_writes = self._writes if self.needs_checkpoint else 0
        self._writes = 0
        self._written_bytes = 0

        self._flushing.union(self._unflushed)
        self._unflushed.clear_all()
        for regions in self._in_flight:
            self._unflushed.set_each(regions)
        self._checkpoint_ended = Event()

    def end_checkpoint(self, *, is_flushed: bool = True, seconds: float = 0.0) -> None:
        """End the checkpoint, which took ``seconds``. If both disks were flushed, clear the regions set aside."""
        assert self._checkpoint_ended is not None
        self._checkpoint_ended.set()
        self._checkpoint_ended = None
        if not is_flushed:
            return

        self._unsaved_pages.update(self._flushing.used_pages)  # saved lazily, with the next save
        self._flushing.clear_all()

        if seconds and self._flushing_writes:
            writes = int(self._flushing_writes * TARGET_FLUSH_SECONDS / seconds)
            self._checkpoint_writes = max(MIN_CHECKPOINT_WRITES, min(writes, MAX_CHECKPOINT_WRITES))

    # Resync

    def on_copied(self, regions: range) -> None:
        """Record that ``regions`` have been copied, and so are no longer out of sync. The caller holds the range lock.

        They stay dirty, as unflushed regions, until the next checkpoint.
        """
        self._out_of_sync.move_range(regions, self._unflushed)
        self._has_coarse_bits = self.has_coarse_bits

    def invalidate_unflushed(self) -> None:
        """Mark the unflushed regions out of sync, because one of the replicas may have lost unflushed data."""
        self._has_coarse_bits |= self.has_unflushed
        for each in (self._unflushed, self._flushing):
            self._out_of_sync.union(each)
            each.clear_all()

    async def merge(self, other: DirtyBitmap, *, is_coarse: bool = False) -> None:
        """Mark the regions of ``other`` out of sync, and save. ``is_coarse`` means that most are probably equal."""
        self._extents.deactivate_all()
        self._out_of_sync.union(other)
        self._has_coarse_bits |= is_coarse and len(other) > 0
        self._unsaved_pages.update(other.used_pages)
        await self.save()

    async def reset(self, *, marked: bool) -> None:
        """Mark all regions out of sync (``marked``) or all regions clean. The bitmap is durable on return."""
        self._extents.deactivate_all()
        self._has_coarse_bits = False
        for each in self.bitmap.parts:
            self._unsaved_pages.update(each.used_pages)
            each.clear_all()
        if marked:
            self._out_of_sync.set_all_dirty()
            self._unsaved_pages.update(self._out_of_sync.used_pages)
        await self.save()

    def resize(self, size_bytes: int) -> None:
        """Cover a volume of ``size_bytes``. Added regions are clean. The store must already have space for them."""
        if len(DirtyBitmap.regions(0, size_bytes)) == self._out_of_sync.region_count:
            return
        self._extents.deactivate_all()  # the file has the last extent only up to the old size
        self._excluded.resize(size_bytes)
        for each in self.bitmap.parts:
            if size_bytes < each.size_bytes:
                self._unsaved_pages.update(each.used_pages)
            each.resize(size_bytes)

    # Persistence

    @property
    def needs_save(self) -> bool:
        """True if the file lags behind memory."""
        return bool(self._unsaved_pages) or self._extents.has_changes

    async def save(self) -> None:
        """Make all regions that were dirty before this call durably dirty. Raises VolumeError.

        Concurrent callers share one write (group commit).
        """
        self._last_ticket += 1
        ticket = self._last_ticket

        async with self._save_lock:
            if self._saved_ticket >= ticket:
                return  # a save that began after this call has stored its regions

            # Take the pages before the write, so that changes during it are left for the next save.
            covered_ticket = self._last_ticket
            pages = self._unsaved_pages
            self._unsaved_pages = set()
            pages.update(extent * self._extent_regions // PAGE_REGIONS for extent in self._extents.begin_save())

            try:
                await self._store.save(self._encode_pages(pages))
            except BaseException:
                self._unsaved_pages |= pages  # the next save retries them
                raise

            self._extents.end_save()
            self._saved_ticket = covered_ticket

    def _encode_pages(self, pages: Collection[int]) -> dict[int, bytes]:
        """Return the contents of ``pages`` for the file: the dirty regions, and all regions of active extents."""
        coarse = DirtyBitmap(self._out_of_sync.size_bytes)
        size = self._extent_regions
        for extent in self._extents.find(pages, PAGE_REGIONS // size):
            coarse.set_range(range(extent * size, min((extent + 1) * size, coarse.region_count)))
        coarse.subtract(self._excluded)
        stored = BitmapUnion(*self.bitmap.parts, coarse)
        return {page: encode_page(stored.page_bits(page)) for page in pages}
