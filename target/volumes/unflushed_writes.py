"""What a failing write-back may have taken of a volume: everything that was written and not flushed since.

The kernel tells such an error once, and takes the pages for written all the same: the next flush succeeds without them.
So it is remembered here, until the same blocks have been written anew and flushed.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

Range: TypeAlias = tuple[int, int]
"""Offset and length in bytes."""

MAX_EXACT_RANGES: Final = 2048
"""Ranges that are known as they were written. What is more between two flushes is known by granules only."""
MAX_GRANULES: Final = 4096
GRANULE_SHIFT: Final = 20
"""A granule has 1 MiB, or so much more that :data:`MAX_GRANULES` of them are enough."""
MAX_LOST_RANGES: Final = 16384
"""Ranges that are remembered as lost; where writing anew would leave more of them, it does not count."""


class _WriteSet:
    """What was written from one flush to the next."""

    __slots__ = ("exact", "granules", "rewritten", "shift")

    def __init__(self) -> None:
        self.exact: list[Range] = []
        self.granules: set[int] = set()
        self.shift = GRANULE_SHIFT
        self.rewritten: list[Range] = []  # exactly too, for what is lost; of a long run of writes it is one range

    def compact(self, *, heals: bool) -> None:
        """The list is long: maybe of the same blocks again and again, else they cannot all be known exactly."""
        exact = self.exact
        if len({offset for offset, _ in exact}) <= MAX_EXACT_RANGES // 4:
            distinct = set(exact)
            if len(distinct) <= MAX_EXACT_RANGES // 2:
                self.exact = list(distinct)
                return
        if heals:
            self.rewritten = merge_ranges([*self.rewritten, *exact])[:MAX_LOST_RANGES]
        longest = max({length for _, length in exact})
        while longest >> self.shift > MAX_GRANULES:
            self._coarsen()
        shift, granules = self.shift, self.granules
        granules.update([offset >> shift for offset, _ in exact])
        granules.update([(offset + length - 1) >> shift for offset, length in exact])
        if longest > 1 << shift:
            for offset, length in exact:
                granules.update(range(offset >> shift, (offset + length - 1) >> shift))
        self.exact = []
        while len(self.granules) > MAX_GRANULES:
            self._coarsen()

    def _coarsen(self) -> None:
        self.shift += 1
        self.granules = {granule >> 1 for granule in self.granules}

    def ranges(self) -> list[Range]:
        """All of it, and maybe more."""
        return [*self.exact, *((granule << self.shift, 1 << self.shift) for granule in self.granules)]


class UnflushedWrites:
    """Used on the event loop. Flushes may overlap: each has a number."""

    def __init__(self) -> None:
        self._written = _WriteSet()
        self.recent = self._written.exact
        """To be added to, where a call of :meth:`write` costs too much."""
        self._flushing: dict[int, _WriteSet] = {}
        self._flush_count = 0
        self._lost_ranges: list[Range] = []
        self.loss_count = 0
        """How many times something was lost."""

    @property
    def lost_ranges(self) -> list[Range]:
        """In order, and apart from each other."""
        return self._lost_ranges

    def record_write(self, offset_bytes: int, length_bytes: int) -> None:
        """Before the medium's cache has it; once more after that, if a flush may have begun and ended meanwhile."""
        recent = self.recent
        recent.append((offset_bytes, length_bytes))
        if len(recent) > MAX_EXACT_RANGES:
            self.compact()

    def compact(self) -> None:
        """To be called when :attr:`recent` is longer than :data:`MAX_EXACT_RANGES`."""
        self._written.compact(heals=bool(self._lost_ranges))
        self.recent = self._written.exact

    def begin_flush(self) -> int:
        """Its number."""
        self._flush_count += 1
        if self._written.exact or self._written.granules:
            self._flushing[self._flush_count] = self._written
            self._start_write_set()
        return self._flush_count

    def end_flush(self, number: int) -> None:
        """It has succeeded: everything written before it began is on the medium."""
        for earlier in [flush for flush in self._flushing if flush <= number]:
            written = self._flushing.pop(earlier)
            if self._lost_ranges:
                self._clear_rewritten([*written.rewritten, *written.exact])

    def record_durable_write(self, offset_bytes: int, length_bytes: int) -> None:
        """One write is on the medium, of which nothing was lost since it began."""
        if self._lost_ranges:
            self._clear_rewritten([(offset_bytes, length_bytes)])

    def _clear_rewritten(self, anew: list[Range]) -> None:
        left = subtract_ranges(self._lost_ranges, merge_ranges(anew))
        if len(left) <= max(MAX_LOST_RANGES, len(self._lost_ranges)):
            self._lost_ranges = left

    def mark_all_lost(self, size_bytes: int) -> None:
        """A write-back has failed, in a volume of so many bytes: nobody says of what."""
        unflushed = (written.ranges() for written in (self._written, *self._flushing.values()))
        everything = merge_ranges([*self._lost_ranges, *(each for ranges in unflushed for each in ranges)])
        self._lost_ranges = [(offset, min(length, size_bytes - offset)) for offset, length in everything]
        self._flushing = {}
        self._start_write_set()
        self.loss_count += 1

    def _start_write_set(self) -> None:
        self._written = _WriteSet()
        self.recent = self._written.exact

    def clear_lost(self) -> None:
        """Somebody else remembers it from now on."""
        self._lost_ranges = []


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """In order, with none that overlap or adjoin."""
    result: list[Range] = []
    for offset, length in sorted(ranges):
        if result and offset <= sum(result[-1]):
            start = result[-1][0]
            result[-1] = (start, max(sum(result[-1]), offset + length) - start)
        else:
            result.append((offset, length))
    return result


def subtract_ranges(ranges: list[Range], taken: list[Range]) -> list[Range]:
    """What is left of ``ranges``; both are as from :func:`merge_ranges`."""
    result: list[Range] = []
    at = 0
    for offset, length in ranges:
        end = offset + length
        while at < len(taken) and sum(taken[at]) <= offset:
            at += 1
        next_taken = at
        while next_taken < len(taken) and taken[next_taken][0] < end:
            start, stop = taken[next_taken][0], sum(taken[next_taken])
            if start > offset:
                result.append((offset, start - offset))
            offset = min(stop, end)
            next_taken += 1
        if offset < end:
            result.append((offset, end - offset))
    return result
