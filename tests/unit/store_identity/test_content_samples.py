"""Every stored content sample matches the disk, whatever hosts write and whenever the power fails."""

import asyncio
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from storage_model.volume import Buffer, MediumFailure
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.content_record import ContentRecord
from target.store_identity.content_samples import (
    MAX_DATA_SAMPLES,
    MAX_RECENT_SAMPLES,
    SAMPLE_BYTES,
    ContentSampler,
    compare_samples,
)
from target.volumes.durability.unflushed_writes import MAX_EXACT_RANGES, MAX_LATEST_WRITES, UnflushedWrites
from tests.support.fake_disk import FakeDisk

BLOCKS = 256
DATA = b"x" * SAMPLE_BYTES


class SlowDisk(FakeDisk):
    """A disk on which writes and flushes take a random time."""

    def __init__(self, seed: int) -> None:
        super().__init__(BLOCKS * SAMPLE_BYTES)
        self.random = Random(seed)

    async def pass_time(self) -> None:
        for _ in range(self.random.choice((0, 1, 3, 40))):
            await asyncio.sleep(0)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.pass_time()
        await super().write(offset_bytes, data, fua=fua)

    async def flush(self) -> None:
        await super().flush()
        await self.pass_time()


class Bench:
    def __init__(self, seed: int = 0) -> None:
        self.disk = SlowDisk(seed)
        self.stored = ContentRecord()
        self.save_count = 0
        self.on_foreign_write = AsyncMock()
        self.sampler = ContentSampler(self.disk, self.stored, self._save, self.on_foreign_write, AsyncMock())
        self.volume = SnapshotVolume(self.disk, Mock(is_empty=True, preserve=AsyncMock()))
        self.volume.set_sampler(self.sampler)

    async def _save(self, record: ContentRecord) -> None:
        await self.disk.pass_time()
        self.stored = record
        self.save_count += 1
        await self.disk.pass_time()

    async def write(self, block: int, data: bytes = DATA) -> None:
        await self.volume.write(block * SAMPLE_BYTES, data)

    async def unmap(self, first: int, count: int) -> None:
        await self.volume.unmap(first * SAMPLE_BYTES, count * SAMPLE_BYTES)

    async def update(self) -> None:
        async def drain() -> None:
            if not await self.volume.try_drain():
                raise MediumFailure("a write may continue")

        await self.sampler.update(list(self.volume.recent_writes), drain)

    async def write_and_sample(self, blocks: range) -> None:
        for block in blocks:
            await self.write(block)
        await self.update()

    async def looks_zeroed(self) -> bool:
        comparison = await compare_samples(self.disk, self.stored)
        return bool(comparison.differing) and not comparison.has_read_data


@pytest.mark.parametrize("seed", range(10))
async def test_power_cut_during_writes_and_sampling_leaves_only_matching_samples(seed: int) -> None:
    bench = Bench(seed)
    random = bench.disk.random

    async def write() -> None:
        while True:
            offset = random.randrange(96) * 512
            data = random.randbytes(1024)
            match random.randrange(6):
                case 0:
                    await bench.volume.unmap(offset, len(data))
                case 1:
                    await bench.volume.write_zeros(offset, len(data))
                case _:
                    await bench.volume.write(offset, data)
            await bench.disk.pass_time()

    async def sample() -> None:
        while True:
            await bench.update()
            await bench.disk.pass_time()

    checked_count = 0
    for _ in range(20):
        tasks = [asyncio.create_task(each()) for each in (write, write, write, sample)]
        for _ in range(random.randrange(200)):
            await asyncio.sleep(0)
        assert all(task.cancel() for task in tasks)
        await asyncio.wait(tasks)
        bench.disk.power_cut(lambda: random.random() < 0.5)
        assert not (await compare_samples(bench.disk, bench.stored)).differing
        checked_count += len(bench.stored.samples)
    assert checked_count and not bench.on_foreign_write.called


async def test_hot_blocks_share_saves_and_displace_no_cold_sample() -> None:
    bench = Bench()
    await bench.write_and_sample(range(MAX_DATA_SAMPLES))
    cold = bench.stored
    hot = range(MAX_DATA_SAMPLES, MAX_DATA_SAMPLES + MAX_RECENT_SAMPLES)
    await bench.write_and_sample(hot)
    bench.save_count = 0
    for block in (*hot, *hot):
        await bench.write(block)
    assert bench.save_count < len(hot) / 3
    assert bench.stored == cold


