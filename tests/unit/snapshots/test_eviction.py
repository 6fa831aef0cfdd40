"""The order in which snapshots are given up if their file system is full."""

import asyncio
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind
from storage_model.volume import SpaceExhausted
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.eviction import Eviction
from tests.support.snapshot_storage import SIZE_BYTES, Bench, block

REGIONS = range(4)


class SmallDisk(Bench):
    """A volume whose side files have space for ``capacity`` regions."""

    async def start_with(self, capacity: int) -> None:
        async def check_space(length_bytes: int, *, is_low_priority: bool = False) -> None:
            used_bytes = sum(map(self.snapshots.get_used_bytes, self.snapshots.table.list_records()))
            if used_bytes + length_bytes > (capacity + 1) * REGION_BYTES:  # one more, for the next snapshot
                raise SpaceExhausted("the disk is full")

        clock = asyncio.get_running_loop().time
        self.store.check_space = check_space  # type: ignore[method-assign]  # a fake for this instance only
        self.snapshots = ArraySnapshots(
            self.catalog, clock, asyncio.sleep, free_space=lambda *need: self.eviction.free_space(*need)
        )
        self.eviction: Eviction = Eviction(self.snapshots, clock, lambda volume, other: True)
        self.volume = await self.snapshots.attach("v", self.disk, self.store)
        await self.volume.write(0, block(9) * (SIZE_BYTES // 512))  # zeros would take no space

    async def run_periods(self, *kinds: SnapshotKind) -> dict[int, set[bytes]]:
        """Take a snapshot of each kind, and rewrite the volume after each. Return the data of the valid snapshots."""
        for kind in kinds:
            number = await self.snapshots.create(["v"], "v", self.snapshots.table.name_after_time("", 0, "v"), kind)
            await asyncio.gather(*(self.volume.write(each * REGION_BYTES, block(number)) for each in REGIONS))
        numbers = [each.number for each in self.snapshots.table.list_records() if each.is_usable]
        return {number: {await self.read(number, each * REGION_BYTES) for each in REGIONS} for number in numbers}


async def test_full_disk_deletes_only_the_oldest_scheduled_snapshots() -> None:
    await (bench := SmallDisk()).start_with(capacity=12)
    assert await bench.run_periods(*6 * [SnapshotKind.SCHEDULED]) == {4: {block(3)}, 5: {block(4)}, 6: {block(5)}}
    assert bench.eviction.evicted["v"].number == 3


async def test_older_manual_snapshot_outlives_the_scheduled_ones() -> None:
    await (bench := SmallDisk()).start_with(capacity=12)
    kinds = SnapshotKind.USER, *5 * [SnapshotKind.SCHEDULED]
    assert await bench.run_periods(*kinds) == {1: {block(9)}, 5: {block(4)}, 6: {block(5)}}


@pytest.mark.parametrize(("idle_regions", "missing_bytes"), [(0, 1), (1, 1 << 30)])
async def test_other_volume_keeps_snapshots_that_cannot_free_enough(idle_regions: int, missing_bytes: int) -> None:
    await (bench := SmallDisk()).start_with(capacity=12)
    idle = await bench.snapshots.attach("idle", (other := Bench()).disk, other.store)
    await idle.write(0, block(9))
    kept = await bench.snapshots.create(["idle"], "idle", "old", SnapshotKind.SCHEDULED)
    for region in range(idle_regions):
        await idle.write(region * REGION_BYTES, block(1))
    await bench.snapshots.create(["v"], "v", "new", SnapshotKind.SCHEDULED)
    with patch.object(bench.store, "check_space", side_effect=SpaceExhausted("full", missing_bytes=missing_bytes)):
        await bench.volume.write(0, block(1))
    assert [each.number for each in bench.snapshots.table.list_records()] == [kept]


async def test_without_scheduled_snapshots_only_the_oldest_becomes_invalid() -> None:
    await (bench := SmallDisk()).start_with(capacity=8)
    assert await bench.run_periods(*3 * [SnapshotKind.USER]) == {2: {block(1)}, 3: {block(2)}}
    assert bench.states == ["invalid", "valid", "valid"]
