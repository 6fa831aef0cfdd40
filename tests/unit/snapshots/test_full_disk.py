"""Writes and snapshots on a file system that has no room for another copy."""

import asyncio
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind
from storage_model.volume import MediumFailure, SpaceExhausted
from target.testing.harness.waiting import wait_until
from tests.support.snapshot_storage import SIZE_BYTES, Bench, block, make_bench

pytestmark = pytest.mark.sample("one case")

REGIONS = range(4)


class SmallDisk(Bench):
    """A volume whose side files have space for ``capacity`` regions."""

    async def start_with(self, capacity: int) -> None:
        async def check_space(length_bytes: int, *, is_low_priority: bool = False) -> None:
            if self.used_bytes + length_bytes > capacity * REGION_BYTES:
                raise SpaceExhausted("the disk is full")

        self.store.check_space = check_space
        await self.start()
        await self.volume.write(0, block(9) * (SIZE_BYTES // 512))  # zeros would take no space

    @property
    def used_bytes(self) -> int:
        return sum(map(self.snapshots.get_used_bytes, self.snapshots.table.list_records()))

    async def rewrite(self, value: int) -> None:
        for region in REGIONS:
            await self.volume.write(region * REGION_BYTES, block(value))

    async def read_values(self, number: int) -> set[bytes]:
        return {await self.read(number, region * REGION_BYTES) for region in REGIONS}


@pytest.mark.parametrize("kind", [SnapshotKind.USER, SnapshotKind.SCHEDULED])
async def test_write_fails_until_a_snapshot_is_deleted(kind: SnapshotKind) -> None:
    await (bench := SmallDisk()).start_with(capacity=6)
    await bench.snapshots.create(["v"], "v", "old", kind)
    await bench.rewrite(1)
    await bench.snapshots.create(["v"], "v", "new", kind)
    with pytest.raises(SpaceExhausted):
        await bench.rewrite(2)
    assert [await bench.read_values(number) for number in (1, 2)] == [{block(9)}, {block(1)}]

    await bench.snapshots.delete(1)
    await bench.rewrite(2)
    assert await bench.read_values(2) == {block(1)}


async def test_cause_of_the_failing_writes_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    await (bench := SmallDisk()).start_with(0)
    with patch.object(bench.store, "check_space"):
        await bench.create("s")
    for _ in range(2):
        with pytest.raises(SpaceExhausted):
            await bench.volume.write(REGION_BYTES, block(4))
    assert caplog.text.count("volume v: writes fail while its snapshots have no room: the disk is full") == 1


@pytest.mark.parametrize("capacity", [2, 4])
async def test_concurrent_copies_use_all_the_room_and_no_more(capacity: int) -> None:
    await (bench := SmallDisk()).start_with(capacity)
    await bench.create("s")
    with patch("target.snapshots.chain._BATCH_REGIONS", 1):
        writes = (bench.volume.write(region * REGION_BYTES, block(1)) for region in (3, 2, 1, 0))
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert (outcomes.count(None), bench.used_bytes) == (capacity, capacity * REGION_BYTES)


async def test_resync_image_is_taken_and_kept_if_an_older_snapshot_can_stop_the_resync() -> None:
    bench = await make_bench()
    bench.store.is_full = True
    image = await bench.snapshots.create(["v"], "v", "image", SnapshotKind.RESYNC)
    with pytest.raises(SpaceExhausted):
        await bench.volume.write(0, block(4))
    assert bench.states == 3 * ["valid"] and await bench.read(image) == block(3)


async def test_quota_that_fails_the_flush_of_concurrent_copies_costs_no_snapshot() -> None:
    """NFS reports a quota at a flush. Every other flush of that file then fails because writes were lost."""
    bench = await make_bench()
    file = bench.store.files[2]
    file.hold("flush", times=2)
    writes = []
    for region in (3, 1):
        writes.append(asyncio.create_task(bench.volume.write(region * REGION_BYTES, block(4))))
        await wait_until(lambda: len(file.held("flush")) == len(writes), what="the flush of the copy")

    with patch.object(file, "clear_lost_writes") as clear_lost_writes:
        errors = SpaceExhausted("EDQUOT"), MediumFailure("unflushed writes were lost")
        for flush, error in zip(file.held("flush"), errors, strict=True):
            flush.set_exception(error)
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert list(map(type, outcomes)) == 2 * [SpaceExhausted] and clear_lost_writes.call_count == 1
    await bench.check_volume_works()
    assert bench.states == ["valid", "valid"]


async def start_full_with_zeros() -> SmallDisk:
    """Return a volume whose snapshot has no space, and whose regions 1 and 2 are a hole and written zeros."""
    await (bench := SmallDisk()).start_with(1)
    await bench.volume.unmap(REGION_BYTES, REGION_BYTES)
    await bench.volume.write(2 * REGION_BYTES, bytes(REGION_BYTES))
    await bench.create("s")
    await bench.volume.write(3 * REGION_BYTES, block(1))
    return bench


async def test_write_into_zeros_needs_no_space() -> None:
    bench = await start_full_with_zeros()
    for region in (1, 2):
        await bench.volume.write(region * REGION_BYTES, block(1))
        assert await bench.read(1, region * REGION_BYTES) == block(0)


async def test_write_into_zeros_succeeds_although_it_shares_its_copy_with_a_write_that_lacks_space() -> None:
    bench = await start_full_with_zeros()
    writes = (bench.volume.write(region * REGION_BYTES, block(1)) for region in (0, 1))
    with_data, with_zeros = await asyncio.gather(*writes, return_exceptions=True)
    assert isinstance(with_data, SpaceExhausted) and with_zeros is None
    assert [await bench.read(1, region * REGION_BYTES) for region in (0, 1)] == [block(9), block(0)]


async def test_write_across_zeros_and_data_still_needs_space() -> None:
    bench = await start_full_with_zeros()
    with pytest.raises(SpaceExhausted):
        await bench.volume.write(REGION_BYTES - 512, block(1) * 2)
