"""A bad block of a volume without a peer costs its snapshots and its backups only that region."""

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure
from target.snapshots.interfaces import RegionLost
from target.snapshots.rollback import SnapshotRollback
from tests.support.snapshot_storage import SIZE_BYTES, Bench, block, make_bench
from tests.support.vault_bench import VaultBench

BAD_OFFSET = REGION_BYTES + 8192


@pytest.fixture
async def bench() -> Bench:
    """The snapshots 1 and 2 have lost the second region, and 3 has it."""
    bench = await make_bench()
    bench.disk.fail("read", at=BAD_OFFSET)
    await bench.volume.write(BAD_OFFSET, block(7))
    bench.disk.repair()
    await bench.create("3")
    return bench


async def test_overwritten_bad_block_costs_only_its_region_also_after_a_merge_and_a_restart(bench: Bench) -> None:
    lost = ((REGION_BYTES, 2 * REGION_BYTES),)
    assert [each.lost for each in bench.snapshots.table.list_records()] == [lost, lost, ()]
    await bench.snapshots.delete(2)
    await bench.start()
    with pytest.raises(RegionLost):
        await bench.read(1, REGION_BYTES)
    assert (await bench.read(1), await bench.read(3, BAD_OFFSET)) == (block(1), block(7))
    assert bench.states == ["valid", "valid"]


async def test_restore_returns_all_but_the_lost_region(bench: Bench) -> None:
    await SnapshotRollback(bench.snapshots).run(1)
    assert bench.disk.contents() == block(1).ljust(SIZE_BYTES, b"\0")


async def test_bad_block_in_a_preserved_region_does_not_fail_a_read_of_the_snapshot() -> None:
    bench = await make_bench()
    bench.disk.fail("read", at=8192)
    assert await bench.volume.chain.read(2, 0, SIZE_BYTES) == block(2).ljust(SIZE_BYTES, b"\0")


async def test_backup_lists_an_unreadable_region_as_missing_until_it_is_readable() -> None:
    bench = await VaultBench().start()
    source = bench.source
    await source.volume.write(BAD_OFFSET, block(2))
    first = await bench.back_up()
    await source.volume.write(0, block(3))
    await source.volume.write(BAD_OFFSET, block(4))
    source.disk.fail("read", at=BAD_OFFSET)
    for _ in range(2):
        damaged = await bench.back_up()
        assert damaged.damaged == {"v": ((REGION_BYTES, REGION_BYTES),)} and damaged.is_as_sent
    await bench.restart()
    assert (await bench.verify())[-1] == damaged
    with pytest.raises(UserError, match="is damaged"):
        await bench.restore(damaged)
    assert (await bench.salvage(damaged))[0] == block(3).ljust(SIZE_BYTES, b"\0")
    assert (await bench.restore(first))[BAD_OFFSET : BAD_OFFSET + 512] == block(2)
    source.disk.repair()
    assert await bench.restore(await bench.back_up()) == source.disk.contents()


async def test_dead_disk_adds_no_recovery_point() -> None:
    bench = await VaultBench().start()
    await bench.source.volume.write(0, b"x" * SIZE_BYTES)
    bench.source.disk.fail("read")
    with pytest.raises(MediumFailure, match="seems to have failed"):
        await bench.back_up()
    assert not await bench.list_points()
