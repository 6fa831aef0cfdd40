"""Snapshots on storage that is full, broken or damaged. A user's snapshots stay, and no wrong data is served."""

import asyncio

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind
from storage_model.volume import InTransition, MediumFailure, SpaceExhausted, VolumeError
from target.snapshots.interfaces import RegionLost
from target.snapshots.rollback import SnapshotRollback
from tests.support.fake_disk import FakeDisk, Operation
from tests.support.snapshot_storage import Bench, FakeSideFiles, Power, block, flip_bit, make_bench

pytestmark = pytest.mark.sample("one case")

BITMAP_AT = 0
ENTRIES_AT = REGION_BYTES
DATA_AT = 2 * REGION_BYTES


@pytest.fixture
async def bench() -> Bench:
    return await make_bench()


async def test_full_store_refuses_a_snapshot_and_keeps_the_others(bench: Bench) -> None:
    bench.store.is_full = True
    with pytest.raises(SpaceExhausted):
        await bench.create("3")
    await bench.volume.write(512, block(4))  # its region has been copied
    await bench.settle()
    assert bench.states == ["valid", "valid"]


@pytest.mark.parametrize("method", ["write", "flush"])
async def test_failed_side_file_fails_the_write_and_keeps_the_snapshots(bench: Bench, method: Operation) -> None:
    bench.store.files[2].fail(method, MediumFailure("bad disk", offset_bytes=DATA_AT))
    with pytest.raises(MediumFailure, match="a copy to a snapshot has failed: bad disk") as failure:
        await bench.volume.write(REGION_BYTES, block(9))
    assert failure.value.offset_bytes is None and await bench.disk.read(REGION_BYTES, 512) == block(0)
    await bench.volume.write(512, block(4))  # its region has been copied

    bench.store.files[2].repair()
    await bench.check_volume_works()
    await bench.start()
    assert bench.states == ["valid", "valid"] and await bench.read(1, REGION_BYTES) == block(0)


async def test_deleting_the_snapshots_of_a_failed_side_file_lets_writes_continue(bench: Bench) -> None:
    for method in ("read", "write", "flush"):
        bench.store.files[2].fail(method)
    for number in (1, 2):
        await bench.snapshots.delete(number)
    await bench.check_volume_works()


async def fail_only_image(bench: Bench) -> None:
    """Replace the snapshots with a resync image, whose side file fails."""
    for number in (1, 2):
        await bench.snapshots.delete(number)
    number = await bench.snapshots.create(["v"], "v", "image", SnapshotKind.RESYNC)
    bench.store.files[number].fail("write", MediumFailure("bad disk"))


async def test_unavailable_volume_fails_the_write_and_keeps_the_snapshots(bench: Bench) -> None:
    bench.disk.fail("read", InTransition("the server is down"), times=1)
    with pytest.raises(InTransition):
        await bench.volume.write(REGION_BYTES, block(9))
    await bench.check_volume_works()
    assert await bench.read(1, REGION_BYTES) == block(0)


@pytest.mark.parametrize("broken", ["catalog", "store"])
async def test_loss_is_durable_if_either_the_catalog_or_the_store_works(bench: Bench, broken: str) -> None:
    await fail_only_image(bench)
    bench.catalog.is_broken = broken == "catalog"
    bench.store.can_delete = broken != "store"
    await bench.check_volume_works()
    bench.catalog.is_broken = False
    await bench.start()
    assert bench.states == ["invalid"]


async def test_write_fails_while_the_loss_cannot_be_recorded(bench: Bench) -> None:
    """After a restart, the image would be served with the new data."""
    await fail_only_image(bench)
    bench.catalog.is_broken = True
    bench.store.can_delete = False
    for _ in range(2):
        with pytest.raises(VolumeError):
            await bench.volume.write(REGION_BYTES, block(9))
    assert await bench.disk.read(REGION_BYTES, 512) == block(0)
    bench.catalog.is_broken = False
    await bench.check_volume_works()
    await bench.start()
    assert bench.states == ["invalid"]


@pytest.mark.parametrize("offset_bytes", [ENTRIES_AT, ENTRIES_AT + 4, DATA_AT + 600], ids=["kind", "checksum", "data"])
async def test_damaged_region_is_not_served_and_the_rest_remains(bench: Bench, offset_bytes: int) -> None:
    await flip_bit(bench.store.files[1], offset_bytes)
    with pytest.raises(RegionLost):
        await bench.read(1)
    await bench.check_volume_works()
    assert bench.states == ["valid", "valid"] and list_lost(bench) == [[(0, REGION_BYTES)], []]
    assert await bench.read(1, REGION_BYTES) == block(0) and await bench.read(2) == block(2)


def list_lost(bench: Bench) -> list[list[tuple[int, int]]]:
    return [list(each.lost) for each in bench.snapshots.table.list_records()]


async def test_snapshot_survives_transient_read_error(bench: Bench) -> None:
    bench.store.files[1].fail("read", MediumFailure("timeout"), times=1)
    with pytest.raises(MediumFailure):
        await SnapshotRollback(bench.snapshots).run(1)
    assert bench.states == ["valid", "valid"] and await bench.read(1) == block(1)


async def test_restore_that_finds_damage_changes_nothing(bench: Bench) -> None:
    await flip_bit(bench.store.files[1], DATA_AT)
    before = await bench.disk.read(0, 512)
    with pytest.raises(UserError, match="snapshot 1 has turned out to be damaged"):
        await SnapshotRollback(bench.snapshots).run(1)
    assert bench.states == ["valid", "valid"] and await bench.disk.read(0, 512) == before
    await bench.check_volume_works()


