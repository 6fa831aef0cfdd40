"""The states in which a power cut could have left the volumes, derived from the record of a workload.

The record is a list of events in the order of their execution. A *point* is a number of events, and a *cut* is a point
together with the writes that did not reach the medium. All subsets of the unflushed writes would be too many,
so a cut loses none, one or all of them, all but the last, or a part of the last.

All volumes share one address space, which the edges of all writes and tears divide into *segments*. In each cut, a
segment has the data of a single write. A cut therefore needs no storage, and its content has a Zobrist hash, by which
duplicates are dropped: the XOR of the digests of its segments.
"""

import heapq
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from hashlib import sha256
from itertools import accumulate, groupby, islice
from typing import NamedTuple

LUN_SPAN = 1 << 64
"""The addresses of each volume. Those of a LUN start at this multiple of it."""
PIECE_BYTES = 1 << 20
"""The most data that is read at once."""
_NO_WRITE = -1
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


@dataclass(slots=True, eq=False)
class Write:
    """The change that one command has made to the addresses from ``start`` to ``end``. Times are logical."""

    name: str
    start: int
    end: int
    position: int | None
    """The place of the data in the record's file, or None if the blocks were unmapped."""
    tear_bytes: int = 0
    """The length of a physical block, or 0 if the write cannot be torn."""
    arrival: int = 0
    completion: float = math.inf
    durable_at: float = math.inf
    """The time at which a host learned that the data is on the medium."""


@dataclass(frozen=True, slots=True)
class Stage:
    """The number of the test's marks and the (LUN, size in bytes) of each volume, from ``arrival`` on."""

    arrival: int
    mark_count: int
    sizes: tuple[tuple[int, int], ...]


class Loss(IntEnum):
    NOTHING = auto()
    ONE = auto()
    ALL_BUT_LAST = auto()
    ALL = auto()
    TEAR = auto()


class Cut(NamedTuple):
    """A power cut after ``point`` events. ONE and TEAR lose the addresses ``start`` to ``end`` of one ``event``."""

    point: int
    loss: Loss
    event: int = _NO_WRITE
    start: int = 0
    end: int = 0


class Piece(NamedTuple):
    """Adjacent addresses whose data is at ``position`` in the record's file. None stands for zeros."""

    start: int
    end: int
    position: int | None


