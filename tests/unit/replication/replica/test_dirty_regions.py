"""The fine level of the write-intent log: bits are durable before the write, and checkpoints clear them."""

import asyncio

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.volume import MediumFailure
from target.replication.replica import active_extents, dirty_regions
from target.replication.replica.dirty_regions import DirtyRegions
from tests.support.bitmap_store import BitmapStore

pytestmark = pytest.mark.sample("one case")

SIZE = 5000 * REGION_BYTES


@pytest.fixture
def store() -> BitmapStore:
    return BitmapStore()


@pytest.fixture(autouse=True)
def exact_extents(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each extent one region, and activate none in advance."""
    monkeypatch.setattr(active_extents, "EXTENT_REGIONS", 1)
    monkeypatch.setattr(active_extents, "MAX_DOUBLINGS", 0)


@pytest.fixture
def dirty(store: BitmapStore) -> DirtyRegions:
    return DirtyRegions(DirtyBitmap(SIZE), store)


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("kind", ["begin_write", "mark_out_of_sync"])
async def test_dirty_bit_is_durable_before_call_returns(dirty: DirtyRegions, store: BitmapStore, kind: str) -> None:
    store.running.clear()
    marking = asyncio.create_task(getattr(dirty, kind)(range(3, 5)))
    await turns()
    assert not marking.done()
    store.running.set()
    await marking
    assert list(store.restarted(SIZE).bitmap) == [3, 4]


async def test_every_dirty_region_is_out_of_sync_after_restart(dirty: DirtyRegions, store: BitmapStore) -> None:
    await dirty.begin_write(range(1))
    await dirty.mark_out_of_sync(range(7, 8))
    assert len(dirty) == 1 and not dirty.is_out_of_sync(0)
    again = store.restarted(SIZE)
    assert len(again) == 2 and again.is_out_of_sync(0) and again.is_out_of_sync(7)


async def test_concurrent_writes_share_a_save(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.running.clear()
    writes = [asyncio.create_task(dirty.begin_write(range(region, region + 1))) for region in range(50)]
    await turns()
    store.running.set()
    await asyncio.gather(*writes)
    assert store.saves <= 2  # one for the first write, and one for all that arrived during that save
    assert len(store.restarted(SIZE)) == 50


async def test_write_waits_for_pending_save_of_its_dirty_bit(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.running.clear()
    first = asyncio.create_task(dirty.begin_write(range(1)))
    await turns()
    second = asyncio.create_task(dirty.begin_write(range(1)))
    await turns()
    assert not second.done()
    store.running.set()
    await asyncio.gather(first, second)


async def test_region_written_again_costs_no_save(dirty: DirtyRegions, store: BitmapStore) -> None:
    for _ in range(10):
        await dirty.begin_write(range(3))
        dirty.end_write(range(3), equal=True)
    assert store.saves == 1
    assert len(dirty) == 0 and len(dirty.bitmap) == 3


async def test_write_missed_by_one_replica_leaves_region_out_of_sync(dirty: DirtyRegions) -> None:
    await dirty.begin_write(range(2))
    await dirty.begin_write(range(1))  # a concurrent write to region 0
    dirty.end_write(range(2), equal=False)
    dirty.end_write(range(1), equal=True)  # its success must not undo the failure of the first write
    assert [region for region in range(3) if dirty.is_out_of_sync(region)] == [0, 1]
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [0, 1]


async def test_mirrored_write_leaves_out_of_sync_region_out_of_sync(dirty: DirtyRegions) -> None:
    await dirty.mark_out_of_sync(range(1))
    await dirty.begin_write(range(1))
    dirty.end_write(range(1), equal=True)
    assert dirty.is_out_of_sync(0)


async def test_unmirrored_write_turns_write_intent_into_durable_out_of_sync(
    dirty: DirtyRegions, store: BitmapStore
) -> None:
    await dirty.begin_write(range(1))
    dirty.end_write(range(1), equal=True)
    await dirty.mark_out_of_sync(range(1))
    assert dirty.is_out_of_sync(0)
    assert store.restarted(SIZE).is_out_of_sync(0)


async def test_copied_region_is_in_sync(dirty: DirtyRegions) -> None:
    await dirty.mark_out_of_sync(range(2))
    dirty.on_copied(range(1))
    assert not dirty.is_out_of_sync(0) and dirty.is_out_of_sync(1) and len(dirty) == 1


async def test_checkpoint_clears_only_regions_that_are_in_sync(dirty: DirtyRegions) -> None:
    await dirty.mark_out_of_sync(range(5, 6))
    await dirty.begin_write(range(2))
    dirty.end_write(range(2), equal=True)
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [5]
    await dirty.begin_write(range(1))
    assert 0 in dirty.bitmap


async def test_next_out_of_sync_skips_write_intent_regions(dirty: DirtyRegions) -> None:
    await dirty.begin_write(range(2))
    await dirty.mark_out_of_sync(range(2, 3))
    await dirty.begin_write(range(3, 4))
    assert dirty.next_out_of_sync(0) == 2
    assert dirty.next_out_of_sync(3) is None


async def test_excess_write_intents_are_cleared_except_those_in_flight(
    store: BitmapStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dirty_regions, "MIN_CHECKPOINT_REGIONS", 8)
    monkeypatch.setattr(dirty_regions, "MIN_CHECKPOINT_WRITES", 8)
    dirty = DirtyRegions(DirtyBitmap(SIZE), store)
    await dirty.begin_write(range(3))  # stays in flight for the whole test
    for region in range(10, 16):
        assert not dirty.needs_checkpoint
        await dirty.begin_write(range(region, region + 1))
        dirty.end_write(range(region, region + 1), equal=True)
    assert dirty.needs_checkpoint
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [0, 1, 2]
    assert len(dirty) == 0
    await dirty.save_exact()
    assert list(store.restarted(SIZE).bitmap) == [0, 1, 2]


@pytest.mark.parametrize("write_mode", ["mirrored", "alone"])
async def test_region_written_during_checkpoint_stays_dirty(dirty: DirtyRegions, write_mode: str) -> None:
    for region in range(3):
        await dirty.begin_write(range(region, region + 1))
        dirty.end_write(range(region, region + 1), equal=True)
    dirty.begin_checkpoint()
    if write_mode == "mirrored":
        await dirty.begin_write(range(1, 2))
        dirty.end_write(range(1, 2), equal=True)
    else:
        await dirty.mark_out_of_sync(range(1, 2))
        dirty.on_copied(range(1, 2))
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [1]  # the checkpoint's flush may have preceded the write


async def test_copied_region_stays_dirty_until_checkpoint(dirty: DirtyRegions) -> None:
    await dirty.mark_out_of_sync(range(1))
    dirty.on_copied(range(1))
    assert list(dirty.bitmap) == [0]
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == []


@pytest.mark.parametrize("write_mode", ["general", "fast", "alone"])
async def test_copied_region_written_during_checkpoint_stays_dirty(dirty: DirtyRegions, write_mode: str) -> None:
    await dirty.reset(marked=True)
    dirty.on_copied(range(4999))
    await dirty.begin_write(range(4096, 4097))
    dirty.end_write(range(4096, 4097), equal=True)
    dirty.begin_checkpoint()
    if write_mode == "general":
        await dirty.begin_write(range(4096, 4097))
    elif write_mode == "fast":
        assert dirty.try_begin_write(range(4096, 4097))
    else:
        await dirty.mark_out_of_sync(range(4096, 4097))
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [4096, 4999] and dirty.is_out_of_sync(4096) is (write_mode == "alone")


async def test_merge_and_reset_are_durable(dirty: DirtyRegions, store: BitmapStore) -> None:
    other = DirtyBitmap(SIZE)
    other.set_each([4999])
    await dirty.begin_write(range(1))
    await dirty.merge(other)
    assert [region for region in (0, 4999) if dirty.is_out_of_sync(region)] == [4999]
    assert len(store.restarted(SIZE)) == 2
    await dirty.reset(marked=True)
    assert len(store.restarted(SIZE)) == 5000
    await dirty.reset(marked=False)
    assert len(store.restarted(SIZE)) == 0


@pytest.mark.parametrize("kind", ["begin_write", "mark_out_of_sync"])
async def test_failed_save_raises_and_is_retried_by_next_write(
    dirty: DirtyRegions, store: BitmapStore, kind: str
) -> None:
    store.fails = True
    with pytest.raises(MediumFailure):
        await getattr(dirty, kind)(range(1))
    store.fails = False
    assert not store.restarted(SIZE).bitmap
    await getattr(dirty, kind)(range(1))  # the bit is already set in memory, but not durable
    assert 0 in store.restarted(SIZE).bitmap


async def test_failing_store_fails_all_waiting_writes(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.running.clear()
    writes = [asyncio.create_task(dirty.begin_write(range(region, region + 1))) for region in range(3)]
    await turns()
    store.fails = True
    store.running.set()
    ends = await asyncio.gather(*writes, return_exceptions=True)
    assert all(isinstance(end, MediumFailure) for end in ends)


async def test_write_that_failed_to_begin_does_not_count_as_in_flight(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.fails = True
    with pytest.raises(MediumFailure):
        await dirty.begin_write(range(1))
    store.fails = False
    assert not dirty.is_out_of_sync(0)
    await dirty.begin_write(range(1))
    dirty.end_write(range(1), equal=True)
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert len(dirty.bitmap) == 0


async def test_cancelled_write_lets_the_next_one_save(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.running.clear()
    cancelled = asyncio.create_task(dirty.begin_write(range(1)))
    await turns()
    cancelled.cancel()
    await asyncio.gather(cancelled, return_exceptions=True)
    store.running.set()
    await asyncio.wait_for(dirty.begin_write(range(1)), 5)
    assert 0 in store.restarted(SIZE).bitmap


async def test_try_begin_write_fails_while_dirty_bit_is_being_saved(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.running.clear()
    first = asyncio.create_task(dirty.begin_write(range(1)))
    await turns()
    assert not dirty.try_begin_write(range(1))
    store.running.set()
    await first
    assert dirty.try_begin_write(range(1)) and not dirty.try_begin_write(range(2))


async def test_durable_dirty_bit_is_usable_while_another_is_being_saved(
    dirty: DirtyRegions, store: BitmapStore
) -> None:
    await dirty.begin_write(range(1))
    store.running.clear()
    other = asyncio.create_task(dirty.begin_write(range(7, 8)))
    await turns()
    assert dirty.try_begin_write(range(1)) and not dirty.try_begin_write(range(7, 8))
    third = asyncio.create_task(dirty.mark_out_of_sync(range(1)))
    await turns()
    assert third.done(), "its dirty bit is already durable"
    store.running.set()
    await other


async def test_no_dirty_bit_is_usable_while_reset_is_being_saved(dirty: DirtyRegions, store: BitmapStore) -> None:
    await dirty.begin_write(range(1))
    store.running.clear()
    renewing = asyncio.create_task(dirty.reset(marked=True))
    await turns()
    assert not dirty.try_begin_write(range(1)) and not dirty.try_begin_write(range(9, 10))
    store.running.set()
    await renewing


async def test_dirty_bit_whose_save_failed_is_usable_after_next_save(dirty: DirtyRegions, store: BitmapStore) -> None:
    store.fails = True
    for attempt in (dirty.reset(marked=True), dirty.begin_write(range(1))):
        with pytest.raises(MediumFailure):
            await attempt
        assert not dirty.try_begin_write(range(1))
    store.fails = False
    await dirty.save()
    assert dirty.try_begin_write(range(1)) and len(store.restarted(SIZE)) == 5000


async def write(dirty: DirtyRegions, regions: range) -> None:
    await dirty.begin_write(regions)
    dirty.end_write(regions, equal=True)


async def test_failed_checkpoint_clears_nothing_and_the_next_clears_all(dirty: DirtyRegions) -> None:
    for region in range(2):
        await write(dirty, range(region, region + 1))
        dirty.begin_checkpoint()
        dirty.end_checkpoint(is_flushed=False)
    assert list(dirty.bitmap) == [0, 1]
    dirty.begin_checkpoint()
    dirty.end_checkpoint()
    assert not dirty.bitmap


async def test_batch_in_flight_stays_dirty_through_a_checkpoint(dirty: DirtyRegions) -> None:
    await write(dirty, range(10))
    batch = [7, 2, 7]
    assert not dirty.try_begin_write([*batch, 10]) and dirty.try_begin_write(batch)
    dirty.begin_checkpoint()
    dirty.end_write(batch, equal=True)
    dirty.end_checkpoint()
    assert list(dirty.bitmap) == [2, 7]


async def test_writes_wait_for_a_checkpoint_only_once_the_next_is_due(dirty: DirtyRegions) -> None:
    dirty.begin_checkpoint()
    for _ in range(2):
        await asyncio.wait_for(write(dirty, range(4097)), 5)
    waiting = asyncio.create_task(write(dirty, range(1)))
    await turns()
    assert not waiting.done() and not dirty.try_begin_write(range(1))
    dirty.end_checkpoint(is_flushed=False)
    await waiting


@pytest.mark.parametrize(("seconds", "writes"), [(60, 10_000), (1, 25_000), (0.01, 70_000)])
async def test_checkpoint_interval_follows_the_speed_of_the_last_flush(
    store: BitmapStore, monkeypatch: pytest.MonkeyPatch, seconds: float, writes: int
) -> None:
    monkeypatch.undo()
    dirty = DirtyRegions(DirtyBitmap(SIZE), store)
    for _ in range(2):
        await write(dirty, range(5000))
    dirty.begin_checkpoint()
    dirty.end_checkpoint(seconds=seconds)
    await write(dirty, range(5000))
    dirty.begin_checkpoint()  # not due, so its duration is ignored
    dirty.end_checkpoint(seconds=0.1)
    for _ in range(writes // 5000):
        assert not dirty.needs_checkpoint
        await write(dirty, range(5000))
    assert dirty.needs_checkpoint


async def test_checkpoint_is_due_after_few_large_writes(dirty: DirtyRegions) -> None:
    await write(dirty, range(dirty_regions.MIN_CHECKPOINT_REGIONS + 1))
    dirty.count_written(dirty_regions.MAX_CHECKPOINT_BYTES)
    due = [dirty.needs_checkpoint]
    dirty.count_written(1)
    due.append(dirty.needs_checkpoint)
    dirty.begin_checkpoint()
    await write(dirty, range(dirty_regions.MIN_CHECKPOINT_REGIONS + 1))
    assert [*due, dirty.needs_checkpoint] == [False, True, False]
