"""Tracking of the ranges that a write-back error may lose: exact for few writes, a superset for many."""

from random import Random

import pytest

from target.volumes.durability.unflushed_writes import (
    MAX_EXACT_RANGES,
    MAX_GRANULES,
    UnflushedWrites,
    merge_ranges,
    subtract_ranges,
)

MIB = 1 << 20
SIZE = 1 << 40


def flush(writes: UnflushedWrites) -> None:
    writes.end_flush(writes.begin_flush())


def test_unflushed_range_stays_lost_until_it_is_rewritten_and_flushed():
    writes = UnflushedWrites()
    writes.record_write(0, 4096)
    flush(writes)
    writes.record_write(8192, 4096)
    writes.record_write(12288, 512)
    writes.mark_all_lost(SIZE)
    assert writes.lost_ranges == [(8192, 4608)]
    flush(writes)
    assert writes.lost_ranges == [(8192, 4608)]  # a flush alone does not recover the range
    writes.record_write(8192, 4096)
    assert writes.lost_ranges == [(8192, 4608)]
    flush(writes)
    assert writes.lost_ranges == [(12288, 512)]
    writes.record_durable_write(12288, 512)
    assert not writes.lost_ranges


def test_flush_covers_only_writes_from_before_it_began():
    writes = UnflushedWrites()
    writes.record_write(0, 512)
    first = writes.begin_flush()
    writes.record_write(512, 512)
    second = writes.begin_flush()
    writes.record_write(1024, 512)
    writes.end_flush(first)
    writes.mark_all_lost(SIZE)  # the second flush reports an error
    assert writes.lost_ranges == [(512, 1024)]
    writes.record_write(512, 1024)
    writes.end_flush(second)  # this flush began before the rewrite
    assert writes.lost_ranges == [(512, 1024)]


@pytest.mark.parametrize("length", [4096, 3 * MIB, SIZE // 2])
def test_many_writes_are_tracked_as_granules_that_cover_them(length):
    writes = UnflushedWrites()
    random = Random(1)
    ranges = [(random.randrange((SIZE - length) // 512) * 512, length) for _ in range(3 * MAX_EXACT_RANGES)]
    for each in ranges:
        writes.record_write(*each)
    writes.mark_all_lost(SIZE)
    assert len(writes.lost_ranges) <= MAX_EXACT_RANGES + MAX_GRANULES
    assert not subtract_ranges(merge_ranges(ranges), writes.lost_ranges)
    assert sum(writes.lost_ranges[-1]) <= SIZE


def test_rewriting_the_whole_volume_clears_all_lost_ranges():
    """There are too many writes to track each range exactly."""
    size = 5 * MAX_EXACT_RANGES * 4096
    piece = 4096
    writes = UnflushedWrites()
    for _ in range(2):
        for offset in range(0, size, piece):
            writes.record_write(offset, piece)
        if not writes.lost_ranges:
            writes.mark_all_lost(size)
            assert writes.lost_ranges == [(0, size)]
    flush(writes)
    assert not writes.lost_ranges


def test_subtract_ranges_matches_set_difference():
    random = Random(2)
    for _ in range(300):
        one, other = (
            merge_ranges((random.randrange(60), random.randrange(1, 9)) for _ in range(random.randrange(8)))
            for _ in range(2)
        )
        left = {byte for offset, length in one for byte in range(offset, offset + length)}
        left -= {byte for offset, length in other for byte in range(offset, offset + length)}
        result = subtract_ranges(one, other)
        assert {byte for offset, length in result for byte in range(offset, offset + length)} == left
        assert result == merge_ranges(result)
