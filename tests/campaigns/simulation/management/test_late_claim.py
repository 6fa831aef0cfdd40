"""A claim that commits after the shim's deadline moves the fence only if a host may have noticed it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial

import pytest

from initiator_shim.config import DEFAULT_DEADLINE_SECONDS
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.control import fence_return
from tests.campaigns.simulation.management.cell import OUTAGE_SECONDS, SETTLE_SECONDS, Fault, inject
from tests.campaigns.simulation.management.fenced_cluster import FencedCluster
from tests.campaigns.simulation.management.steps import Scenario, kill
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

_GOOD = ScsiStatus.GOOD
_CONFLICT = ScsiStatus.RESERVATION_CONFLICT
_SLOW_SECONDS = DEFAULT_DEADLINE_SECONDS + 0.3
type _Action = Callable[[World, FencedCluster], Awaitable[None]]


async def _lose_slowly(
    world: World, cluster: FencedCluster, site: str, meanwhile: _Action | None = None, phase: str = "committed"
) -> None:
    """Let the rival's RESERVE time out, because ``site`` is slow to save its claim as committed, or as prepared."""
    metadata = world.sites[site].array.peer.controls["quorum"].group.replicas._store
    save = metadata.save_pairs
    is_slow = asyncio.Event()

    async def save_slowly(records):
        epoch = getattr(records.get("quorum"), phase, None)
        if not is_slow.is_set() and epoch is not None and epoch.owner is not None:
            is_slow.set()
            await asyncio.sleep(_SLOW_SECONDS)
        await save(records)

    metadata.save_pairs = save_slowly
    reserving = asyncio.create_task(cluster.rival.reserve())
    await is_slow.wait()
    acting = asyncio.create_task(meanwhile(world, cluster) if meanwhile else asyncio.sleep(0))
    assert await reserving == _CONFLICT
    await acting
    await asyncio.sleep(SETTLE_SECONDS)


async def _expect_writer(world: World, cluster: FencedCluster, writer: str) -> None:
    for site in (each for each in world.sites.values() if each.is_running):
        replica = site.array.peer.controls["quorum"].replica
        assert replica.record.committed.winner == site.array.volumes["data"].unit.write_fence.winner == writer
    for node in (cluster.winner, cluster.rival):
        node.written.clear()
        await node.write_everywhere()
        assert bool(node.written) is (node.name == writer), node.name


async def _return_unnoticed(rival_site: str, slow_site: str, world: World) -> None:
    cluster = await FencedCluster.create(world, rival_site=rival_site)
    await _lose_slowly(world, cluster, slow_site)
    await _expect_writer(world, cluster, cluster.winner.name)
    assert await cluster.rival.reserve() == _GOOD
    await _expect_writer(world, cluster, cluster.rival.name)


@pytest.mark.parametrize("slow_site", ["paris", "berlin"])
@pytest.mark.parametrize("rival_site", ["paris", "berlin"])
def test_fence_returns_after_a_failed_reserve(
    simulate: Callable[[Scenario], None], rival_site: str, slow_site: str
) -> None:
    simulate(partial(_return_unnoticed, rival_site, slow_site))


async def _return_alone(world: World) -> None:
    cluster = await FencedCluster.create(world, rival_site="berlin")
    await kill(world, "paris")
    await _lose_slowly(world, cluster, "berlin")
    await _expect_writer(world, cluster, cluster.winner.name)


def test_fence_returns_at_an_array_that_continues_alone(simulate: Callable[[Scenario], None]) -> None:
    simulate(_return_alone)


async def _keep_noticed(node: str, site: str, world: World) -> None:
    """Let ``node`` write while paris has committed the claim, and berlin has only prepared it."""

    async def write(world: World, cluster: FencedCluster) -> None:
        await asyncio.sleep(1.0)
        status = await getattr(cluster, node).write(site)
        assert status != _GOOD or node == "rival"

    cluster = await FencedCluster.create(world)
    await cluster.winner.write("paris")  # logs in
    await _lose_slowly(world, cluster, "berlin", write)
    await _expect_writer(world, cluster, cluster.rival.name)


