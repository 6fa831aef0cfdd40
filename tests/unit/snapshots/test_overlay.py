"""The overlay of a writable export, against a model and across power losses."""

import asyncio
import random
from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotExport
from storage_model.volume import SpaceExhausted
from target.array.snapshots.snapshot_exports import ExportedVolume
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

pytestmark = pytest.mark.sample("one case")

BLOCKS = 4 * REGION_BYTES // 512 + 24  # the last region is short
SIZE = BLOCKS * 512
EXPORTS = {"db": SnapshotExport("iqn.2026-11.org.example:drill", 255, "5" * 32, quota_bytes=5 * REGION_BYTES)}


class Bench:
    """A volume whose first half has data, with the exported snapshot 1."""

    def __init__(self, seed: int = 0) -> None:
        self.power = Power(seed)
        self.base = FakeDisk(SIZE, delay=self.power.step)
        self.store = FakeSideFiles(self.power)
        self.catalog = FakeCatalog(self.power)
        self.original = (b"o" * (SIZE // 2)).ljust(SIZE, b"\0")

    async def start(self) -> None:
        self.snapshots = ArraySnapshots(self.catalog, lambda: 1.0, lambda seconds: asyncio.sleep(0))
        self.live = await self.snapshots.attach("db", self.base, self.store)

    async def export(self, exports: dict[str, SnapshotExport] = EXPORTS) -> ExportedVolume:
        await self.start()
        await self.live.write(0, self.original[: SIZE // 2])
        await self.snapshots.export(await self.snapshots.create(["db"], "db", "one"), exports)
        return self.open_export()

    def open_export(self) -> ExportedVolume:
        chain = self.live.chain
        return ExportedVolume(self.snapshots.table.list_records()[0], 512, chain, chain.overlays.get(1), lambda: "")

    async def lose_power(self) -> None:
        for file in (self.base, *self.store.files.values()):
            self.power.cut(file)
        await self.start()


async def check_holes(volume: ExportedVolume, expected: bytes | bytearray) -> int:
    """Check that the reported holes are zeros, and return their size."""
    offset = holes = 0
    while offset < SIZE:
        (extent,) = await volume.block_status(offset, SIZE - offset)
        if not extent.is_mapped:
            assert not any(expected[offset : offset + extent.length_bytes])
            holes += extent.length_bytes
        offset += extent.length_bytes
    assert offset == SIZE
    return holes


@pytest.mark.parametrize("seed", range(30))
async def test_concurrent_writes_match_a_model_and_flushed_ones_survive_a_power_loss(seed: int) -> None:
    bench = Bench(seed)
    draw = random.Random(seed)
    volume = await bench.export()
    model = bytearray(bench.original)
    for step in range(1, 7):
        before = bytes(model)
        cuts = [512 * each for each in sorted(draw.sample(range(BLOCKS + 1), 6))]
        changes = [bench.live.write(cuts[0], b"L" * 512), bench.live.unmap(cuts[1], cuts[2] - cuts[1])]
        for start, stop in zip(cuts[::2], cuts[1::2], strict=True):
            data = bytes([draw.choice([0, step, step])]) * min(stop - start, draw.choice([512, 4096, SIZE]))
            model[start : start + len(data)] = data
            changes.append(volume.write(start, data) if data[0] else volume.unmap(start, len(data)))
        await asyncio.gather(*changes)
        assert await volume.read(0, SIZE) == model
        await check_holes(volume, model)
        if draw.random() < 0.5:
            await volume.flush()
            before = bytes(model)
        await bench.lose_power()
        volume = bench.open_export()
        found = bytes(await volume.read(0, SIZE))
        assert all(found[at] in (before[at], model[at]) for at in range(0, SIZE, 512))
        model[:] = found
    assert await bench.live.chain.read(1, 0, SIZE) == bench.original


async def test_holes_of_the_snapshot_are_reported_unless_the_volume_has_changed_there() -> None:
    bench = Bench()
    volume = await bench.export()
    assert await check_holes(volume, bench.original) == SIZE // 2
    await bench.live.unmap(0, REGION_BYTES)
    await bench.live.write(3 * REGION_BYTES, b"L" * REGION_BYTES)
    assert await check_holes(volume, bench.original) == SIZE // 2 - REGION_BYTES


async def test_full_disk_fails_the_write_and_keeps_the_snapshot() -> None:
    bench = Bench()
    volume = await bench.export()
    bench.store.is_full = True
    with pytest.raises(SpaceExhausted):
        await volume.write(0, b"x" * 512)
    assert await volume.read(0, SIZE) == bench.original


async def test_writes_beyond_the_quota_fail_even_if_they_are_concurrent() -> None:
    bench = Bench()
    volume = await bench.export({"db": replace(EXPORTS["db"], quota_bytes=2 * REGION_BYTES)})
    writes = (volume.write(region * REGION_BYTES, b"x" * 512) for region in range(3))
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert sorted(isinstance(each, SpaceExhausted) for each in outcomes) == [False, False, True]
    await volume.write(outcomes.index(None) * REGION_BYTES + 512, b"y" * 512)


async def test_invalidation_ends_the_export_and_deletes_the_overlay() -> None:
    bench = Bench()
    volume = await bench.export()
    await volume.write(0, b"x" * 512)
    await bench.snapshots.invalidate("db", "sanitized")
    assert (bench.store.files, bench.snapshots.table.list_records()[0].export) == ({}, None)
    for offset in (0, REGION_BYTES):
        with pytest.raises(SnapshotLost):
            await volume.read(offset, 512)
    await bench.snapshots.delete(1)


async def test_exported_snapshot_is_deleted_only_after_the_unexport() -> None:
    bench = Bench()
    await bench.export()
    with pytest.raises(UserError, match=r"exported to .*:drill; first run pairvol snapshot unexport db one$"):
        await bench.snapshots.delete(1)
    bench.store.can_delete = False
    with pytest.raises(Exception, match="read-only file system"):
        await bench.snapshots.unexport(1)
    bench.store.can_delete = True
    await bench.lose_power()
    assert list(bench.store.files) == [1]
    await bench.snapshots.delete(1)


@pytest.mark.parametrize("offset", [None, 0, 512])
async def test_missing_or_damaged_overlay_is_not_opened(offset: int | None) -> None:
    bench = Bench()
    await bench.export()
    if offset is None:
        del bench.store.files[-1]
    else:
        await bench.store.files[-1].write(offset, b"?" * 512, fua=True)
    await bench.lose_power()
    assert bench.live.chain.overlays.get(1) is None
    assert await bench.live.chain.read(1, 0, SIZE) == bench.original