class CrashModel:
    """The cuts of a record. ``read_data(position, length)`` reads the record's file.

    ``events`` starts with durable writes that hold the earlier data of the volumes, up to the first ``Stage``.
    """

    def __init__(self, events: Sequence[Write | Stage], read_data: Callable[[int, int], bytes]) -> None:
        self.events = events
        self._read_data = read_data
        self._stage_indexes = [index for index, each in enumerate(events) if isinstance(each, Stage)]
        self.origin = self._stage_indexes[0]
        """The index of the stage at which the recording began."""
        self.writes = {index: each for index, each in enumerate(events) if isinstance(each, Write)}

        # A cut can come as soon as the commands of its events have arrived. If a flush or a FUA write had not completed
        # by then, the disk was still free to store the later command first.
        times = list(accumulate((each.arrival for each in events), max))
        self._durable_from = [0] * len(events)
        for index, write in self._list_recorded_writes():
            self._durable_from[index] = bisect_right(times, write.durable_at) + 1
        self._all_durable_from = list(accumulate(self._durable_from, max))

        self._edges = sorted({edge for write in self.writes.values() for edge in _list_edges(write)})
        self._writers: list[list[int]] = [[] for _ in self._edges]  # the indexes of the writes to each segment
        for index, write in self.writes.items():
            for segment in self.find_segments(write.start, write.end):
                self._writers[segment].append(index)

        self._digests: dict[tuple[int, int], int] = {}
        self._hashes = self._hash_points()

    # The content of a cut

    def get_stage(self, point: int) -> Stage:
        stage = self.events[self._stage_indexes[bisect_left(self._stage_indexes, point) - 1]]
        assert isinstance(stage, Stage)
        return stage

    def list_lost(self, cut: Cut) -> list[int]:
        """Return the indexes of the writes that ``cut`` lacks, in whole or in part."""
        if cut.loss not in (Loss.ALL, Loss.ALL_BUT_LAST):
            return [] if cut.loss is Loss.NOTHING else [cut.event]
        oldest = bisect_right(self._all_durable_from, cut.point)
        end = cut.point - (cut.loss is Loss.ALL_BUT_LAST)
        return [index for index in range(oldest, end) if self._durable_from[index] > cut.point]

    def find_segments(self, start: int, end: int) -> range:
        """Return the segments that overlap the addresses from ``start`` to ``end``."""
        first = max(bisect_right(self._edges, start) - 1, 0)
        return range(first, min(bisect_left(self._edges, end), len(self._edges) - 1))

    def list_pieces(self, cut: Cut, segments: Iterable[int]) -> Iterator[Piece]:
        """Yield the content of the ascending ``segments``. A piece with data has at most ``PIECE_BYTES``."""

        def identify_run(item: tuple[int, int]) -> tuple[int, ...]:
            rank, segment = item
            return self._find_writer(cut, segment), segment - rank, self._edges[segment] // PIECE_BYTES

        for (index, *_), items in groupby(enumerate(segments), identify_run):
            run = [segment for _, segment in items]
            yield Piece(self._edges[run[0]], self._edges[run[-1] + 1], self._locate(index, run[0]))

    def list_differences(self, one: Cut, other: Cut, segments: range) -> list[int]:
        """Return those of the ``segments`` that may differ between two cuts, in ascending order."""
        between = range(*sorted((one.point, other.point)))
        indexes = {*between, one.event, other.event} | ({*self.list_lost(one)} ^ {*self.list_lost(other)})
        writes = (self.writes[index] for index in indexes if index in self.writes)
        touched = {segment for write in writes for segment in self.find_segments(write.start, write.end)}

        def locate(cut: Cut, segment: int) -> int | None:
            return self._locate(self._find_writer(cut, segment), segment)

        return sorted(each for each in touched if each in segments and locate(one, each) != locate(other, each))

    def _find_writer(self, cut: Cut, segment: int) -> int:
        """Return the index of the newest write to ``segment`` that ``cut`` has kept."""
        writers = self._writers[segment]
        for rank in reversed(range(bisect_left(writers, cut.point))):
            index = writers[rank]
            if cut.loss is Loss.ALL or (cut.loss is Loss.ALL_BUT_LAST and index < cut.point - 1):
                if self._durable_from[index] <= cut.point:
                    return index
            elif index != cut.event or not cut.start <= self._edges[segment] < cut.end:
                return index
        return _NO_WRITE

    def _locate(self, index: int, segment: int) -> int | None:
        """Return the position of the data that write ``index`` has for ``segment``, or None if that is a hole."""
        write = self.writes.get(index)
        return None if write is None or write.position is None else write.position + self._edges[segment] - write.start

    # The choice of cuts

    def list_cuts(self, limit: int | None) -> Iterator[Cut]:
        """Yield the distinct cuts in the order of time, or a sample of ``limit`` of them.

        A sample has equal shares of each kind of loss, and each share is spread over the whole workload.
        """
        points = range(self.origin + 1, len(self.events) + 1)
        unflushed = [point for point in points if self._all_durable_from[point - 1] > point]
        writes = list(self._list_recorded_writes())

        # For each kind of loss, one ascending sequence of cuts for each point or write.
        kinds: list[list[Iterable[Cut]]] = [
            [self._lose_one(index, write) for index, write in writes],
            [[Cut(point, Loss.NOTHING)] for point in points],
            [_tear(index, write) for index, write in writes],
            [[Cut(point, Loss.ALL)] for point in unflushed],
            [[Cut(point, Loss.ALL_BUT_LAST)] for point in unflushed if point - 1 in self.writes],
        ]
        if limit is None:
            yield from self._drop_duplicates(heapq.merge(*(cuts for kind in kinds for cuts in kind)))
        else:
            sample = _alternate(self._drop_duplicates(_alternate(_spread(kind))) for kind in kinds)
            yield from sorted(islice(self._drop_duplicates(sample), limit))

    def _list_recorded_writes(self) -> Iterator[tuple[int, Write]]:
        return ((index, write) for index, write in self.writes.items() if index > self.origin)

    def _lose_one(self, index: int, write: Write) -> Iterator[Cut]:
        """Yield the cuts that lack only this write, for as long as it is neither durable nor overwritten."""
        if self._hashes[Loss.NOTHING][index] == self._hashes[Loss.NOTHING][index + 1]:  # it has changed nothing
            return

        overwritten_at = 0
        for segment in self.find_segments(write.start, write.end):
            writers = self._writers[segment]
            rank = bisect_right(writers, index)
            overwritten_at = max(overwritten_at, writers[rank] if rank < len(writers) else len(self.events))

        for point in range(index + 2, min(self._durable_from[index], overwritten_at + 1)):
            yield Cut(point, Loss.ONE, index, write.start, write.end)

    def _drop_duplicates(self, cuts: Iterable[Cut]) -> Iterator[Cut]:
        """Yield the first cut with each content. After a further mark, the test may reject what it has accepted."""
        seen: defaultdict[object, set[int]] = defaultdict(set)
        for cut in cuts:
            stage = self.get_stage(cut.point)
            known = seen[stage.mark_count, stage.sizes]
            if (content := self._hash(cut)) not in known:
                known.add(content)
                yield cut

    def _hash(self, cut: Cut) -> int:
        if cut.loss in self._hashes:
            return self._hashes[cut.loss][cut.point]

        whole = Cut(cut.point, Loss.NOTHING)
        content = self._hashes[Loss.NOTHING][cut.point]
        for segment in self.find_segments(cut.start, cut.end):
            content ^= self._digest(segment, self._find_writer(whole, segment))
            content ^= self._digest(segment, self._find_writer(cut, segment))
        return content

    def _hash_points(self) -> dict[Loss, list[int]]:
        """Return the hash at each point for the losses that name no write. The data before the recording has 0."""
        becoming_durable = defaultdict(list)
        for index, _ in self._list_recorded_writes():
            becoming_durable[self._durable_from[index]].append(index)

        # The newest write to each segment, and the newest durable one.
        start = Cut(self.origin, Loss.NOTHING)
        newest = [self._find_writer(start, segment) for segment in range(len(self._edges))]
        newest_durable = newest.copy()

        def hash_change(writers: list[int], index: int, *, is_applied: bool) -> int:
            write = self.writes.get(index)
            change = 0
            for segment in () if write is None else self.find_segments(write.start, write.end):
                if writers[segment] < index:
                    change ^= self._digest(segment, writers[segment]) ^ self._digest(segment, index)
                    writers[segment] = index if is_applied else writers[segment]
            return change

        whole = [0] * (self.origin + 1)
        durable = whole.copy()
        with_last = whole.copy()
        for point in range(self.origin + 1, len(self.events) + 1):
            whole.append(whole[-1] ^ hash_change(newest, point - 1, is_applied=True))
            durable.append(durable[-1])
            for index in becoming_durable.get(point, ()):
                durable[-1] ^= hash_change(newest_durable, index, is_applied=True)
            with_last.append(durable[-1] ^ hash_change(newest_durable, point - 1, is_applied=False))
        return {Loss.NOTHING: whole, Loss.ALL: durable, Loss.ALL_BUT_LAST: with_last}

    def _digest(self, segment: int, index: int) -> int:
        """Return the digest of ``segment`` with the data of write ``index``. That of zeros is 0, as for a hole."""
        if (position := self._locate(index, segment)) is None:
            return 0
        if (digest := self._digests.get((segment, index))) is None:
            data = self._read_data(position, self._edges[segment + 1] - self._edges[segment])
            digest = int.from_bytes(sha256(segment.to_bytes(8) + data).digest()[:16]) * (data != bytes(len(data)))
            self._digests[segment, index] = digest
        return digest


