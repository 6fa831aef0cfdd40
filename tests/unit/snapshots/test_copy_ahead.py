"""The copying of regions to a side file in batches, and before a sequential writer needs them."""

import asyncio
from collections.abc import Iterable
from itertools import count

import pytest

from storage_model.pair.dirty_bitmap import PAGE_REGIONS, REGION_BYTES, DirtyBitmap
from storage_model.snapshot import SnapshotKind
from storage_model.volume import SpaceExhausted
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.rollback import SnapshotRollback
from target.snapshots.write_streams import MAX_AHEAD_REGIONS, MAX_STREAMS, WriteStreams
from target.volumes.memory_volume import MemoryVolume
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import Bench, FakeCatalog, FakeSideFiles, Power, block

pytestmark = pytest.mark.sample("one case")

STEP = PAGE_REGIONS // 4
EXPECTED = DirtyBitmap(1000 * STEP * REGION_BYTES)
EXPECTED.set_each(range(0, 1000 * STEP, STEP))
OLD = b"".join(bytes([region + 1]) * REGION_BYTES for region in range(96))
FIRST_AHEAD = 3
"""The first region that is copied ahead of a log that starts at region 0."""


def predict(streams: WriteStreams, regions: Iterable[int], length: int = 1) -> list[int]:
    return [each for region in regions for each in streams.predict(range(region, region + length))]


def test_isolated_or_unexpected_write_copies_nothing_ahead() -> None:
    assert predict(WriteStreams(EXPECTED), [7 * STEP, 9 * STEP, 9 * STEP + 1]) == []
    assert predict(WriteStreams(), range(0, 1000, 20), length=16) == []
    assert predict(WriteStreams(), [3] * 100) == []


def test_window_of_a_resync_grows_up_to_its_limit() -> None:
    streams = WriteStreams(EXPECTED)
    assert predict(streams, [0, STEP]) == [each * STEP for each in range(2, 6)]
    assert 500 < predict(streams, range(2 * STEP, 500 * STEP, STEP))[-1] // STEP < 500 + MAX_AHEAD_REGIONS


@pytest.mark.parametrize(("length", "limit"), [(1, 32), (16, MAX_AHEAD_REGIONS)])
def test_stream_that_ends_leaves_few_unused_copies(length: int, limit: int) -> None:
    streams = WriteStreams()
    predicted = []
    for end in range(length, 200 * length, length):
        predicted += predict(streams, [end - length], length)
        assert max(predicted, default=0) - end < min(1.25 * end, limit)
    assert predicted == list(range(FIRST_AHEAD * length, predicted[-1] + 1))


def test_logs_are_followed_among_many_random_writes() -> None:
    streams = WriteStreams()
    scattered = count(10_000, 2)
    predicted = []
    for region in range(50):
        noise = [next(scattered) for _ in range(8 if region < FIRST_AHEAD else 2 * MAX_STREAMS)]
        predicted += predict(streams, [region, 1000 + region, *noise])
    assert {*range(FIRST_AHEAD, 50), *range(1000 + FIRST_AHEAD, 1050)} <= set(predicted)


class LogBench(Bench):
    """A volume with the data ``OLD`` in snapshot 1."""

    async def prepare(self, kind: SnapshotKind = SnapshotKind.USER) -> LogBench:
        self.disk = FakeDisk(len(OLD))
        self.disk.enable_fast_path()
        await self.disk.write(0, OLD)
        await self.start()
        self.file = self.store.files[await self.snapshots.create(["v"], "v", "s", kind)]
        return self

    async def append(self, regions: Iterable[int]) -> int:
        """Write twice to each region, as a log rewrites its last page. Return the number of writes that waited."""
        waits = 0
        for region in sorted(2 * list(regions)):
            if not self.volume.write_now([(region * REGION_BYTES, block(255))]):
                waits += 1
                await self.volume.write(region * REGION_BYTES, block(255))
            await self.settle()
        return waits

    async def hold_copy_ahead(self) -> None:
        """Stall the copy of the region after ``FIRST_AHEAD``, for which no write waits."""
        await self.append(range(FIRST_AHEAD))
        self.file.hold("write")
        await self.volume.write(FIRST_AHEAD * REGION_BYTES, block(255))
        await self.file.until_held("write")

    async def is_intact(self) -> bool:
        return bool(await self.volume.chain.read(1, 0, len(OLD)) == OLD)


