"""The volumes whose reads keep failing. [IO]

The snapshot filter of a volume lists the reads that have failed below it, including those that a pair has then served
from the peer. Faults are injected above the filter, so they are not listed.

A listed read is only a suspicion. The watch repeats it below the filter until it succeeds, so that neither the
report nor its end depends on further reads of a host. Samples of other places tell a bad block from a dead disk.
"""

import asyncio
import logging
import math
import time
from collections.abc import Iterable
from contextlib import suppress

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure, VolumeError
from target.api.site_facts import ReadFailure
from target.array.serving.served_volume import ServedVolume
from target.runtime.background_tasks import BackgroundTasks
from target.volume import Volume
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PAGE_BYTES

log = logging.getLogger("pairvol.array")

CONFIRMING_PROBES = 3
"""The number of consecutive probes that must fail before a volume is reported."""
CONFIRM_SECONDS = 2.0
RECHECK_SECONDS = 10.0
"""The pause between the probes of a reported volume."""
MAX_BAD_BLOCK_PAUSE_SECONDS = 3600.0
"""The pause for a bad block doubles up to this, because each attempt can stall a disk for longer than a pair waits."""
_SAMPLED_PARTS = 8


class ReadWatch:
    """The probes of the volumes that have had a failed read. Each volume has its own task, because a disk may hang."""

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks
        self._probes: dict[ServedVolume, asyncio.Task[None]] = {}
        self.failures: dict[ServedVolume, ReadFailure] = {}

    def sample(self, volumes: Iterable[ServedVolume]) -> None:
        """Start to probe those ``volumes`` that have failed reads, and stop for all others."""
        suspects = [volume for volume in volumes if volume.filter.failed_reads]
        for volume, task in list(self._probes.items()):
            if task.done() or volume not in suspects:
                task.cancel()
                del self._probes[volume]
                self.failures.pop(volume, None)

        for volume in suspects:
            if volume not in self._probes:
                self._probes[volume] = asyncio.create_task(self._probe_until_readable(volume))
                self._tasks.add(self._probes[volume])

    async def _probe_until_readable(self, volume: ServedVolume) -> None:
        failed_probes = 0
        bad_block_pause = RECHECK_SECONDS
        while volume.filter.failed_reads:
            if (failure := self.failures.get(volume)) is None:
                await asyncio.sleep(CONFIRM_SECONDS)
            elif failure.is_whole_disk:
                await asyncio.sleep(RECHECK_SECONDS)
            else:
                await _wait_unless_changed(volume, bad_block_pause)
                bad_block_pause = min(2 * bad_block_pause, MAX_BAD_BLOCK_PAUSE_SECONDS)

            with suppress(VolumeError):  # a store that is only unavailable proves nothing
                if (error := await _repeat_failed_reads(volume)) is not None:
                    failed_probes += 1
                    if failed_probes >= CONFIRMING_PROBES:
                        await self._report(volume, error)

        if self.failures.pop(volume, None) is not None:
            log.info("volume %s: the reads that had failed succeed again", volume.name)

    async def _report(self, volume: ServedVolume, error: MediumFailure) -> None:
        """Record that the oldest failed read still ends with ``error``, and log a change. Raises VolumeError."""
        if not volume.filter.failed_reads:  # a move has replaced the filter
            return

        start, _ = volume.filter.failed_reads[0]
        offset_bytes = start if error.offset_bytes is None else error.offset_bytes
        is_whole_disk = await _is_mostly_unreadable(volume.store, offset_bytes)

        known = self.failures.get(volume)
        if known is not None and known.is_whole_disk == is_whole_disk:
            since = known.since
        else:
            since = time.time()
            place = "most of its disk" if is_whole_disk else f"the data at byte {offset_bytes}"
            log.error("volume %s: reads of %s keep failing: %s; see pairvol health", volume.name, place, error)
        self.failures[volume] = ReadFailure(offset_bytes, is_whole_disk, since)


async def _wait_unless_changed(volume: ServedVolume, seconds: float) -> None:
    """Wait for ``seconds``, or until another read has failed, which may mean that the whole disk is dead."""
    known = list(volume.filter.failed_reads)
    for _ in range(math.ceil(seconds / RECHECK_SECONDS)):
        await asyncio.sleep(RECHECK_SECONDS)
        if volume.filter.failed_reads != known:
            return


async def _repeat_failed_reads(volume: ServedVolume) -> MediumFailure | None:
    """Repeat the failed reads, and remove each that succeeds. Stop at the first medium error, and return it."""
    failed_reads = volume.filter.failed_reads
    while failed_reads:
        try:
            await volume.filter.backing.read(*failed_reads[0])
        except MediumFailure as error:
            return error
        del failed_reads[0]
    return None


async def _is_mostly_unreadable(store: Volume, bad_offset_bytes: int) -> bool:
    """Return True if most samples of ``store`` fail, apart from those beside a known bad block. Raises VolumeError."""
    part_bytes = math.ceil(store.size_bytes / _SAMPLED_PARTS / PAGE_BYTES) * PAGE_BYTES
    parts = range(0, store.size_bytes, part_bytes)
    try:
        data_offsets = await _find_data(store, parts)
    except MediumFailure:  # even the file system's metadata is unreadable
        return True

    # Prefer places with data, because the read of a hole or of an unwritten extent succeeds without the disk.
    def select_pages(offsets: Iterable[int]) -> set[int]:
        return {offset & -PAGE_BYTES for offset in offsets if abs(offset - bad_offset_bytes) >= REGION_BYTES}

    pages = select_pages(data_offsets) or select_pages(parts)
    failures = [page for page in sorted(pages) if not await _can_read_page(store, page)]
    return 2 * len(failures) > len(pages)


async def _find_data(store: Volume, parts: range) -> list[int]:
    """Return the offsets of the first and the last data in each part of a file. Other stores are not searched."""
    if not isinstance(store, FileVolume):
        return []

    offsets: list[int] = []
    for start in parts:
        if written := await store.list_written(start, min(start + parts.step, store.size_bytes)):
            offsets += written[0][0], written[-1][1] - 1
    return offsets


async def _can_read_page(store: Volume, start: int) -> bool:
    end = min(start + PAGE_BYTES, store.size_bytes)
    try:
        await store.read_allocated([(start, end)], is_uncached=True)  # the page cache would hide a dead disk
        await store.read(start, end - start)
    except MediumFailure:
        return False
    return True
