"""``group rename`` keeps the fence at each of its steps, and renames all that refers to the group."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial
from itertools import count

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from target.management.commands import group_rename
from tests.campaigns.simulation.management.cell import OUTAGE_SECONDS, SETTLE_SECONDS, CellFailed, Fault, inject
from tests.campaigns.simulation.management.fenced_cluster import VOLUMES, FencedCluster
from tests.campaigns.simulation.management.steps import Scenario, expect_loss, expect_refusal, list_points, query
from tests.campaigns.simulation.management.world import START_SECONDS, World

pytestmark = pytest.mark.sample("none")

_RENAME = "group rename shop store"


async def _rename_with_dependants(world: World) -> None:
    cluster = await FencedCluster.create(world)
    await world.must("snapshot schedule shop --every 1h --keep 2")
    await world.must("snapshot create shop first --site paris")
    await world.must(f"backup add shop {await world.start_vault()} --every 52w")
    await asyncio.sleep(START_SECONDS)
    assert await cluster.winner.reserve() == ScsiStatus.GOOD

    await expect_loss(world, _RENAME, "until its agents have the group store")
    await world.must(f"{_RENAME} --accept host_disk:shop --accept redundancy:shop --accept snapshots:store", "paris")
    await asyncio.sleep(SETTLE_SECONDS)

    assert await cluster.winner.reserve() == await cluster.winner.write("berlin") == ScsiStatus.GOOD
    assert await cluster.rival.write("berlin") == ScsiStatus.RESERVATION_CONFLICT
    for site in world.sites:
        assert {each["name"] for each in (await query(world, "snapshot list", site))["snapshots"]} == {"store"}
    assert await list_points(world, "shop") and await list_points(world, "store")
    assert cluster.rival.name in await world.must("volume add later 1M --group store")
    assert cluster.rival.name not in await world.must("volume add unrelated 1M --active-passive --group shop")

    for _ in range(3):
        world.skip_time(3600)
        await asyncio.sleep(SETTLE_SECONDS)
    assert len((await query(world, "snapshot list"))["snapshots"]) == 3  # first, and two of the schedule


def test_hosts_snapshots_and_schedules_follow_the_name(simulate: Callable[[Scenario], None]) -> None:
    simulate(_rename_with_dependants)


async def _check_refusals(world: World) -> None:
    await FencedCluster.create(world)
    await expect_refusal(world, "group rename shpo store", "there is no group shpo")
    await expect_refusal(world, "group rename data log", "data is a volume, not a group; give the name of its group")
    reply = await world.pairvol("group rename shpo log")  # the same as a repetition, which must succeed
    assert reply.status == 0 and "nothing was renamed: there is no group shpo" in reply.output + reply.error
    await expect_refusal(world, "group rename shop log", "already has a group log")
    await expect_refusal(world, "group rename shop solo", "of a volume outside that group")
    await expect_refusal(world, "volume set shop --group store", f"pairvol {_RENAME}")

    await world.must("snapshot schedule data --every 1h --keep 2")
    await expect_refusal(world, "group rename shop data", "data already has a schedule")
    await world.must("snapshot create quorum first")
    await expect_refusal(world, "group rename shop quorum", "has snapshots of an earlier quorum")
    await world.must("pair split log")
    await expect_refusal(world, "group rename log store", "only while it is in sync")

    group_rename.FENCE_VERSION += 1  # this process ends with the scenario
    await expect_refusal(world, _RENAME, "first upgrade that site")


def test_renaming_that_cannot_keep_everything_is_refused(simulate: Callable[[Scenario], None]) -> None:
    simulate(_check_refusals)


async def _interrupt(fault: Fault, step: int, world: World) -> None:
    """Inject ``fault`` after a durable step. The rival writes throughout, and each step checks the fence."""
    cluster = await FencedCluster.create(world)
    await world.must("volume add extra 1M --group shop")
    steps = count(1)
    repairs: list[asyncio.Task[None]] = []
    killed = []  # a site keeps its last array until the next one serves
    unfenced: set[str] = set()

    def on_step() -> None:
        if next(steps) == step:
            repairs.append(world.loop.create_task(inject(world, fault), context=Context()))
            killed.extend(site.array for site in world.sites.values() if fault.endswith(site.name))
        for site in (each for each in world.sites.values() if each.is_running and each.array not in killed):
            served = (each for name in VOLUMES if (each := site.array.volumes.get(name)))
            unfenced.update(each.name for each in served if each.unit.write_fence.winner != cluster.winner.name)

    writers = cluster.rival.keep_writing(0.5)
    world.on_step = on_step
    await world.pairvol(_RENAME)
    assert repairs, "no such step"
    await asyncio.sleep(OUTAGE_SECONDS + SETTLE_SECONDS)
    for task in writers:
        task.cancel()

    await cluster.rival.write_everywhere()
    assert not cluster.rival.written, cluster.rival.written
    assert not unfenced, unfenced
    replicas = [each for site in world.sites.values() for each in site.array.peer.replicas]
    assert len({each.group.name for each in replicas if each.identity.name in (*VOLUMES, "extra")}) == 1
    await cluster.winner.write_everywhere()  # a session with a site that has lost power fails only now
    assert ScsiStatus.GOOD in [await cluster.winner.write(site) for site in world.sites]


def test_fence_holds_while_the_volumes_are_in_two_groups(simulate: Callable[[Scenario], None]) -> None:
    simulate(partial(_interrupt, Fault.KILL_BERLIN, 14))


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(("first_step", "fault"), [(1, Fault.POWER_BERLIN), (2, Fault.KILL_PARIS), (3, Fault.CUT_LINK)])
def test_fence_holds_with_a_fault_at_each_step(
    simulate: Callable[[Scenario], None], first_step: int, fault: Fault
) -> None:
    """The three faults take turns."""
    for step in count(first_step, 3):
        try:
            simulate(partial(_interrupt, fault, step))
        except CellFailed as error:
            assert "no such step" in str(error), f"step {step}: {error}"  # noqa: PT017 - it ends the sweep
            break
    assert step > 15
