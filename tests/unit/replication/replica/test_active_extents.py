"""The coarse level of the write-intent log: few saves, bounded memory, and exact bits once an extent is inactive."""

import asyncio
import sys
from collections.abc import Mapping
from random import Random

import pytest

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, REGION_BYTES, DirtyBitmap
from target.replication.replica import active_extents
from target.replication.replica.active_extents import EXTENT_REGIONS, MAX_FIRST_MISS_EXTENTS, MAX_UNUSED_PERIODS
from target.replication.replica.dirty_regions import DirtyRegions
from tests.support.bitmap_store import BitmapStore

pytestmark = pytest.mark.sample("one case")

SIZE = 32 << 30
LARGE_SIZE = 4 << 40


@pytest.fixture
def store() -> BitmapStore:
    return BitmapStore()


@pytest.fixture
def dirty(store: BitmapStore) -> DirtyRegions:
    return DirtyRegions(DirtyBitmap(SIZE), store)


async def write(dirty: DirtyRegions, *regions: int) -> None:
    await dirty.begin_write(regions)
    dirty.end_write(regions, equal=True)


def checkpoint(dirty: DirtyRegions) -> None:
    dirty.begin_checkpoint()
    dirty.end_checkpoint()


def stored(store: BitmapStore) -> list[int]:
    return list(store.restarted(SIZE).bitmap)


async def test_crash_makes_the_whole_extent_out_of_sync_and_coarse(dirty: DirtyRegions, store: BitmapStore) -> None:
    await write(dirty, EXTENT_REGIONS + 5)
    await dirty.mark_out_of_sync([EXTENT_REGIONS + 9])
    assert store.saves == 1 and len(dirty) == 1 and len(dirty.bitmap) == 2 and not dirty.has_coarse_bits
    assert stored(store) == list(range(EXTENT_REGIONS, 2 * EXTENT_REGIONS))
    assert store.restarted(SIZE).has_coarse_bits


