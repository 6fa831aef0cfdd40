"""A quick search for data in a volume that is about to be overwritten. [C]

Holes are skipped without I/O, so the result is exact for a volume with little allocated space. Of a larger one, such as
a block device, only both ends and evenly spaced samples are read. Partition tables and the signatures of file systems,
LVM, md and ZFS are at the ends. Samples can find data, but never prove a volume empty.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import Enum

from target.volume import Volume

CHUNK_BYTES = 1 << 20
END_BYTES = 8 << 20
"""The amount of allocated space that is read completely at each end of a volume."""
SAMPLES = 64
SAMPLE_BYTES = 64 << 10
MAX_EXTENT_QUERIES = 64
MAX_SCAN_BYTES = 256 << 20
"""The most allocated space that is read completely."""
_SAMPLED_BYTES = 2 * END_BYTES + SAMPLES * SAMPLE_BYTES


class Content(Enum):
    """The result of :func:`scan_content`. Only ``EMPTY`` may be overwritten without a confirmation."""

    EMPTY = "empty"
    UNKNOWN = "unknown"
    """The samples are zeros, and the volume is too large or too slow to read completely."""
    DATA = "data"


async def scan_content(volume: Volume, is_overdue: Callable[[], bool] = lambda: False) -> Content:
    """Search ``volume`` for a non-zero byte. Raises VolumeError.

    Only the samples are read if it has more than ``MAX_SCAN_BYTES``, and from when ``is_overdue`` returns True.
    """
    allocated = await _find_allocated(volume)
    total_bytes = sum(end - start for start, end in allocated)
    if total_bytes <= MAX_SCAN_BYTES:
        for chunk in _split(allocated):
            if total_bytes > _SAMPLED_BYTES and is_overdue():
                break
            if await _has_data_in(volume, [chunk]):
                return Content.DATA
        else:
            return Content.EMPTY

    return Content.DATA if await _has_data_in(volume, _select_ranges(allocated)) else Content.UNKNOWN


async def has_data(volume: Volume) -> bool:
    """Return True if the samples have a non-zero byte. Reads at most 20 MiB. Raises VolumeError."""
    return await _has_data_in(volume, _select_ranges(await _find_allocated(volume)))


async def _has_data_in(volume: Volume, ranges: Iterable[tuple[int, int]]) -> bool:
    for start, end in _split(ranges):
        if bytes(await volume.read(start, end - start)) != bytes(end - start):
            return True
    return False


def _split(ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each piece of ``ranges``, with at most ``CHUNK_BYTES`` each."""
    for start, end in ranges:
        for offset in range(start, end, CHUNK_BYTES):
            yield offset, min(offset + CHUNK_BYTES, end)


async def _find_allocated(volume: Volume) -> list[tuple[int, int]]:
    """Return the start and end of each allocated range. The part that the queries did not reach counts as allocated."""
    allocated: list[tuple[int, int]] = []
    position = 0
    size = volume.size_bytes
    for _ in range(MAX_EXTENT_QUERIES):
        if position >= size:
            break
        for extent in await volume.block_status(position, size - position):
            position = extent.offset_bytes + extent.length_bytes
            if extent.is_mapped:
                allocated.append((extent.offset_bytes, position))
        if len(allocated) > END_BYTES // SAMPLE_BYTES:
            break
    return allocated + ([(position, size)] if position < size else [])


def _select_ranges(allocated: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the byte ranges to read. The windows are positions in the concatenation of the ``allocated`` ranges."""
    total = sum(end - start for start, end in allocated)
    windows = [(0, total)]
    if total > _SAMPLED_BYTES:
        step = (total - 2 * END_BYTES) // SAMPLES // SAMPLE_BYTES * SAMPLE_BYTES
        samples = (END_BYTES + number * step for number in range(SAMPLES))
        windows = [(0, END_BYTES), (total - END_BYTES, total)]
        windows += [(at, at + SAMPLE_BYTES) for at in samples]

    for low, high in windows:
        for start, end in allocated:
            if low < end - start and high > 0:
                yield start + max(low, 0), min(end, start + high)
            # Make the window relative to the next range.
            low = low - (end - start)
            high = high - (end - start)
