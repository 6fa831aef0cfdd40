"""Blocks that the source of a copy cannot read: the copy skips them, and lists them for the operator. [C]

The list is only a report. The dirty bit of a region with a skipped block stays set, so the pair stays in COPY and the
target never serves its old data. After a restart, the next copy finds the blocks again.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import MAX_EXTENTS, Extents, merge_extents, subtract_extent
from storage_model.volume import MediumFailure

log = logging.getLogger("pairvol.pair")

SKIP_BYTES = 4096
"""The size of a skipped block. The page cache cannot read less."""
MAX_UNREADABLE_RUN = 16384
"""The number of unreadable blocks (64 MiB), with no readable one in between, at which the disk counts as failed."""


class SourceUnreadable(MediumFailure):
    """A medium error in a read at the source of a copy."""


def complete_regions(regions: Iterable[int], skipped: Iterable[int]) -> list[int]:
    """Return those of ``regions`` that contain none of the ``skipped`` block offsets."""
    incomplete = {offset // REGION_BYTES for offset in skipped}
    return [region for region in regions if region not in incomplete]


class UnreadableBlocks:
    """The unreadable blocks that the current or last copy of one pair has found."""

    def __init__(self, pair: str, size_bytes: int) -> None:
        self._pair = pair
        self._max_run = min(MAX_UNREADABLE_RUN, -(-size_bytes // SKIP_BYTES))
        self._run: set[int] = set()
        self.extents: Extents = ()
        """The first ``MAX_EXTENTS`` ranges of skipped blocks."""
        self.repair_epoch: int | None = None
        """The epoch, if any, of a resync whose target has every acknowledged write, and so can repair the source."""

    def set_repair_epoch(self, epoch: int | None) -> None:
        """Allow repairs of the source from the target during ``epoch``, or none if it is None."""
        self.repair_epoch = epoch

    def clear(self) -> None:
        """Empty the list, because a new copy begins."""
        self._run = set()
        self.extents = ()

    def forget(self, start: int, end: int) -> None:
        """Remove a byte range that has been copied from the list."""
        self.extents = subtract_extent(self.extents, start, end)[:MAX_EXTENTS]

    async def copy_readable(self, start: int, length: int, copy: Callable[[int, int], Awaitable[None]]) -> list[int]:
        """Copy a byte range with ``copy(start, length)``, and return the offsets of the blocks that were skipped.

        If ``copy`` raises SourceUnreadable, the range is copied by regions, and a failed region by blocks. Raises
        MediumFailure if the whole disk seems to have failed.
        """
        end = start + length
        try:
            await copy(start, length)
        except SourceUnreadable as error:
            if length <= SKIP_BYTES:
                self._add(start, end, error)
                return [start]
        else:
            self._run.clear()  # only consecutive failures count as a failed disk
            self.forget(start, end)
            return []

        # Part of the range is unreadable. Retry in smaller pieces, so that only the bad blocks are skipped.
        step = REGION_BYTES if length > REGION_BYTES else SKIP_BYTES
        skipped = []
        for offset in range(start, end, step):
            skipped += await self.copy_readable(offset, min(step, end - offset), copy)
        return skipped

    def _add(self, start: int, end: int, error: SourceUnreadable) -> None:
        """List an unreadable block, and log the first. Raises MediumFailure after too many in a row."""
        if not self.extents:
            log.error(
                "pair %s: the copy source cannot read the block at byte %d: %s; the copy skips such blocks, and the"
                " copy does not complete until they are rewritten or readable (see pairvol status)",
                self._pair,
                start,
                error,
            )

        self.extents = merge_extents([*self.extents, (start, end)])[:MAX_EXTENTS]
        self._run.add(start)
        if len(self._run) >= self._max_run:
            raise MediumFailure(f"the source cannot read {len(self._run)} blocks in a row: {error}")
