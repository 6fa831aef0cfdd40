"""Transfers between a source and a vault whose disks misbehave."""

from functools import partial

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure
from target.model.backup.protocol import HASH, LIST, READ, ListRequest, RegionsRequest
from target.snapshots.side_file import SideFileDamaged
from tests.support.snapshot_storage import SIZE_BYTES, block, flip_bit
from tests.support.vault_bench import VaultBench
from tests.support.virtual_time import until_idle


@pytest.fixture
async def bench() -> VaultBench:
    return await VaultBench().start()


async def test_writes_that_the_source_has_lost_unnoticed_give_no_point(bench: VaultBench) -> None:
    bench.source.disk.power_cut()
    bench.source.disk.fail("flush")
    with pytest.raises(MediumFailure):
        await bench.back_up()
    assert not bench.vault.list_points()


async def test_snapshot_of_a_transfer_is_deleted_after_a_catalog_error(bench: VaultBench) -> None:
    bench.target.disk.on_call = lambda call: setattr(bench.source.catalog, "is_broken", True)
    await bench.back_up()
    assert bench.source.states == ["valid"]
    bench.source.catalog.is_broken = False
    await until_idle()
    assert not bench.source.states and not bench.source.store.files


async def test_data_that_differs_from_its_digest_is_not_restored(bench: VaultBench) -> None:
    point = await bench.back_up()
    read = bench.vault.handlers[READ]

    async def damage_and_read(request: RegionsRequest) -> object:
        await flip_bit(bench.target.disk, 0)
        return await read(request)

    bench.vault.handlers[READ] = damage_and_read
    with pytest.raises(UserError, match="is damaged"):
        await bench.restore(point)


async def test_reported_damage_is_repaired_before_the_vault_has_verified_it(bench: VaultBench) -> None:
    point = await bench.back_up()
    disk = bench.target.disk
    await flip_bit(disk, 0)
    with pytest.raises(UserError, match="is damaged"):
        await bench.restore(point)
    disk.hold("read", times=1)
    await disk.until_held("read")
    assert await bench.restore(await bench.back_up()) == bench.source.disk.contents()
    disk.calls.clear()
    await bench.back_up()
    assert not disk.calls_of("read"), "the next transfer is incremental again"
    await bench.vault.stop()


async def test_damage_in_a_deleted_point_reaches_only_the_points_that_share_the_region(bench: VaultBench) -> None:
    target = bench.target
    contents = []
    for number, region in enumerate((0, 0, 1, 1, 0), 1):  # the points 2 to 4 share region 0, in the file of point 4
        bench.clock = partial(float, number)
        await bench.source.volume.write(region * REGION_BYTES, block(number))
        await bench.back_up()
        contents.append(bench.source.disk.contents())
    await flip_bit(target.store.files[4], target.store.files[4].size_bytes - SIZE_BYTES)
    await target.snapshots.delete(4)

    points = (await bench.vault.call(LIST, ListRequest("v"))).points
    assert [bool(each.problem) for each in points] == [False, True, True, False]
    await target.snapshots.delete(3)
    assert [await bench.restore(points[each]) for each in (0, -1)] == [contents[0], contents[-1]]
    await target.start()
    assert await target.read(2, REGION_BYTES) == block(0), "an export can salvage the other regions"
    with pytest.raises(SideFileDamaged):
        await target.read(2)


async def test_repeated_regions_are_rejected(bench: VaultBench) -> None:
    with pytest.raises(ValueError, match="do not ascend"):
        await bench.vault.call(HASH, RegionsRequest("v", (await bench.back_up()).id, "v", [0, 1, 1]))
