"""The store of a promoted volume, against a model, across power losses, and over a damaged point."""

import asyncio
import random
import tracemalloc
from contextlib import suppress
from functools import partial
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.volume import MediumFailure, SpaceExhausted
from target.snapshots.backed_volume import BackedVolume
from target.snapshots.chain import SnapshotChain
from target.snapshots.copy_on_write import measure_map
from target.snapshots.side_file import SideFileDamaged
from target.snapshots.snapshot_volume import SnapshotVolume
from target.volumes.memory_volume import MemoryVolume
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeSideFiles, Power

pytestmark = pytest.mark.sample("one case")

POINT_BYTES = 5 * REGION_BYTES + 12 * 512  # the last region is short
SIZE_BYTES = 7 * REGION_BYTES  # the volume has grown
HOLE = 2
REGIONS = range(6)


class Point:
    """An ``Image`` with random data in all regions but ``HOLE``."""

    def __init__(self, power: Power) -> None:
        self._power = power
        self.data = bytearray(power.random.randbytes(POINT_BYTES).ljust(SIZE_BYTES, b"\0"))
        self.data[HOLE * REGION_BYTES : (HOLE + 1) * REGION_BYTES] = bytes(REGION_BYTES)
        self.damaged: set[int] = set()

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        return [(each, each + 1) for each in regions if each != HOLE]

    async def read(self, regions: list[int]) -> bytes:
        await self._power.step()
        if self.damaged.intersection(regions):
            raise UserError("a region is damaged")
        return b"".join(self.data[each * REGION_BYTES : (each + 1) * REGION_BYTES] for each in regions)

    async def hash(self, regions: list[int]) -> dict[int, bytes]:
        raise AssertionError("nothing is compared")

    async def write(self, regions: list[int], data: bytes | None) -> None:
        raise AssertionError("a point never changes")

    def release(self, regions: DirtyBitmap) -> None:
        raise AssertionError("any region may be read again")


class Bench:
    def __init__(self, seed: int = 0) -> None:
        self.power = Power(seed)
        self.point = Point(self.power)
        self.store = FakeDisk(SIZE_BYTES, delay=self.power.step)
        self.store.enable_fast_path()
        self.map = FakeDisk(measure_map(POINT_BYTES), delay=self.power.step)
        self.space = FakeSideFiles(self.power)

    def make(self, identity: str = "own") -> BackedVolume:
        return BackedVolume(self.store, self.map, identity, POINT_BYTES, lambda: self.point, self.space)

    async def create(self) -> BackedVolume:
        volume = self.make()
        await volume.format()
        return volume

    async def restart(self) -> BackedVolume:
        self.power.cut(self.store)
        self.power.cut(self.map)
        volume = self.make()
        await volume.load()
        return volume


async def flatten(volume: BackedVolume) -> None:
    data = await volume.list_missing_data()
    for region in REGIONS:
        await volume.fill(range(region, region + 1), is_zeros=region not in data)


async def change(volume: BackedVolume, model: bytearray, span: range, choices: random.Random) -> None:
    """Write or unmap a random part of the blocks ``span``, and apply that to ``model``."""
    first, last = sorted(choices.choices(span, k=2))
    offset = first * 512
    length = (last - first + 1) * 512
    data = choices.randbytes(length) if choices.random() < 0.7 else bytes(length)
    if not any(data):
        await volume.unmap(offset, length)
    elif not volume.write_now([(offset, data)]):
        await volume.write(offset, data)
    model[offset : offset + length] = data


