"""Failures that coincide with a merge, a close or a start. Afterwards, a snapshot is either correct or invalid."""

import asyncio
from collections.abc import Sequence
from unittest.mock import AsyncMock, patch

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import InTransition, MediumFailure
from target.snapshots.memory_store import MemorySideFiles
from target.snapshots.rollback import SnapshotRollback
from target.volumes.memory_volume import MemoryVolume
from tests.support.snapshot_storage import Bench, FakeCatalog, block, flip_bit, make_bench


@pytest.fixture
async def bench() -> Bench:
    return await make_bench()


class Gate:
    """A replacement for a method of ``owner``. It waits until the gate is opened, and then calls the method."""

    def __init__(self, owner: object, method: str) -> None:
        self._then = getattr(owner, method)
        setattr(owner, method, self)
        self.reached = asyncio.Event()
        self.opened = asyncio.Event()

    async def __call__(self, *arguments: object) -> object:
        self.reached.set()
        await self.opened.wait()
        return await self._then(*arguments)


async def run_loop() -> None:
    for _ in range(200):
        await asyncio.sleep(0)


async def test_copy_that_fails_during_a_merge_does_not_overwrite_the_older_snapshot(bench: Bench) -> None:
    await bench.create("3")
    bench.disk.hold("read")
    bench.disk.fail("read", InTransition("the server is down"))
    write = asyncio.create_task(bench.volume.write(0, block(4)))
    await bench.disk.until_held("read")
    await bench.snapshots.delete(3, wait=False)
    await run_loop()
    bench.disk.release()
    await asyncio.gather(write, return_exceptions=True)
    bench.disk.repair()
    await bench.settle()
    await bench.volume.write(0, block(4))
    assert await bench.read(2) == block(2)


async def test_merge_is_repeated_if_its_bits_were_not_flushed(bench: Bench) -> None:
    await bench.check_volume_works()
    await bench.disk.flush()
    older = bench.store.files[1]
    older.fail("flush", after=1, times=1)
    with pytest.raises(MediumFailure):
        await bench.snapshots.delete(2)
    await bench.snapshots.delete(2)
    older.power_cut()
    await bench.start()
    assert await bench.read(1, REGION_BYTES) == block(0)


async def test_crash_while_a_merging_snapshot_is_dropped_invalidates_the_older_one(bench: Bench) -> None:
    await bench.check_volume_works()
    gate = Gate(bench.store, "delete")
    tasks = [asyncio.create_task(bench.snapshots.invalidate("v", "bad disk"))]
    await gate.reached.wait()
    tasks.append(asyncio.create_task(bench.snapshots.delete(2)))
    await run_loop()
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()
    await bench.settle()
    del bench.store.delete, bench.store.files[2]
    await bench.start()
    assert bench.states[0] == "invalid"
    await bench.settle()


async def test_crash_during_the_start_does_not_leave_a_dependent_snapshot_valid(bench: Bench) -> None:
    async def save_and_crash(changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        await FakeCatalog.save_snapshots(bench.catalog, changed, removed)
        raise MediumFailure("the power is lost")

    await flip_bit(bench.store.files[2], 8)
    with patch.object(bench.catalog, "save_snapshots", save_and_crash), pytest.raises(MediumFailure):
        await bench.start()
    await bench.start()
    assert bench.states == ["invalid", "invalid"]


async def test_unknown_side_file_in_the_chain_invalidates_the_older_snapshots(bench: Bench) -> None:
    await bench.create("3")
    del bench.catalog.records[2, "v"]
    await bench.start()
    assert bench.states == ["invalid", "valid"]


async def test_volume_that_has_shrunk_loses_its_snapshots(bench: Bench) -> None:
    bench.disk._size_bytes -= REGION_BYTES
    await bench.start()
    assert bench.states == ["invalid", "invalid"] and "has shrunk" in bench.problem


async def test_read_in_flight_at_the_close_does_not_invalidate_snapshots(bench: Bench) -> None:
    file = bench.store.files[2]
    file.hold("read")
    file.fail("read", MediumFailure("the file is closed"))
    read = asyncio.create_task(bench.read(2))
    await file.until_held("read")
    await bench.snapshots.detach("v")
    file.release()
    with pytest.raises(MediumFailure):
        await read
    assert bench.states == ["valid", "valid"] and list(bench.store.files) == [1, 2]


async def test_snapshot_fails_if_its_volume_is_replaced_meanwhile(bench: Bench) -> None:
    gate = Gate(bench.store, "create")
    creation = asyncio.create_task(bench.create("3"))
    await gate.reached.wait()
    await bench.snapshots.attach("v", MemoryVolume(bench.disk.size_bytes), MemorySideFiles(), problem="replaced")
    gate.opened.set()
    with pytest.raises(UserError, match="was replaced"):
        await creation
    await bench.settle()
    assert bench.states == ["invalid", "invalid"]


async def test_unmap_overwrites_lost_writes_in_a_hole(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(bench.disk), "has_lost_writes", True)
    vars(bench.disk).update(clear_lost_writes=lambda: True, unmap=(unmap := AsyncMock()))
    await bench.start()
    await bench.volume.unmap(0, bench.disk.size_bytes)
    unmap.assert_awaited_once_with(0, bench.disk.size_bytes)


async def test_snapshot_taken_while_a_restore_is_prepared_does_not_get_its_marker() -> None:
    bench = await make_bench()
    before = bench.disk.contents()

    async def prepare() -> None:
        await bench.create("3")

    await SnapshotRollback(bench.snapshots).begin(1, prepare)
    await SnapshotRollback(bench.snapshots).run(1)
    assert await bench.volume.chain.read(3, 0, len(before)) == before
