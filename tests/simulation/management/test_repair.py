"""A repair needs a further confirmation if the overwritten site cannot keep its data in a snapshot."""

from collections.abc import Callable
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.replication.resync.images import ResyncImages
from tests.simulation.management.steps import Scenario
from tests.simulation.management.world import World

_REPAIR = "pair resync db --wait --accept data:db"


async def _split_with_mismatch(world: World) -> None:
    with (world.sites["berlin"].disk.root / "db.img").open("r+b") as file:
        file.seek(REGION_BYTES + 4096)
        file.write(b"rot")
    await world.pairvol("volume verify db")
    await world.must("pair split db")


async def repair_is_refused_until_its_snapshot_fits(world: World) -> None:
    await _split_with_mismatch(world)
    with patch.object(ResyncImages, "measure_room", return_value=REGION_BYTES - 1):
        assert "berlin may keep no snapshot" in (await world.pairvol(_REPAIR)).error

    with patch.object(ResyncImages, "measure_room", return_value=REGION_BYTES):
        await world.must(_REPAIR)
    assert "mismatch-" in await world.must("snapshot list db", "berlin")


async def repair_at_the_limit_of_snapshots_needs_a_confirmation(world: World) -> None:
    await world.must("snapshot create db last --site berlin")
    await _split_with_mismatch(world)
    with patch("storage_model.snapshot.MAX_SNAPSHOTS", 1):
        assert "which is the limit" in (await world.pairvol(_REPAIR)).error
        await world.must(f"{_REPAIR} --accept snapshots:db")
    await world.must("volume verify db")


@pytest.mark.parametrize(
    "scenario", [repair_is_refused_until_its_snapshot_fits, repair_at_the_limit_of_snapshots_needs_a_confirmation]
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
