"""Transfers between a source and a vault whose disks misbehave."""

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import download, verify_points
from target.backup.model.protocol import HASH, RegionsRequest
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import SIZE_BYTES, block
from tests.support.vault_bench import VaultBench, as_image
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
    bench.files.on_change = lambda: setattr(bench.source.catalog, "is_broken", True)
    await bench.back_up()
    assert bench.source.states == ["valid"]
    bench.source.catalog.is_broken = False
    await until_idle()
    assert not bench.source.states and not bench.source.store.files


async def test_changed_region_is_read_once(bench: VaultBench) -> None:
    await bench.back_up()
    await bench.source.volume.write(0, block(2))
    bench.source.disk.calls.clear()
    point = await bench.back_up()
    assert [call.length_bytes for call in bench.source.disk.calls_of("read")] == [REGION_BYTES]
    assert await bench.restore(point) == bench.source.disk.contents()


async def test_hosts_wait_only_for_the_regions_that_the_transfer_has_yet_to_read(bench: VaultBench) -> None:
    def list_preserved() -> list[int]:
        offsets = range(0, SIZE_BYTES, REGION_BYTES)
        return [each for each in offsets if source.volume.must_wait([(each, 512)])]

    source = bench.source
    await bench.back_up()
    await until_idle()
    await source.volume.write(REGION_BYTES, block(2))
    at_read: list[list[int]] = []
    at_vault: list[list[int]] = []
    source.disk.on_call = lambda call: at_read.append(list_preserved()) if call.operation == "read" else None
    bench.files.on_change = lambda: at_vault.append(list_preserved()) if at_read and source.volume.is_checked else None
    await bench.back_up()
    assert at_read == [[REGION_BYTES]]
    assert at_vault and not any(at_vault)


async def test_repeated_regions_are_rejected(bench: VaultBench) -> None:
    with pytest.raises(ValueError, match="do not ascend"):
        await bench.vault.call(HASH, RegionsRequest("v", (await bench.back_up()).id, "v", [0, 1, 1]))


async def test_progress_of_a_restore_counts_no_holes(bench: VaultBench) -> None:
    progress = Copier()
    await download(bench.vault, await bench.back_up(), {"v": as_image(FakeDisk(1 << 30))}, progress)
    assert progress.done_bytes == progress.total_bytes == REGION_BYTES


async def test_progress_of_a_verify_counts_neither_holes_nor_shared_data(bench: VaultBench) -> None:
    await bench.back_up()
    await bench.source.volume.write(REGION_BYTES, block(2))
    await bench.back_up()
    progress = Copier()
    await verify_points(bench.vault, await bench.list_points(), progress)
    assert progress.done_bytes == progress.total_bytes == 2 * REGION_BYTES
