"""An index of faults, with which the cost of a request does not grow with the faults that it misses."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from storage_model.requests import ReceivedRequest
from target.emulator.faults.fault import Match

_MAX_KINDS = 1024
"""The number of kinds of request whose candidates are kept. An initiator could invent any number of them."""


class _Candidates(NamedTuple):
    """The positions of the matches for one kind of request: those for all blocks, and the others.

    ``by_length`` has ascending (first LBA, position) for each limit of the number of blocks, which is a power of two.
    The limit tells how far below a request's first LBA the search must start.
    """

    for_all_blocks: list[int]
    by_length: dict[int, list[tuple[int, int]]]


class MatchIndex:
    """An index of ``matches``. Requests that differ only in their blocks share one scan of the list."""

    def __init__(self, matches: Sequence[Match]) -> None:
        self._matches = matches
        self._candidates: dict[tuple[object, ...], _Candidates] = {}

    def find(self, request: ReceivedRequest) -> list[int]:
        """Return the ascending positions of the matches that include ``request``."""
        kind = request.type, request.lun, request.page, request.port, request.initiator_name
        if kind not in self._candidates:
            if len(self._candidates) == _MAX_KINDS:
                self._candidates.clear()
            self._candidates[kind] = self._scan(request)
        for_all_blocks, by_length = self._candidates[kind]

        near: set[int] = set()
        for limit, starts in by_length.items():
            for lba, blocks in request.ranges:
                window = starts[bisect_left(starts, (lba - limit + 1,)) : bisect_left(starts, (lba + blocks,))]
                near.update(position for _, position in window)
        overlapping = (each for each in near if self._matches[each].first_block(request.ranges) is not None)
        return sorted([*for_all_blocks, *overlapping])

    def _scan(self, request: ReceivedRequest) -> _Candidates:
        candidates = _Candidates([], {})
        for position, match in enumerate(self._matches):
            if not match.includes_kind(request):
                continue
            if match.blocks is None:
                candidates.for_all_blocks.append(position)
            else:
                limit = 1 << (match.blocks.stop - match.blocks.start - 1).bit_length()
                candidates.by_length.setdefault(limit, []).append((match.blocks.start, position))

        for starts in candidates.by_length.values():
            starts.sort()
        return candidates
