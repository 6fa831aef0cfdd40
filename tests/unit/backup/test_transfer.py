"""Transfers between a source and a vault whose disks misbehave."""

import pytest

from storage_model.volume import MediumFailure
from target.model.backup.protocol import HASH, RegionsRequest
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
    bench.files.on_change = lambda: setattr(bench.source.catalog, "is_broken", True)
    await bench.back_up()
    assert bench.source.states == ["valid"]
    bench.source.catalog.is_broken = False
    await until_idle()
    assert not bench.source.states and not bench.source.store.files


async def test_repeated_regions_are_rejected(bench: VaultBench) -> None:
    with pytest.raises(ValueError, match="do not ascend"):
        await bench.vault.call(HASH, RegionsRequest("v", (await bench.back_up()).id, "v", [0, 1, 1]))
