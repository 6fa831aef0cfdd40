"""The copying of regions to a side file in batches, and before a resync needs them."""

import asyncio

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, REGION_BYTES, DirtyBitmap
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.chain import MAX_AHEAD_REGIONS, choose_ahead
from target.volumes.memory_volume import MemoryVolume
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

STEP = PAGE_REGIONS // 4
EXPECTED = DirtyBitmap(1000 * STEP * REGION_BYTES)
EXPECTED.set_each(range(0, 1000 * STEP, STEP))


def test_isolated_or_unexpected_write_copies_nothing_ahead() -> None:
    assert choose_ahead(EXPECTED, 9 * STEP, {7 * STEP, 9 * STEP}.__contains__) == []
    assert choose_ahead(EXPECTED, 9 * STEP + 1, lambda region: region <= 9 * STEP + 1) == []


def test_window_grows_with_the_regions_needed_in_a_row_up_to_its_limit() -> None:
    copied = {3 * STEP, 4 * STEP, 5 * STEP, 7 * STEP}
    assert choose_ahead(EXPECTED, 5 * STEP, copied.__contains__) == [each * STEP for each in (6, *range(8, 14))]
    assert len(choose_ahead(EXPECTED, 500 * STEP, lambda region: region <= 500 * STEP)) <= MAX_AHEAD_REGIONS


async def test_resync_finds_most_of_its_regions_preserved() -> None:
    power = Power(0)
    backing = MemoryVolume(128 * REGION_BYTES)
    old = b"o" * 128 * REGION_BYTES
    await backing.write(0, old)
    snapshots = ArraySnapshots(FakeCatalog(power), lambda: 0.0, lambda _: asyncio.sleep(0))
    volume = await snapshots.attach("v", backing, FakeSideFiles(power))
    number = await snapshots.create(["v"], "v", "s")
    dirty = DirtyBitmap(len(old))
    waits = 0
    dirty.set_each(range(0, 128, 2))
    volume.chain.expect_writes(dirty)
    for region in dirty:
        waits += not volume.chain.is_preserved(region * REGION_BYTES, 512)
        await volume.write(region * REGION_BYTES, b"n" * 512)
    assert waits < 8
    assert await volume.chain.list_changes(number) == [(region * REGION_BYTES, REGION_BYTES) for region in dirty]
    assert await volume.chain.read(number, 0, len(old)) == old


async def test_concurrent_first_writes_share_one_copy() -> None:
    power = Power(0)
    backing = MemoryVolume(128 * REGION_BYTES)
    await backing.write(0, old := b"".join(bytes([region]) * REGION_BYTES for region in range(128)))
    snapshots = ArraySnapshots(FakeCatalog(power), lambda: 0.0, lambda _: asyncio.sleep(0))
    files = FakeSideFiles(power)
    volume = await snapshots.attach("v", backing, files)
    number = await snapshots.create(["v"], "v", "s")
    files.files[number].calls.clear()
    await asyncio.gather(*(volume.write(region * REGION_BYTES, b"n" * 512) for region in range(127, 0, -4)))
    assert len(files.files[number].calls_of("flush")) == 2
    assert await volume.chain.read(number, 0, len(old)) == old
