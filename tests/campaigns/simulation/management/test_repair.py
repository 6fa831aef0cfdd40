"""The repair of a mismatch, which needs a further confirmation if the overwritten site cannot take a snapshot."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, Refusal
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.replication.control.votes import Votes
from target.replication.resync.images import ResyncImages
from target.replication.resync.verify_task import VerifyTask
from target.snapshots.array_snapshots import ArraySnapshots
from tests.campaigns.simulation.management.fenced_cluster import FencedCluster
from tests.campaigns.simulation.management.steps import GOOD_DATA, SETTLE_SECONDS, Scenario, fill, has_data, list_advice
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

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


async def repair_whose_snapshot_fails_needs_a_confirmation(world: World) -> None:
    await _split_with_mismatch(world)
    with patch.object(ArraySnapshots, "create", side_effect=MediumFailure("disk error")):
        assert "--accept snapshots:db" in (await world.pairvol(_REPAIR)).error
        assert "would overwrite has failed" in (await world.pairvol("cci pairresync db --good p")).error
        await world.must(f"{_REPAIR} --accept snapshots:db")
        await world.must("volume verify db")

        # A resync without a mismatch needs no snapshot.
        await world.must("pair split db")
        await world.must("pair resync db --wait")


async def repeated_repair_reuses_its_snapshot(world: World) -> None:
    await _split_with_mismatch(world)
    with patch.object(Votes, "commit", side_effect=PairRefused(Refusal.BUSY)):
        assert (await world.pairvol(_REPAIR)).status
    await world.must(_REPAIR)
    assert (await world.must("snapshot list db", "berlin")).count("mismatch-") == 1


async def hosts_read_the_secondary_after_a_foreign_write_to_the_primary(world: World) -> None:
    await world.must("pair swap db")
    await fill(world, "db", GOOD_DATA, flushes=True)
    berlin = world.sites["berlin"]
    assert berlin.array.volumes["db"].control.replica.role is PairRole.P_VOL
    with (berlin.disk.root / "db.img").open("r+b") as file:
        file.seek(REGION_BYTES + 4096)
        file.write(b"foreign")
    await berlin.process.start(berlin.array.storage.verifications.doubt("db"))
    await asyncio.sleep(SETTLE_SECONDS)

    for site in world.sites:
        assert await has_data(world, "db", GOOD_DATA, site)
        report = (await world.pairvol("health", site)).output
        assert "the store at berlin was changed outside pairvol" in " ".join(report.split())
        assert report.index("keep the data of paris") < report.index("keep the data of berlin")

    await world.must("pair split db")
    assert await has_data(world, "db", GOOD_DATA)
    await world.must("pair resync db --from paris --wait --accept data:db")
    await world.must("volume verify db")
    assert await has_data(world, "db", GOOD_DATA)


async def advice_repairs_a_cluster_whose_owner_is_at_the_changed_site(world: World) -> None:
    cluster = await FencedCluster.create(world)
    assert await cluster.winner.reserve() == ScsiStatus.GOOD
    berlin = world.sites["berlin"]
    with (berlin.disk.root / "data.img").open("r+b") as file:
        file.seek(8192)
        file.write(b"foreign")
    await berlin.process.start(berlin.array.storage.verifications.doubt("data"))
    await asyncio.sleep(SETTLE_SECONDS)
    report = " ".join((await world.pairvol("health")).output.split())
    assert "To keep the data of paris, move the cluster's service to a node at paris" in report
    assert "--to paris" not in report

    await cluster.winner.release()
    assert await cluster.rival.reserve() == ScsiStatus.GOOD
    await asyncio.sleep(SETTLE_SECONDS)
    (repair,) = (each for each in await list_advice(world) if "--to paris" in each)
    for line in repair.split(" && "):
        await world.must(line.removeprefix("pairvol "))
        assert await cluster.rival.write("paris") == ScsiStatus.GOOD
    await world.must("pair wait shop")
    await world.must("volume verify data")
    assert b"foreign" not in (berlin.disk.root / "data.img").read_bytes()


async def foreign_write_behind_a_running_verify_starts_another(world: World) -> None:
    await world.must("pair swap db")
    await fill(world, "db", GOOD_DATA, flushes=True)
    berlin = world.sites["berlin"]
    doubt = berlin.array.storage.verifications.doubt
    compare = VerifyTask._try_compare

    async def compare_and_wait(task: VerifyTask, regions: range) -> bool:
        is_compared = await compare(task, regions)
        await asyncio.sleep(SETTLE_SECONDS)
        return is_compared

    with patch.object(VerifyTask, "_try_compare", compare_and_wait):
        await berlin.process.start(doubt("db"))
        await asyncio.sleep(SETTLE_SECONDS / 2)
        assert not berlin.array.volumes["db"].control.replica.copy.verify_progress.is_done
        with (berlin.disk.root / "db.img").open("r+b") as file:
            file.seek(4096)
            file.write(b"foreign")
        await berlin.process.start(doubt("db"))
    await asyncio.sleep(3 * SETTLE_SECONDS)
    assert await has_data(world, "db", GOOD_DATA)


@pytest.mark.parametrize(
    "scenario",
    [
        repair_is_refused_until_its_snapshot_fits,
        repair_at_the_limit_of_snapshots_needs_a_confirmation,
        repair_whose_snapshot_fails_needs_a_confirmation,
        repeated_repair_reuses_its_snapshot,
        advice_repairs_a_cluster_whose_owner_is_at_the_changed_site,
        foreign_write_behind_a_running_verify_starts_another,
        hosts_read_the_secondary_after_a_foreign_write_to_the_primary,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
