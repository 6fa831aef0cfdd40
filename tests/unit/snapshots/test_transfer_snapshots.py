"""The snapshot of a transfer, which preserves only the regions that are not released, and flushes only for others."""

import asyncio

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import TRANSFER_NAME, SnapshotKind
from storage_model.volume import MediumFailure
from target.snapshots.interfaces import SnapshotLost
from tests.support.snapshot_storage import SIZE_BYTES, Bench, block, make_bench


@pytest.fixture
async def bench() -> Bench:
    return await make_bench()


async def start_transfer(bench: Bench) -> int:
    number = await bench.snapshots.create(["v"], "v", TRANSFER_NAME, SnapshotKind.TRANSFER)
    bench.store.files[number].calls.clear()
    return number


def release(bench: Bench, number: int, offset_bytes: int = 0, length_bytes: int = REGION_BYTES) -> None:
    bench.volume.chain.release(number, DirtyBitmap.from_ranges(SIZE_BYTES, [(offset_bytes, length_bytes)]))


async def lose_power(bench: Bench) -> None:
    await bench.disk.flush()
    for file in bench.store.files.values():
        file.power_cut()
    await bench.start()
    await bench.settle()


async def test_long_changes_copy_only_the_unreleased_regions_and_flush_nothing() -> None:
    bench = Bench()
    await bench.start()
    await bench.volume.write(0, b"\1" * SIZE_BYTES)
    number = await start_transfer(bench)
    file = bench.store.files[number]
    release(bench, number, 0, SIZE_BYTES - REGION_BYTES)
    await bench.volume.write(0, b"\2" * (SIZE_BYTES - REGION_BYTES))
    assert not file.calls
    await bench.volume.write_zeros(0, SIZE_BYTES)
    assert bench.volume.chain.get_used_bytes(number) == REGION_BYTES
    assert await bench.read(number, SIZE_BYTES - 512) == block(1)
    assert not file.calls_of("flush")


async def test_every_query_of_a_released_region_fails(bench: Bench) -> None:
    number = await start_transfer(bench)
    chain = bench.volume.chain
    release(bench, number)
    await bench.volume.unmap(0, REGION_BYTES)
    for query in (chain.read(number, 0, SIZE_BYTES), chain.block_status(number, 0, 512), chain.list_changes(number)):
        with pytest.raises(SnapshotLost, match="no longer preserves the region at byte 0"):
            await query
    assert bench.states == ["valid"] * 3


async def test_read_fails_if_its_region_is_released_meanwhile(bench: Bench) -> None:
    number = await start_transfer(bench)
    bench.disk.hold("read")
    read = asyncio.create_task(bench.read(number))
    await bench.disk.until_held("read")
    release(bench, number)
    bench.disk.release()
    with pytest.raises(SnapshotLost):
        await read


async def test_released_region_is_copied_durably_only_if_an_older_snapshot_lacks_it(bench: Bench) -> None:
    number = await start_transfer(bench)
    release(bench, number, 0, SIZE_BYTES)
    assert not bench.volume.must_wait([(0, 512)])
    await bench.volume.write(REGION_BYTES - 512, block(4) * 2)
    assert bench.volume.chain.get_used_bytes(number) == 0  # the old data of the second region is zeros
    await lose_power(bench)
    assert bench.states == ["valid", "valid"]
    assert await bench.volume.chain.read(2, 0, SIZE_BYTES) == block(2).ljust(SIZE_BYTES, b"\0")


async def test_durable_copy_does_not_store_the_bit_of_a_volatile_one(bench: Bench) -> None:
    number = await start_transfer(bench)
    await bench.volume.write(0, block(4))
    assert not bench.store.files[number].calls_of("flush")
    await bench.volume.write(REGION_BYTES, block(4))
    assert bench.store.files[number].contents(8, 1) == bytes([0b10])


async def test_merge_into_a_volatile_region_is_resumed_after_a_power_loss(bench: Bench) -> None:
    await start_transfer(bench)
    await bench.volume.write(0, block(4))
    newer = await bench.create("newer")
    await bench.volume.write(0, block(5))
    file = bench.store.files[newer]
    file.on_call = lambda call: setattr(bench.catalog, "is_broken", call.operation == "unmap")
    with pytest.raises(MediumFailure):  # the region is freed, and the record is still MERGING
        await bench.snapshots.delete(newer)
    file.on_call = lambda call: None
    await file.flush()
    bench.catalog.is_broken = False
    bench.store.files[newer - 1].power_cut()
    await bench.start()
    await bench.volume.chain.merge(newer)  # before that of the transfer's snapshot
    await bench.settle()
    assert bench.states == ["valid", "valid"]
    assert (await bench.read(1), await bench.read(2)) == (block(1), block(2))


async def test_loss_of_an_older_transfer_during_a_merge_leaves_the_newer_transfer_valid() -> None:
    bench = Bench()
    await bench.start()
    await bench.volume.write(0, b"\1" * 2 * REGION_BYTES)
    lost = await start_transfer(bench)
    running = await start_transfer(bench)
    for number in (lost, running):
        release(bench, number)
    deleted = await bench.create("deleted")
    await bench.volume.write(0, b"\2" * 2 * REGION_BYTES)
    file = bench.store.files[deleted]
    file.hold("unmap", times=1)  # the merge frees the first region, which neither transfer needs
    deleting = asyncio.create_task(bench.snapshots.delete(deleted))
    await file.until_held("unmap")
    await bench.volume.chain.invalidate(lost, "no space")
    file.release()
    await deleting
    assert await bench.read(running, REGION_BYTES) == block(1)