@pytest.mark.parametrize("data", [DATA, bytes(SAMPLE_BYTES)], ids=["data", "zeros"])
async def test_record_is_depleted_from_the_write_to_its_last_sample_until_the_next_update(data: bytes) -> None:
    bench = Bench()
    await bench.write_and_sample(range(1))
    await bench.write(0, data)
    assert bench.stored == ContentRecord(is_depleted=True)
    await bench.update()
    assert bench.stored.samples and not bench.stored.is_depleted


async def test_store_has_no_samples_during_a_restore() -> None:
    bench = Bench()
    await bench.write_and_sample(range(4))
    async with bench.volume.bypassed():
        with pytest.raises(MediumFailure):
            await bench.update()
        assert not bench.stored.samples


async def test_samples_that_were_read_before_an_unmap_are_not_stored() -> None:
    bench = Bench()
    await bench.write(0)
    bench.disk.hold("flush")
    update = asyncio.create_task(bench.update())
    await bench.disk.until_held("flush")
    await bench.unmap(0, BLOCKS)
    bench.disk.release()
    await update
    assert not await bench.looks_zeroed()


async def test_emptied_store_is_recognized_after_many_writes_of_zeros() -> None:
    bench = Bench()
    for data, blocks in ((DATA, range(100)), (bytes(SAMPLE_BYTES), range(100, BLOCKS))):
        for block in blocks:
            await bench.write(block, data)
            await bench.update()
    assert len(bench.stored.samples) == MAX_RECENT_SAMPLES + MAX_DATA_SAMPLES
    await bench.disk.unmap(0, bench.disk.size_bytes)
    assert await bench.looks_zeroed()


async def test_data_that_a_store_has_brought_along_is_sampled() -> None:
    bench = Bench()
    await bench.disk.write(100 * SAMPLE_BYTES, DATA)
    await bench.update()
    assert bench.stored.has_data


async def test_unreadable_samples_keep_their_digests() -> None:
    bench = Bench()
    await bench.write(1)
    await bench.update()
    before = bench.stored
    bench.disk.fail("read")
    await bench.update()
    assert bench.stored == before


async def test_bad_block_is_no_difference() -> None:
    bench = Bench()
    for block in (1, 2, 3):
        await bench.write(block)
    await bench.update()
    await bench.disk.write(3 * SAMPLE_BYTES, b"y" * SAMPLE_BYTES)
    bench.disk.fail("read", at=SAMPLE_BYTES)
    assert (await compare_samples(bench.disk, bench.stored)).differing == [3 * SAMPLE_BYTES]


@pytest.mark.parametrize("count", [3, MAX_EXACT_RANGES + 1, MAX_EXACT_RANGES + 3])
def test_latest_writes_outlast_a_compaction_and_a_flush(count: int) -> None:
    unflushed = UnflushedWrites()
    writes = [(number % 100 * 512, 512) for number in range(count)]
    for write in writes:
        unflushed.record_write(*write)
    assert unflushed.list_latest() == writes[-MAX_LATEST_WRITES:]
    unflushed.end_flush(unflushed.begin_flush())
    assert unflushed.list_latest() == writes[-MAX_LATEST_WRITES:]


def test_lost_writes_are_not_sampled() -> None:
    unflushed = UnflushedWrites()
    unflushed.record_write(0, SAMPLE_BYTES)
    unflushed.mark_all_lost(SAMPLE_BYTES)
    assert not unflushed.list_latest()


@pytest.mark.parametrize("is_unmapped", [False, True])
async def test_write_does_not_hide_that_another_program_has_emptied_the_store(is_unmapped: bool) -> None:
    bench = Bench()
    for block in range(MAX_RECENT_SAMPLES):
        await bench.write(block)
    await bench.update()
    if is_unmapped:
        await bench.unmap(0, BLOCKS)
    else:
        await bench.disk.write(0, bytes(BLOCKS * SAMPLE_BYTES))
    await bench.write(0, b"y" * SAMPLE_BYTES)
    await bench.update()
    assert bench.on_foreign_write.called is not is_unmapped
