"""The choice of regions to preserve before a resync overwrites them, like the readahead of a page cache.

A resync overwrites its dirty regions in ascending runs. Copying them to the side file in batches saves two flushes per
write. But a resync that compares checksums skips most dirty regions, so the window grows only with the number of dirty
regions in a row that were needed.
"""

from collections.abc import Callable, Iterator
from itertools import islice, takewhile

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, DirtyBitmap

MAX_AHEAD_REGIONS = 256
"""The most regions (16 MiB) that are being copied ahead. A host's write may have to wait for them."""
_GROWTH = 4
_MAX_GAP_REGIONS = 16 * PAGE_REGIONS
"""The distance (4 GiB) at which the search for the next dirty region ends."""


def choose_ahead(expected: DirtyBitmap, region: int, is_copied: Callable[[int], bool]) -> list[int]:
    """Return the ``expected`` regions to copy after ``region``, which a write needs now.

    ``is_copied`` returns True for a region that is preserved, or is being copied.
    """
    if region not in expected:
        return []
    streak = takewhile(is_copied, islice(_walk_back(expected, region), MAX_AHEAD_REGIONS // _GROWTH))
    window = islice(_walk_forward(expected, region), _GROWTH * len(list(streak)))
    return [each for each in window if not is_copied(each)]


def _walk_forward(bitmap: DirtyBitmap, region: int) -> Iterator[int]:
    while (found := bitmap.next_dirty(region + 1, region + _MAX_GAP_REGIONS)) is not None:
        yield (region := found)


def _walk_back(bitmap: DirtyBitmap, region: int) -> Iterator[int]:
    last = region // PAGE_REGIONS
    for page in range(last, max(last - _MAX_GAP_REGIONS // PAGE_REGIONS, -1), -1):
        bits = int.from_bytes(bitmap.page_bytes(page), "little")
        if page == last:
            bits &= (1 << region % PAGE_REGIONS) - 1
        while bits:
            bit = bits.bit_length() - 1
            bits ^= 1 << bit
            yield page * PAGE_REGIONS + bit
