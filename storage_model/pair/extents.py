"""Short sorted lists of byte ranges, for the blocks that a verify or a copy reports to the operator."""

from collections.abc import Iterable
from itertools import pairwise

type Extents = tuple[tuple[int, int], ...]
"""Byte ranges as (start, end), with the end excluded. They are in ascending order and do not touch."""

MAX_EXTENTS = 64
"""The maximum number of ranges in a list that is stored or reported."""


def merge_extents(extents: Iterable[tuple[int, int]]) -> Extents:
    """Return the union of ``extents``."""
    merged: list[tuple[int, int]] = []
    for start, end in sorted(extents):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return tuple(merged)


def cover_extents(extents: Iterable[tuple[int, int]]) -> Extents:
    """Return at most ``MAX_EXTENTS`` ranges that cover ``extents``. The smallest gaps are filled if necessary."""
    merged = merge_extents(extents)
    gaps = sorted(((a[1], b[0]) for a, b in pairwise(merged)), key=lambda gap: gap[1] - gap[0])
    return merge_extents([*merged, *gaps[: max(0, len(merged) - MAX_EXTENTS)]])


def subtract_extent(extents: Extents, start: int, end: int) -> Extents:
    """Return ``extents`` without the bytes from ``start`` to ``end``."""
    parts = (part for low, high in extents for part in ((low, min(high, start)), (max(low, end), high)))
    return tuple((low, high) for low, high in parts if low < high)


def intersect_extents(first: Extents, second: Extents) -> Extents:
    """Return the bytes that are in both lists."""
    common = []
    low = 0
    for start, end in sorted([*first, *second]):
        if start < low:
            common.append((start, min(low, end)))
        low = max(low, end)
    return tuple(common)


def select_covered(ranges: Iterable[tuple[int, int]], extents: Extents) -> list[tuple[int, int]]:
    """Return those ``ranges`` (start, end) that lie entirely in ``extents``."""
    return [(start, end) for start, end in ranges if any(low <= start and end <= high for low, high in extents)]


def find_gaps(extents: Extents, start: int, end: int) -> Extents:
    """Return the bytes from ``start`` to ``end`` that are not in ``extents``, which must lie in that range."""
    edges = [start, *(edge for extent in extents for edge in extent), end]
    return tuple((low, high) for low, high in zip(edges[::2], edges[1::2], strict=True) if low < high)


def count_bytes(extents: Extents) -> int:
    """Return the total length of ``extents``."""
    return sum(end - start for start, end in extents)


def check_extents(values: Iterable[Iterable[int]]) -> Extents:
    """Return received or stored ranges as extents. Raises ValueError if there are too many, or one is invalid."""
    extents = [(start, end) for start, end in values]
    if len(extents) > MAX_EXTENTS or not all(0 <= a < b < 1 << 64 for a, b in extents):
        raise ValueError(f"not a list of at most {MAX_EXTENTS} byte ranges")
    return merge_extents(extents)
