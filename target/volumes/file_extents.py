"""Mapping of a file's data and holes with SEEK_DATA and SEEK_HOLE. [IO]"""

import errno
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from threading import Lock

from storage_model.volume import Extent
from target.volumes.file_system import PAGE_BYTES

MAX_EXTENTS = 4096
"""The maximum number of extents per query. The caller continues a truncated result from its end."""


class FileExtents:
    """Thread-safe extent queries on one file. Hole punching must be wrapped in :meth:`punching_hole`.

    SEEK_HOLE scans to the end of the data, possibly the whole file. The last data range is therefore cached, so that
    piecewise queries of a long extent scan it only once.
    """

    def __init__(self, descriptor: int, block_length: int) -> None:
        self._descriptor = descriptor
        self._block_length = block_length
        self._lock = Lock()
        self._generation = 0
        self._cached_data_range = range(0)  # known to be data; invalidated by hole punching

    @contextmanager
    def punching_hole(self) -> Iterator[None]:
        """Invalidate the cached data range before and after the caller punches a hole."""
        self._invalidate()
        try:
            yield
        finally:
            self._invalidate()  # a concurrent query may have cached the old state

    def _invalidate(self) -> None:
        with self._lock:
            self._generation += 1
            self._cached_data_range = range(0)

    def query(self, offset_bytes: int, length_bytes: int) -> list[Extent]:
        """Return contiguous, ascending, block-aligned extents of the range, at most MAX_EXTENTS of them."""
        extents: list[Extent] = []
        position, end = offset_bytes, offset_bytes + length_bytes
        while position < end and len(extents) < MAX_EXTENTS:
            data = min(self._next_data(position), end)
            # A partly allocated block counts as mapped.
            data -= data % self._block_length
            if data > position:
                extents.append(Extent(position, data - position, is_mapped=False))
                position = data
                continue
            hole = min(self._next_hole(position), end)
            hole = min(-(-hole // self._block_length) * self._block_length, end)
            if extents and extents[-1].is_mapped:  # the next data begins inside the block where the last ended
                first = extents.pop().offset_bytes
                extents.append(Extent(first, hole - first, is_mapped=True))
            else:
                extents.append(Extent(position, hole - position, is_mapped=True))
            position = hole
        return extents

    def find_allocated(self, extents: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
        """Return the parts of the page-aligned byte ranges (start, end) that have data, rounded outwards to pages."""
        allocated = []
        for position, end in extents:
            while position < end and (start := self._next_data(position)) < end:
                hole = max(self._next_hole(start), start + 1)  # a concurrent unmap may have removed the data
                position = min(hole + -hole % PAGE_BYTES, end)
                allocated.append((start & -PAGE_BYTES, position))
        return allocated

    def _next_data(self, position: int) -> int:
        return position if position in self._cached_data_range else self._seek(position, os.SEEK_DATA)

    def _next_hole(self, position: int) -> int:
        cached = self._cached_data_range
        if position in cached:
            return cached.stop
        generation = self._generation
        hole = self._seek(position, os.SEEK_HOLE)
        with self._lock:
            if generation == self._generation:
                self._cached_data_range = range(position, hole)
        return hole

    def _seek(self, position: int, whence: int) -> int:
        """Call lseek, returning sys.maxsize if there is no match. No other I/O depends on the file position."""
        try:
            return os.lseek(self._descriptor, position, whence)
        except OSError as error:
            if error.errno == errno.ENXIO:  # no data after this
                return sys.maxsize
            if error.errno == errno.EINVAL:  # a block device reports no holes: treat all of it as data
                return position if whence == os.SEEK_DATA else sys.maxsize
            raise