async def test_log_waits_only_until_it_is_recognized() -> None:
    bench = await LogBench().prepare()
    assert await bench.append(range(96)) == FIRST_AHEAD
    assert len(bench.file.calls_of("flush")) < 48
    assert await bench.is_intact()


async def test_nothing_is_copied_ahead_of_a_discard() -> None:
    bench = await LogBench().prepare()
    for region in range(20):
        await bench.volume.unmap(region * REGION_BYTES, REGION_BYTES)
    await bench.settle()
    assert bench.volume.chain.get_used_bytes(1) == 20 * REGION_BYTES


async def test_nothing_is_copied_ahead_for_a_backup() -> None:
    bench = await LogBench().prepare(SnapshotKind.TRANSFER)
    await bench.append(range(20))
    assert bench.volume.chain.get_used_bytes(1) == 20 * REGION_BYTES


async def test_nothing_is_copied_ahead_near_the_reserve(monkeypatch: pytest.MonkeyPatch) -> None:
    async def check_space(length_bytes: int, *, is_low_priority: bool = False) -> None:
        if is_low_priority:
            raise SpaceExhausted("less than twice the reserve is free")

    bench = await LogBench().prepare()
    monkeypatch.setattr(bench.store, "check_space", check_space)
    await bench.append(range(20))
    assert bench.volume.chain.get_used_bytes(1) == 20 * REGION_BYTES


async def test_copy_ahead_without_space_costs_no_snapshot() -> None:
    bench = await LogBench().prepare()
    await bench.hold_copy_ahead()
    write = asyncio.create_task(bench.volume.write((FIRST_AHEAD + 1) * REGION_BYTES, block(255)))
    bench.file.held("write")[0].set_exception(SpaceExhausted("ENOSPC"))
    bench.file.release()
    await write
    await bench.settle()
    assert await bench.is_intact()


async def test_unreadable_region_ahead_is_not_recorded_as_lost() -> None:
    bench = await LogBench().prepare()
    bench.disk.unreadable.add(20 * REGION_BYTES)
    await bench.append(range(20))
    bench.disk.unreadable.clear()
    await bench.append(range(20, 30))
    assert await bench.is_intact()


async def test_snapshot_that_is_created_during_a_copy_ahead_gets_its_own_copy() -> None:
    bench = await LogBench().prepare()
    await bench.hold_copy_ahead()
    newer = await bench.create("newer")
    contents = bench.disk.contents()
    bench.file.release()
    await bench.append([FIRST_AHEAD + 1])
    assert await bench.volume.chain.read(newer, 0, len(OLD)) == contents
    assert await bench.is_intact()


@pytest.mark.parametrize("operation", ["merge", "check_restore", "close"])
async def test_operation_waits_for_a_copy_ahead(operation: str) -> None:
    bench = await LogBench().prepare()
    await bench.hold_copy_ahead()
    chain = bench.volume.chain
    task = asyncio.create_task(chain.close() if operation == "close" else getattr(chain, operation)(1))
    for _ in range(200):
        await asyncio.sleep(0)
    assert not task.done()
    bench.file.release()
    await task


async def test_restore_that_has_not_begun_is_recognized_despite_unused_copies() -> None:
    bench = await LogBench().prepare()
    await bench.append(range(20))
    rollback = SnapshotRollback(bench.snapshots)
    await rollback.begin(1)
    assert await rollback.has_old_data(1)

    await bench.disk.write(20 * REGION_BYTES, block(255))  # after a failed writeback, the disk differs from its cache
    await rollback.run(1)
    assert bench.disk.contents() == OLD


async def test_restore_that_has_not_begun_is_recognized_after_an_interrupted_resync() -> None:
    bench = await LogBench().prepare()
    scattered = DirtyBitmap(len(OLD))
    scattered.set_each(range(0, 96, 2))
    bench.volume.chain.expect_writes(scattered)
    await bench.append([0, 2, 4])
    rollback = SnapshotRollback(bench.snapshots)
    await rollback.begin(1)
    assert await rollback.has_old_data(1)

    await rollback.run(1)
    assert bench.disk.contents() == OLD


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