async def test_random_writes_across_32_gib_rarely_wait_for_a_save(dirty: DirtyRegions, store: BitmapStore) -> None:
    random = Random(1)
    for _ in range(5000):
        await write(dirty, random.randrange(SIZE // REGION_BYTES))
    assert store.saves <= 60


async def test_rare_misses_activate_one_extent_each(dirty: DirtyRegions, store: BitmapStore) -> None:
    for extent in range(0, 400, 20):
        await write(dirty, extent * EXTENT_REGIONS)
        if extent in (120, 260):
            dirty.end_period()
    assert len(store.restarted(SIZE)) == 20 * EXTENT_REGIONS


async def write_randomly(dirty: DirtyRegions, count: int, span_bytes: int) -> list[int]:
    """Write ``count`` random regions within the first ``span_bytes``, and return them."""
    regions = Random(1).choices(range(span_bytes // REGION_BYTES), k=count)
    for region in regions:
        await write(dirty, region)
    return regions


@pytest.mark.parametrize(("count", "max_gib"), [(240, 5), (2000, 8)])
async def test_crash_after_scattered_writes_to_4_tib_leaves_little_to_compare(
    store: BitmapStore, count: int, max_gib: int
) -> None:
    written = await write_randomly(DirtyRegions(DirtyBitmap(LARGE_SIZE), store), count, LARGE_SIZE)
    restarted = store.restarted(LARGE_SIZE)
    assert all(map(restarted.is_out_of_sync, written))
    assert len(restarted) * REGION_BYTES < max_gib << 30


async def test_busy_zone_rarely_waits_for_a_save_after_scattered_writes(store: BitmapStore) -> None:
    dirty = DirtyRegions(DirtyBitmap(LARGE_SIZE), store)
    await write_randomly(dirty, 240, LARGE_SIZE)
    await write_randomly(dirty, 5000, SIZE)
    assert store.saves <= 240 + 60


@pytest.mark.parametrize("is_mirrored", [True, False])
async def test_isolated_miss_stores_only_its_region_and_the_second_activates_the_extent(
    store: BitmapStore, is_mirrored: bool
) -> None:
    dirty = DirtyRegions(DirtyBitmap(LARGE_SIZE), store)
    await write_randomly(dirty, 2 * MAX_FIRST_MISS_EXTENTS, LARGE_SIZE // 2)
    before = len(store.restarted(LARGE_SIZE))
    begin = dirty.begin_write if is_mirrored else dirty.mark_out_of_sync
    last = dirty.bitmap.region_count - 1
    await begin([last])
    restarted = store.restarted(LARGE_SIZE)
    assert restarted.is_out_of_sync(last) and len(restarted) == before + 1
    assert not dirty.try_begin_write([last - 1])
    await begin([last - 1])
    assert len(store.restarted(LARGE_SIZE)) == before + EXTENT_REGIONS
    assert dirty.try_begin_write([last - 2])


async def test_unused_extent_is_replaced_by_its_dirty_regions(dirty: DirtyRegions, store: BitmapStore) -> None:
    await write(dirty, 1)
    checkpoint(dirty)
    await write(dirty, 2)
    await dirty.mark_out_of_sync([3])
    for _ in range(MAX_UNUSED_PERIODS + 1):
        await write(dirty, EXTENT_REGIONS)
        assert 0 in store.restarted(SIZE).bitmap and not dirty.end_period()
        await dirty.save()
    assert stored(store) == [2, 3, *range(EXTENT_REGIONS, 2 * EXTENT_REGIONS)]
    assert not dirty.try_begin_write([2])


async def test_extent_limit_evicts_the_least_recently_used(
    dirty: DirtyRegions, store: BitmapStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(active_extents, "MAX_ACTIVE_EXTENTS", 2)
    for extent in (0, 9, 0, 1):
        await write(dirty, extent * EXTENT_REGIONS)
    assert stored(store) == [*range(2 * EXTENT_REGIONS), 9 * EXTENT_REGIONS]


async def test_extent_reactivated_during_the_save_of_its_removal_is_not_durable(
    dirty: DirtyRegions, store: BitmapStore
) -> None:
    await write(dirty, 0)
    store.running.clear()
    removal = asyncio.create_task(dirty.save_exact())
    await asyncio.sleep(0)
    writing = asyncio.create_task(write(dirty, 1))
    await asyncio.sleep(0)
    store.running.set()
    await removal
    assert stored(store) == [0] and not dirty.try_begin_write([2])
    await writing
    assert dirty.try_begin_write([2]) and 2 in stored(store)


async def test_write_to_the_added_part_of_the_last_extent_is_saved(store: BitmapStore) -> None:
    dirty = DirtyRegions(DirtyBitmap(2 * REGION_BYTES), store)
    await write(dirty, 0)
    assert stored(store) == [0, 1]
    dirty.resize(3 * REGION_BYTES)
    await write(dirty, 2)
    assert stored(store) == [0, 1, 2]


async def test_mismatch_is_not_stored_as_dirty_until_a_host_writes_it(dirty: DirtyRegions, store: BitmapStore) -> None:
    dirty.exclude_mismatches(((3 * REGION_BYTES, 5 * REGION_BYTES),))
    for _ in range(2):
        await write(dirty, 0)
    assert stored(store)[:4] == [0, 1, 2, 5] and store.saves == 1
    await write(dirty, 4)
    assert stored(store)[:5] == [0, 1, 2, 4, 5]


class _Discarding:
    async def save(self, pages: Mapping[int, bytes]) -> None:
        pass


def memory_bytes(root: object) -> int:
    """Return the size of all objects that ``root`` holds."""
    seen = {}
    waiting = [root]
    while waiting:
        each = waiting.pop()
        if id(each) not in seen:
            seen[id(each)] = sys.getsizeof(each)
            if isinstance(each, dict):
                waiting += [*each, *each.values()]
            elif isinstance(each, set | list | tuple):
                waiting += each
            elif type(each).__module__.startswith(("target", "storage_model")):
                waiting += [getattr(each, name) for name in getattr(each, "__slots__", None) or vars(each)]
    return sum(seen.values())


async def test_10_tib_pair_needs_less_than_40_mib() -> None:
    """The worst case: all pages are partly out of sync, and random writes continue while a checkpoint never ends."""
    random = Random(1)
    bitmap = DirtyBitmap(10 << 40)
    bitmap.set_each(list(range(PAGE_REGIONS - 1, bitmap.region_count, PAGE_REGIONS)))
    dirty = DirtyRegions(bitmap, _Discarding())

    async def write_until_checkpoint_is_due() -> None:
        while not dirty.needs_checkpoint:
            await write(dirty, *(random.randrange(bitmap.region_count) for _ in range(32)))

    await write_until_checkpoint_is_due()
    dirty.begin_checkpoint()
    dirty.end_checkpoint(seconds=0.001)  # allows the most writes between checkpoints
    await write_until_checkpoint_is_due()
    dirty.begin_checkpoint()
    await write_until_checkpoint_is_due()  # further writes would wait
    assert 20 << 20 < memory_bytes(dirty) < 40 << 20


async def test_save_exact_waits_for_a_removal_that_is_already_being_saved(
    dirty: DirtyRegions, store: BitmapStore
) -> None:
    await write(dirty, 0)
    store.running.clear()
    first = asyncio.create_task(dirty.save_exact())
    await asyncio.sleep(0)
    second = asyncio.create_task(dirty.save_exact())
    await asyncio.sleep(0)
    assert not second.done()
    store.running.set()
    await asyncio.gather(first, second)
    assert stored(store) == [0]


@pytest.mark.parametrize("is_mirrored", [True, False])
async def test_long_range_is_checked_once_per_extent(
    dirty: DirtyRegions, store: BitmapStore, monkeypatch: pytest.MonkeyPatch, is_mirrored: bool
) -> None:
    record_miss = active_extents.ActiveExtents.record_miss
    missed: list[int] = []

    def record(extents: active_extents.ActiveExtents, extent: int, extent_count: int) -> None:
        missed.append(extent)
        record_miss(extents, extent, extent_count)

    monkeypatch.setattr(active_extents.ActiveExtents, "record_miss", record)
    regions = range(EXTENT_REGIONS - 1, 3 * EXTENT_REGIONS + 1)
    await (dirty.begin_write if is_mirrored else dirty.mark_out_of_sync)(regions)
    assert len(missed) <= 5 and stored(store) == list(range(4 * EXTENT_REGIONS))
    assert not dirty.try_begin_write(range(3 * EXTENT_REGIONS + 5, 4 * EXTENT_REGIONS + 1))


async def test_long_range_makes_a_mismatch_inside_it_durably_dirty(dirty: DirtyRegions, store: BitmapStore) -> None:
    dirty.exclude_mismatches(((5 * REGION_BYTES, 6 * REGION_BYTES),))
    await write(dirty, 0)
    assert 5 not in stored(store)
    await dirty.begin_write(range(10))
    assert 5 in stored(store)