def _list_torn_ranges(write: Write) -> list[tuple[int, int]]:
    """Return the addresses that each tear loses: the second half, the first block, the last, and all between those."""
    step = write.tear_bytes
    inner = range(write.start - write.start % step + step, write.end, step) if step else ()
    if not inner:
        return []
    start, end = write.start, write.end
    ranges = {(start, inner[0]), (inner[0], inner[-1]), (inner[len(inner) // 2], end), (inner[-1], end)}
    return sorted((low, high) for low, high in ranges if low < high)


def _tear(index: int, write: Write) -> Iterator[Cut]:
    for start, end in _list_torn_ranges(write):
        yield Cut(index + 1, Loss.TEAR, index, start, end)


def _list_edges(write: Write) -> Iterator[int]:
    yield from (write.start, write.end)
    for torn in _list_torn_ranges(write):
        yield from torn
    if write.position is not None:
        yield from range(write.start - write.start % PIECE_BYTES + PIECE_BYTES, write.end, PIECE_BYTES)


def _spread(sequences: Sequence[Iterable[Cut]]) -> Iterator[Iterable[Cut]]:
    """Yield the last sequence, and then the others so that those up to any count are evenly spaced.

    A constant stride could meet only the data writes of a periodic workload, and never a commit record.
    """
    ages = sorted(range(len(sequences)), key=lambda age: age * _GOLDEN_RATIO % 1)
    return (sequences[-1 - age] for age in ages)


def _alternate(sequences: Iterable[Iterable[Cut]]) -> Iterator[Cut]:
    """Yield the first cut of each sequence, then the second of each, and so on."""
    waiting = deque(map(iter, sequences))
    while waiting:
        cuts = waiting.popleft()
        if (cut := next(cuts, None)) is not None:
            yield cut
            waiting.append(cuts)