@pytest.mark.parametrize("site", ["berlin", "paris"])
@pytest.mark.parametrize("node", ["winner", "rival"])
def test_fence_stays_after_a_write_at_either_array(simulate: Callable[[Scenario], None], node: str, site: str) -> None:
    simulate(partial(_keep_noticed, node, site))


async def _keep_after_abort(world: World) -> None:
    """The write is admitted before the claim is prepared, and waits at the gate that the commit has closed."""

    async def write(world: World, cluster: FencedCluster) -> None:
        assert await cluster.winner.write("berlin") != _GOOD

    cluster = await FencedCluster.create(world)
    await _lose_slowly(world, cluster, "berlin", write, "prepared")
    await _expect_writer(world, cluster, cluster.rival.name)


def test_fence_stays_after_an_aborted_write(simulate: Callable[[Scenario], None]) -> None:
    simulate(_keep_after_abort)


async def _keep_after_locking(world: World) -> None:
    async def lock(world: World, cluster: FencedCluster) -> None:
        await asyncio.sleep(1.0)
        await cluster.rival.send("berlin", "data", build_command("PREVENT ALLOW MEDIUM REMOVAL", prevent=1).cdb)

    cluster = await FencedCluster.create(world)
    await _lose_slowly(world, cluster, "berlin", lock)
    await _expect_writer(world, cluster, cluster.rival.name)


def test_fence_stays_after_a_change_that_is_no_write(simulate: Callable[[Scenario], None]) -> None:
    simulate(_keep_after_locking)


async def _keep_after_good(world: World) -> None:
    cluster = await FencedCluster.create(world)
    assert await cluster.rival.reserve() == _GOOD
    await cluster.rival.release()
    await asyncio.sleep(SETTLE_SECONDS)
    await _expect_writer(world, cluster, cluster.rival.name)


def test_fence_stays_with_a_winner_that_releases_without_a_write(simulate: Callable[[Scenario], None]) -> None:
    simulate(_keep_after_good)


async def _keep_with_old_peer(world: World) -> None:
    cluster = await FencedCluster.create(world)
    fence_return.FENCE_VERSION += 1  # this process ends with the scenario
    await _lose_slowly(world, cluster, "berlin")
    await _expect_writer(world, cluster, cluster.rival.name)


def test_fence_stays_if_the_peer_has_the_previous_release(simulate: Callable[[Scenario], None]) -> None:
    simulate(_keep_with_old_peer)


async def _interrupt_return(fault: Fault, delay_seconds: float, world: World) -> None:
    """Inject ``fault`` some time after the claimant's array has begun to decide."""
    cluster = await FencedCluster.create(world)
    decide = fence_return.FenceReturn._decide
    repairs = []

    def start_fault() -> None:
        repairs.append(world.loop.create_task(inject(world, fault)))

    async def decide_with_fault(*arguments):
        world.loop.call_later(delay_seconds, start_fault, context=Context())
        return await decide(*arguments)

    fence_return.FenceReturn._decide = decide_with_fault
    await _lose_slowly(world, cluster, "berlin")
    await asyncio.sleep(OUTAGE_SECONDS)
    assert repairs

    winner = world.sites["berlin"].array.peer.controls["quorum"].replica.record.committed.winner
    await _expect_writer(world, cluster, winner)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("fault", [Fault.KILL_BERLIN, Fault.KILL_PARIS, Fault.CUT_LINK])
def test_arrays_agree_on_one_writer_after_a_fault_at_each_step(
    simulate: Callable[[Scenario], None], fault: Fault
) -> None:
    for delay_seconds in (0.0, 0.0004, 0.0008, 0.002, 0.004, 0.008):  # a message takes about 0.0003 s
        simulate(partial(_interrupt_return, fault, delay_seconds))
