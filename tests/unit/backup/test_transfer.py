"""Transfers between a source and a vault whose disks misbehave."""

import pytest

from storage_model.volume import MediumFailure
from tests.support.vault_bench import VaultBench


@pytest.fixture
async def bench() -> VaultBench:
    return await VaultBench().start()


async def test_writes_that_the_source_has_lost_unnoticed_give_no_point(bench: VaultBench) -> None:
    bench.source.disk.power_cut()
    bench.source.disk.fail("flush")
    with pytest.raises(MediumFailure):
        await bench.back_up()
    assert not bench.vault.list_points()