@pytest.mark.parametrize("seed", range(20))
async def test_concurrent_changes_and_flattening_keep_all_data(seed: int) -> None:
    bench = Bench(seed)
    volume = await bench.create()
    model = bytearray(bench.point.data)
    blocks = range(SIZE_BYTES // 512)
    spans = [blocks[start : start + 150] for start in blocks[::150]]  # neighbours share regions

    async def use(span: range) -> None:
        for _ in range(2):
            await change(volume, model, span, bench.power.random)
            start = span.start * 512
            assert bytes(await volume.read(start, len(span) * 512)) == model[start : span.stop * 512]

    await asyncio.gather(flatten(volume), *map(use, spans))
    assert volume.is_complete and bench.store.contents() == model


@pytest.mark.parametrize("seed", range(60))
async def test_power_loss_keeps_flushed_writes_and_the_rest_of_the_point(seed: int) -> None:
    bench = Bench(seed)
    volume = await bench.create()
    flushed: set[int] = set()

    async def write_one_block_per_region() -> None:
        for region in reversed(REGIONS):
            await volume.write(region * REGION_BYTES, b"w" * 512, fua=bool(region % 2))
            if not region % 2:
                await volume.flush()
            flushed.add(region)

    _ = asyncio.gather(write_one_block_per_region(), flatten(volume), return_exceptions=True)
    for _ in range(bench.power.random.randrange(80)):
        await asyncio.sleep(0)
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    volume = await bench.restart()
    found = bytes(await volume.read(0, SIZE_BYTES))
    expected = bytearray(bench.point.data)
    for region in REGIONS:
        if region in flushed or found.startswith(b"w" * 512, region * REGION_BYTES):
            expected[region * REGION_BYTES : region * REGION_BYTES + 512] = b"w" * 512
    assert found == expected
    await flatten(volume)
    assert bench.store.contents() == expected


async def test_only_regions_of_the_store_use_the_fast_path() -> None:
    volume = await Bench().create()
    assert volume.has_fast_path
    await volume.write(0, bytes(512))
    for offset, is_fast in ((512, True), (REGION_BYTES - 512, False), (POINT_BYTES, True), (POINT_BYTES - 512, False)):
        assert (volume.read_now(offset, 1024) is not None) is is_fast
        assert volume.write_now([(offset, bytes(1024))]) is is_fast


@pytest.mark.parametrize("is_slow", [False, True])
async def test_unmap_is_slow_if_that_of_the_store_is(is_slow) -> None:
    bench = Bench()
    bench.store.is_unmap_slow = lambda is_first_piece: is_slow
    backed = await bench.create()
    volume = SnapshotVolume(backed, SnapshotChain("v", backed, bench.space))
    assert volume.is_unmap_slow(is_first_piece=False) is is_slow


async def test_holes_of_the_point_are_reported_as_unmapped() -> None:
    volume = await Bench().create()
    (data,) = await volume.block_status(REGION_BYTES + 512, 2 * REGION_BYTES)
    (hole,) = await volume.block_status(HOLE * REGION_BYTES + 512, 2 * REGION_BYTES)
    assert [(each.is_mapped, each.length_bytes + 512) for each in (data, hole)] == [
        (True, REGION_BYTES),
        (False, REGION_BYTES),
    ]


async def test_damaged_region_fails_until_it_is_overwritten_completely() -> None:
    bench = Bench()
    volume = await bench.create()
    bench.point.damaged = {1}
    for attempt in (volume.read(REGION_BYTES, 512), volume.write(REGION_BYTES, bytes(512)), volume.fill(REGIONS)):
        with pytest.raises(MediumFailure, match="damaged"):
            await attempt
    assert await volume.read(0, REGION_BYTES) == bench.point.data[:REGION_BYTES]
    await volume.write(REGION_BYTES, b"w" * REGION_BYTES)
    await volume.fill(REGIONS)
    assert bench.store.contents(REGION_BYTES, REGION_BYTES) == b"w" * REGION_BYTES


async def test_remains_of_a_failed_write_never_appear_in_a_hole() -> None:
    bench = Bench()
    volume = await bench.create()
    bench.map.fail("write")
    with suppress(MediumFailure):
        await volume.write(HOLE * REGION_BYTES, b"w" * 512)
    bench.map.repair()
    await flatten(volume)
    assert bench.store.contents() == bench.point.data


async def test_first_write_without_space_changes_nothing() -> None:
    bench = Bench()
    volume = await bench.create()
    await volume.write(0, b"w" * 512)
    bench.space.is_full = True
    await volume.write(512, b"w" * 512)
    with pytest.raises(SpaceExhausted):
        await volume.write(REGION_BYTES, b"w" * REGION_BYTES)
    assert await volume.read(0, SIZE_BYTES) == b"w" * 1024 + bench.point.data[1024:]


async def test_map_of_another_store_is_rejected() -> None:
    bench = Bench()
    await bench.create()
    with pytest.raises(SideFileDamaged):
        await bench.make("other").load()


async def test_map_of_a_large_volume_is_sparse_in_memory_and_takes_one_write_for_a_long_run() -> None:
    size_bytes = 1 << 40
    store = MemoryVolume(size_bytes)
    map_file = MemoryVolume(measure_map(size_bytes))
    make = partial(BackedVolume, store, map_file, "own", size_bytes, lambda: Point(Power(0)), None)
    volume = make()
    await volume.format()
    missing = volume.list_missing()

    with patch.object(map_file, "write", wraps=map_file.write) as write:
        for run in (range(4095, 4097), range(3, 20_000), range(missing.region_count)[-2:]):
            await volume.fill(run, is_zeros=True)
            missing.clear_range(run)
    assert write.await_count == 3

    tracemalloc.start()
    restarted = make()
    await restarted.load()
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < map_file.size_bytes // 4
    assert restarted.list_missing().compress() == missing.compress()