async def test_damage_is_not_merged_into_an_older_snapshot(bench: Bench) -> None:
    await bench.check_volume_works()
    await flip_bit(bench.store.files[2], ENTRIES_AT + 8)
    await bench.snapshots.delete(2)
    await bench.start()
    assert list_lost(bench) == [[(REGION_BYTES, 2 * REGION_BYTES)]] and await bench.read(1) == block(1)
    with pytest.raises(RegionLost):
        await bench.read(1, REGION_BYTES)


@pytest.mark.parametrize("damage", ["bitmap", "truncated", "missing", "swapped"])
async def test_unusable_side_file_invalidates_the_older_snapshots_at_startup(bench: Bench, damage: str) -> None:
    await bench.create("3")
    files = bench.store.files
    if damage == "bitmap":
        await flip_bit(files[2], BITMAP_AT + 8)
    elif damage == "truncated":
        files[2]._size_bytes -= 512
    elif damage == "missing":
        del files[2]
    else:
        files[2] = files[1]
    await bench.start()
    await bench.check_volume_works()
    assert bench.states == ["invalid", "invalid", "valid"] and "side file of snapshot 2 is" in bench.problem
    assert list(files) == [3] and await bench.read(3, REGION_BYTES) == block(0)


async def test_unreadable_side_file_fails_the_start_and_deletes_nothing(bench: Bench) -> None:
    bench.store.files[2].fail("read", MediumFailure("bad disk"))
    with pytest.raises(MediumFailure, match="bad disk"):
        await bench.start()
    assert bench.states == ["valid", "valid"] and list(bench.store.files) == [1, 2]


@pytest.mark.parametrize("is_readable", [True, False])
async def test_catalog_that_lacks_a_newer_snapshot_invalidates_the_others(bench: Bench, is_readable: bool) -> None:
    del bench.catalog.records[2, "v"]
    if not is_readable:
        bench.store.files[2].fail("read", MediumFailure("bad disk"))
    await bench.start()
    assert bench.states == ["invalid"] and "restored from a backup" in bench.problem and not bench.store.files


async def test_delete_that_lacks_space_keeps_the_older_snapshot_and_can_be_repeated(bench: Bench) -> None:
    await bench.check_volume_works()
    bench.store.files[1].fail("write", SpaceExhausted("the disk is full"), times=1)
    with pytest.raises(SpaceExhausted):
        await bench.snapshots.delete(2)
    assert await bench.read(1, REGION_BYTES) == block(0)
    await bench.snapshots.delete(2)
    assert list(bench.store.files) == [1] and await bench.read(1, REGION_BYTES) == block(0)


async def test_stalled_write_fails_the_snapshot_and_ends_the_pause(bench: Bench) -> None:
    bench.disk.hold("write", times=1)
    stalled = asyncio.create_task(bench.volume.write(0, block(3)))
    await bench.disk.until_held("write")
    with pytest.raises(UserError, match="writes in flight did not finish"):
        await bench.create("3")
    await bench.check_volume_works()
    bench.disk.release()
    await stalled
    await bench.settle()
    assert bench.states == ["valid", "valid"] and list(bench.store.files) == [1, 2]


@pytest.mark.parametrize("steps", range(1, 60, 4))
async def test_cancelled_create_leaves_nothing_behind(bench: Bench, steps: int) -> None:
    tasks = [asyncio.create_task(bench.create("3")), asyncio.create_task(bench.check_volume_works())]
    for _ in range(steps):
        await asyncio.sleep(0)
    is_cancelled = tasks[0].cancel()
    await tasks[1]
    await bench.settle()
    numbers = [1, 2] if is_cancelled else [1, 2, 3]
    assert list(bench.store.files) == [number for number, _ in bench.catalog.records] == numbers
    assert await bench.read(1) == block(1) and await bench.read(2, REGION_BYTES) == block(0)


async def test_cancelled_write_does_not_cancel_the_copy_that_another_waits_for(bench: Bench) -> None:
    first, second = (asyncio.create_task(bench.volume.write(REGION_BYTES + at, block(9))) for at in (0, 512))
    await asyncio.sleep(0)
    first.cancel()
    await second
    assert await bench.read(2, REGION_BYTES + 512) == block(0)


async def test_write_after_the_close_does_not_invalidate_snapshots(bench: Bench) -> None:
    await bench.snapshots.detach("v")
    with pytest.raises(MediumFailure, match="closed"):
        await bench.volume.write(REGION_BYTES, block(9))
    assert bench.states == ["valid", "valid"]


async def test_snapshot_cannot_be_deleted_while_it_waits_for_writes_in_flight(bench: Bench) -> None:
    is_writing = True
    bench.volume = await bench.snapshots.attach("v", bench.disk, bench.store, is_writing_now=lambda: is_writing)
    bench.changed.clear()
    creation = asyncio.create_task(bench.create("3"))
    await bench.changed.wait()
    with pytest.raises(UserError, match="snapshot 3 is being created"):
        await bench.snapshots.delete(3)
    is_writing = False
    assert await bench.read(await creation) == block(3)


async def test_stalled_side_file_does_not_delay_the_snapshot_of_another_volume(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    power = Power(0)
    stalled = asyncio.Event()
    resumed = asyncio.Event()

    async def stall(length_bytes: int) -> None:
        stalled.set()
        await resumed.wait()

    await bench.snapshots.attach("other", FakeDisk(bench.disk.size_bytes, delay=power.step), FakeSideFiles(power))
    monkeypatch.setattr(bench.store, "check_space", stall)
    waiting = asyncio.create_task(bench.create("late"))
    await stalled.wait()
    async with asyncio.timeout(5):
        assert await bench.snapshots.create(["other"], "other", "now") == 4
    resumed.set()
    assert await waiting == 3
