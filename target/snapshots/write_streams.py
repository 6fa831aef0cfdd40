"""The detection of sequential writers, whose next regions are copied to a snapshot before they are written.

A copy costs two flushes, however many regions it has. This is the algorithm of Linux's asynchronous readahead: when a
stream enters its newest *window* of predicted regions, the copy of the next window starts, so the writer does not wait.

A host's stream, such as a database's log, writes adjacent regions. Its windows grow slowly, because a stream that ends
leaves up to two of them unused. A resync writes the regions that it has announced, and its windows grow fast.
They still start small, because a resync that compares checksums skips most of those regions.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, REGION_BYTES, DirtyBitmap
from storage_model.volume import Writes

MAX_AHEAD_REGIONS = 256
"""The most regions (16 MiB) that are predicted ahead of a stream, in two windows."""
MAX_STREAMS = 32
"""The most streams that have a window. As many again can be candidates."""
HOST_WINDOW_SHARE = 0.5
"""The size of a window as a share of the stream's length so far."""
_RESYNC_WINDOW_SHARE = 4
_MAX_WINDOW_WRITES = 16
"""The most writes of a host that a window covers. A longer copy would delay the flushes of a log."""
_MAX_GAP_REGIONS = 16 * PAGE_REGIONS
"""The distance (4 GiB) at which the search for the next region of a resync ends."""


@dataclass(slots=True)
class _Stream:
    start: int
    trigger: int
    """The first region of the newest window, or ``next`` if there is none."""
    next: int
    """The first region that is neither written nor predicted."""
    length: int
    """The number of written and predicted regions."""
    is_resync: bool


class WriteStreams:
    """The sequential writers since a volume's newest snapshot. A resync has announced the regions ``expected``."""

    def __init__(self, expected: DirtyBitmap | None = None) -> None:
        self._expected = expected
        # Both are by trigger, oldest first. Each random write is a candidate, and must not displace a slow log.
        self._active: dict[int, _Stream] = {}
        self._candidates: dict[int, _Stream] = {}

    def is_expected(self, region: int) -> bool:
        """Return True if a resync has announced ``region``."""
        return self._expected is not None and region in self._expected

    def has_trigger(self, written: range) -> bool:
        """Return True if the ``written`` regions include the start of a stream's newest window, so the next is due."""
        return not self._active.keys().isdisjoint(written)

    def select_near_triggers(self, writes: Writes) -> Writes:
        """Return the ``writes`` for which :meth:`has_trigger` may be True. This runs for every host write."""
        if not (active := self._active):
            return ()
        return [
            (offset, data)
            for offset, data in writes
            if offset // REGION_BYTES in active or offset % REGION_BYTES + len(data) > REGION_BYTES
        ]

    def predict(self, written: range) -> list[int]:
        """Record a write, and return the next window of its stream if that is due. A repeated write has no effect.

        A stream is a sequential writer, and a window is a list of regions that it is predicted to write. As in
        readahead, the next window is due when a write reaches the trigger, the first region of the newest window. A
        stream that is too short to have a window is only a candidate.
        """
        stream = self._find_stream(written)
        if written.stop <= stream.trigger:
            return []

        size = min(_choose_window_size(stream, len(written)), MAX_AHEAD_REGIONS // 2)
        following = self._walk(max(stream.next, written.stop), is_resync=stream.is_resync)
        window = list(islice(following, size))

        # The tables are keyed by trigger, so the stream leaves its table while it advances.
        self._active.pop(stream.trigger, None)
        self._candidates.pop(stream.trigger, None)
        stream.length += max(0, written.stop - stream.next) + len(window)
        stream.next = next(following, window[-1] + 1 if window else written.stop)
        stream.trigger = window[0] if window else stream.next

        table = self._active if window else self._candidates
        table[stream.trigger] = stream
        if len(table) > MAX_STREAMS:
            del table[next(iter(table))]  # the least recently advanced stream
        return window

    def _find_stream(self, written: range) -> _Stream:
        """Return the longest stream that the ``written`` regions belong to or continue, or else a new one."""
        first = written.start
        is_resync = self.is_expected(first)
        longest = _Stream(start=first, trigger=first, next=first, length=0, is_resync=is_resync)
        for stream in (*self._active.values(), *self._candidates.values()):
            is_continued = stream.start <= first <= stream.next and stream.is_resync == is_resync
            if is_continued and stream.length > longest.length:
                longest = stream
        return longest

    def _walk(self, region: int, *, is_resync: bool) -> Iterator[int]:
        """Return the regions that a stream would write, from ``region`` on."""
        return _walk_dirty(self._expected, region) if is_resync and self._expected is not None else count(region)


def _choose_window_size(stream: _Stream, write_regions: int) -> int:
    if stream.is_resync:
        return _RESYNC_WINDOW_SHARE * stream.length

    # Whole writes, because one that is partly preserved still waits for both flushes.
    writes = int(HOST_WINDOW_SHARE * stream.length) // write_regions
    return min(writes, _MAX_WINDOW_WRITES) * write_regions


def _walk_dirty(bitmap: DirtyBitmap, region: int) -> Iterator[int]:
    while (found := bitmap.next_dirty(region, region + _MAX_GAP_REGIONS)) is not None:
        yield found
        region = found + 1
