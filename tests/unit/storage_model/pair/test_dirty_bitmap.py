"""The dirty bitmap, tested against a set of regions, including saving and reloading."""

import zlib
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from storage_model.pair.dirty_bitmap import PAGE_BYTES, REGION_BYTES, BitmapUnion, DirtyBitmap

REGIONS = 2 * PAGE_BYTES * 8 + 13  # two whole pages and a part of a third


class BitmapAgainstSet(RuleBasedStateMachine):
    regions = st.integers(0, REGIONS - 1) | st.sampled_from([0, 7, 8, 4095, 4096, 8191, 8192, REGIONS - 1])

    def __init__(self) -> None:
        super().__init__()
        self.bitmap = DirtyBitmap(REGIONS * REGION_BYTES - 512)
        self.model: set[int] = set()

    @rule(added=st.lists(regions, max_size=3) | st.builds(range, regions, regions))
    def set_each(self, added: Collection[int]) -> None:
        self.bitmap.set_each(added)
        self.model.update(added)

    @rule(start=regions, last=regions)
    def move_range(self, start: int, last: int) -> None:
        other = DirtyBitmap(REGIONS * REGION_BYTES)
        before = self.bitmap.to_bytes()
        self.bitmap.move_range(range(start, last + 1), other)
        moved = self.model.intersection(range(start, last + 1))
        self.model -= moved
        assert len(other) == len(moved) and set(other) == moved
        assert BitmapUnion(self.bitmap, other).copy().to_bytes() == before

    @rule(region=regions)
    def clear(self, region: int) -> None:
        assert self.bitmap.clear(region) is (region in self.model)
        self.model.discard(region)

    @rule()
    def set_all_dirty(self) -> None:
        self.bitmap.set_all_dirty()
        self.model = set(range(REGIONS))

    @rule()
    def clear_all(self) -> None:
        self.bitmap.clear_all()
        self.model.clear()

    @rule(others=st.sets(regions, max_size=5))
    def union(self, others: set[int]) -> None:
        other = DirtyBitmap(REGIONS * REGION_BYTES)
        other.set_each(others)
        self.bitmap.union(DirtyBitmap.decompress(other.compress(), REGIONS * REGION_BYTES))
        self.model |= others

    @rule(start=regions, last=regions)
    def set_range(self, start: int, last: int) -> None:
        self.bitmap.set_range(range(start, last + 1))
        self.model.update(range(start, last + 1))

    @rule(start=regions, last=regions)
    def clear_range(self, start: int, last: int) -> None:
        self.bitmap.clear_range(range(start, last + 1))
        self.model.difference_update(range(start, last + 1))

    @rule(start=regions, limit=st.none() | st.integers(1, REGIONS))
    def next_run(self, start: int, limit: int | None) -> None:
        end = first = min((r for r in self.model if r >= start), default=REGIONS)
        while end in self.model and end - first != limit:
            end += 1
        assert self.bitmap.next_run(start, limit) == range(first, end)

    @rule()
    def send(self) -> None:
        received = DirtyBitmap.decompress(self.bitmap.compress(), REGIONS * REGION_BYTES)
        assert received.to_bytes() == self.bitmap.to_bytes()
        received.subtract(self.bitmap)
        assert not len(received)

    @rule()
    def restart(self) -> None:
        saved = self.bitmap.to_bytes()
        self.bitmap = DirtyBitmap(REGIONS * REGION_BYTES)
        self.bitmap.load(saved)

    @rule(start=regions)
    def next_dirty(self, start: int) -> None:
        assert self.bitmap.next_dirty(start) == min((r for r in self.model if r >= start), default=None)

    @rule(region=regions)
    def contains(self, region: int) -> None:
        assert (region in self.bitmap) is (region in self.model)

    @invariant()
    def count(self) -> None:
        assert len(self.bitmap) == len(self.model)
        if len(self.model) < 50:
            assert list(self.bitmap) == sorted(self.model)


TestBitmapAgainstSet = BitmapAgainstSet.TestCase


@given(st.integers(0, 1 << 44), st.integers(0, 1 << 24))
def test_regions_of_a_range_are_those_it_touches(offset: int, length: int) -> None:
    regions = DirtyBitmap.regions(offset, length)
    if not length:
        assert len(regions) == 0
        return
    assert regions[0] * REGION_BYTES <= offset < (regions[0] + 1) * REGION_BYTES
    assert regions[-1] * REGION_BYTES < offset + length <= (regions[-1] + 1) * REGION_BYTES


@pytest.mark.parametrize(
    ("size_bytes", "regions", "pages"),
    [
        (1, 1, 1),
        (REGION_BYTES, 1, 1),
        (REGION_BYTES + 1, 2, 1),
        (4096 * REGION_BYTES, 4096, 1),
        (1 << 42, 1 << 26, 16384),
    ],
)
def test_region_and_page_counts_follow_the_volume_size(size_bytes: int, regions: int, pages: int) -> None:
    bitmap = DirtyBitmap(size_bytes)
    assert bitmap.region_count == regions
    assert len(bitmap.to_bytes()) == pages * PAGE_BYTES
    bitmap.set_all_dirty()
    assert len(bitmap) == regions
    assert bitmap.next_dirty(regions - 1) == regions - 1
    assert bitmap.next_dirty(regions) is None


def test_first_region_is_the_least_significant_bit() -> None:
    bitmap = DirtyBitmap(100 * REGION_BYTES)
    bitmap.set_each([0, 11])
    assert bitmap.to_bytes()[:3] == b"\x01\x08\x00"


@pytest.mark.parametrize("length", [0, PAGE_BYTES - 1])
def test_bitmap_that_is_too_short_is_rejected_and_changes_nothing(length: int) -> None:
    bitmap = DirtyBitmap(REGION_BYTES)
    bitmap.set_each([0])
    with pytest.raises(ValueError, match=f"{length} bytes"):
        bitmap.load(bytes(length))
    assert list(bitmap) == [0]


def test_stored_bits_beyond_the_volume_are_ignored() -> None:
    bitmap = DirtyBitmap(2 * REGION_BYTES)
    bitmap.load(b"\xff" * 2 * PAGE_BYTES)
    bitmap.resize(REGIONS * REGION_BYTES)
    assert list(bitmap) == [0, 1]


@pytest.mark.parametrize(
    "payload", [b"", b"not zlib", zlib.compress(b"\1")[:-1], *map(zlib.compress, [b"\3", b"\2\1"])]
)
def test_malformed_compressed_bitmap_is_rejected(payload: bytes) -> None:
    with pytest.raises(ValueError, match=r"truncated|malformed|Error -3"):
        DirtyBitmap.decompress(payload, REGION_BYTES)
