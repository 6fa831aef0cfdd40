"""The exclusive lock on byte ranges of a replica, which orders its writes, reads and copies. [C]

The locked extents are disjoint, so one sorted list of their bounds describes them all. The cost of locking an extent
therefore hardly depends on the number of operations in flight. Waiting requests are granted in order of arrival.
"""

from asyncio import Event
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

type Extents = Sequence[tuple[int, int]]
"""The offset and length of each extent, in bytes. No length is 0."""


class _Waiter(NamedTuple):
    start: int
    end: int
    granted: Event


class ExtentLock:
    """The locked extents of one replica. Their number is bounded by the LU's task set and the copy's window."""

    __slots__ = ("_bounds", "_waiters")

    def __init__(self) -> None:
        self._bounds: list[int] = []  # the start and end of each locked extent, ascending
        self._waiters: list[_Waiter] = []

    def is_free(self, extents: Extents) -> bool:
        """Return True if no locked or awaited extent overlaps any of ``extents``."""
        bounds = self._bounds
        for offset, length in extents if bounds else ():
            index = bisect_right(bounds, offset)
            # An odd index lies inside a locked extent. At an even one, the next locked extent starts.
            if index & 1 or (index < len(bounds) and bounds[index] < offset + length):
                return False
        return not (self._waiters and _overlaps(self._waiters, extents))

    def list_locked(self) -> Extents:
        """Return the locked extents, in ascending order."""
        return [(start, end - start) for start, end in zip(self._bounds[::2], self._bounds[1::2], strict=True)]

    def try_acquire(self, extents: Extents) -> bool:
        """Lock all of ``extents``, or none. Return False if one is not free, or if two of them overlap."""
        return not (self._waiters and _overlaps(self._waiters, extents)) and self._insert(extents)

    async def acquire(self, offset_bytes: int, length_bytes: int) -> Extents:
        """Lock an extent, after all overlapping earlier requests. Return the argument for :meth:`release`."""
        extents = [(offset_bytes, length_bytes)] if length_bytes else []
        if not self.try_acquire(extents):
            self._waiters.append(waiter := _Waiter(offset_bytes, offset_bytes + length_bytes, Event()))
            try:
                await waiter.granted.wait()
            except BaseException:
                # The lock may have been granted just before the cancellation. Even if not, later requests may be
                # waiting only for this one, and the release wakes them.
                if not waiter.granted.is_set():
                    self._waiters.remove(waiter)
                self.release(extents if waiter.granted.is_set() else ())
                raise
        return extents

    def release(self, extents: Extents) -> None:
        """Unlock ``extents``, and grant the requests that were waiting only for them."""
        bounds = self._bounds
        for offset, _ in extents:
            index = bisect_right(bounds, offset)
            del bounds[index - 1 : index + 1]
        if self._waiters:
            self._grant()

    def _insert(self, extents: Extents) -> bool:
        """Lock all of ``extents`` regardless of waiters. At an overlap, undo the insertions and return False."""
        bounds = self._bounds
        for count, (offset, length) in enumerate(extents):
            index = bisect_right(bounds, offset)
            end = offset + length
            if index & 1 or (index < len(bounds) and bounds[index] < end):
                for inserted, _ in extents[:count]:
                    index = bisect_right(bounds, inserted)
                    del bounds[index - 1 : index + 1]
                return False
            bounds[index:index] = offset, end
        return True

    def _grant(self) -> None:
        """Wake each waiter that overlaps neither a locked extent nor an earlier waiter."""
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            extents = [(waiter.start, waiter.end - waiter.start)]
            if self.is_free(extents) and self._insert(extents):
                waiter.granted.set()
            else:
                self._waiters.append(waiter)


def _overlaps(waiters: Sequence[_Waiter], extents: Extents) -> bool:
    return any(offset < end and start < offset + length for start, end, _ in waiters for offset, length in extents)
