"""Zero detection for copies: regions that read as zeros travel without their data and become holes at the target.

A *zero mask* describes a buffer. Its bit ``n`` is set if the ``n``-th ``REGION_BYTES`` of the buffer are all zeros.
"""

from itertools import groupby

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import Buffer

_ZERO_REGION = bytes(REGION_BYTES)


def find_zero_mask(data: Buffer) -> int:
    """Return the zero mask of ``data``. The comparison of a region ends at its first byte that is not zero."""
    view = memoryview(data)
    regions = (view[at : at + REGION_BYTES] for at in range(0, len(view), REGION_BYTES))
    return sum(1 << number for number, region in enumerate(regions) if _ZERO_REGION.startswith(region))


def split_at_zeros(mask: int, length_bytes: int) -> list[tuple[range, bool]]:
    """Split a buffer with the zero mask ``mask`` into runs. Return the offsets of each, and whether it is zeros."""
    runs = []
    for is_zero, group in groupby(range(0, length_bytes, REGION_BYTES), lambda at: mask >> at // REGION_BYTES & 1):
        starts = list(group)
        runs.append((range(starts[0], min(starts[-1] + REGION_BYTES, length_bytes)), bool(is_zero)))
    return runs


def omit_zeros(data: Buffer, mask: int) -> Buffer:
    """Return ``data`` without the regions in its zero mask ``mask``."""
    if not mask:
        return data
    view = memoryview(data)
    return b"".join(view[run.start : run.stop] for run, is_zero in split_at_zeros(mask, len(view)) if not is_zero)
