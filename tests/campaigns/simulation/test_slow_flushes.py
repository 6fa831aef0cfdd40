"""A disk whose flushes are slow keeps its replica in sync, and one that hangs is dropped in time."""

import asyncio

import pytest

from storage_model.pair.states import PairRole, PairState
from tests.campaigns.chaos.active_active.history import Kind
from tests.campaigns.simulation.features import DATA, Features
from tests.campaigns.simulation.world import run_seed

pytestmark = pytest.mark.sample("none")

FEATURES = Features((DATA,), is_active_active=True, has_shims=False, has_host_faults=False)
SLOW_FLUSH_SECONDS = 7.0
POLL_SECONDS = 0.1


def find_array(cluster, role):
    (array,) = (each for each in cluster.sites.arrays if each.controls[DATA].replica.role is role)
    return array


def is_in_sync(cluster):
    return all(array.controls[DATA].replica.state is PairState.PAIR for array in cluster.sites.arrays)


async def write(cluster, array, lba, after_seconds=0.0):
    await asyncio.sleep(after_seconds)
    host = next(each for each in cluster.hosts if each.array == array.name)
    await host.complete(Kind.WRITE, DATA, array.name, lba)


async def silence_workers(cluster):
    """Leave the hosts only the script's writes, because others would wait for the range locks of slow ones."""
    cluster.set_think_time(1000.0)
    await asyncio.sleep(5.0)


@pytest.mark.parametrize("writers", [1, 4])
@pytest.mark.parametrize("host_role", [PairRole.P_VOL, PairRole.S_VOL])
@pytest.mark.parametrize("slow_roles", [[PairRole.S_VOL], [PairRole.P_VOL], [PairRole.P_VOL, PairRole.S_VOL]], ids=str)
def test_slow_flushes_do_not_suspend_the_pair(slow_roles, host_role, writers):
    """The last of several writes waits for an earlier flush, and so takes longer than the link's request timeout."""

    async def script(cluster):
        await silence_workers(cluster)
        devices = [find_array(cluster, role).disk.device for role in slow_roles]
        for device in devices:
            device.flush_seconds = SLOW_FLUSH_SECONDS

        array = find_array(cluster, host_role)
        loop = asyncio.get_running_loop()
        for _ in range(3):
            began = loop.time()
            writes = asyncio.gather(*(write(cluster, array, lba, lba / 10) for lba in range(writers)))
            while not writes.done():
                await asyncio.sleep(POLL_SECONDS)
                assert is_in_sync(cluster)
            assert loop.time() - began >= SLOW_FLUSH_SECONDS

        for device in devices:
            device.flush_seconds = 0.0

    assert run_seed(0, features=FEATURES, script=script).violations == []


@pytest.mark.parametrize(
    ("role", "is_frozen", "seconds"),
    [(PairRole.S_VOL, True, 5), (PairRole.S_VOL, False, 8), (PairRole.P_VOL, True, 6), (PairRole.P_VOL, False, 12)],
)
def test_hung_disk_is_dropped_and_sooner_if_it_blocks_the_write_itself(role, is_frozen, seconds):
    async def script(cluster):
        await silence_workers(cluster)
        hung = find_array(cluster, role)
        device = hung.disk.device
        device.is_hung = is_frozen
        device.flush_seconds = 0.0 if is_frozen else 30.0

        loop = asyncio.get_running_loop()
        began = loop.time()
        await write(cluster, cluster.sites.peer_of(hung), 0)
        assert seconds <= loop.time() - began < seconds + 1.5
        assert not is_in_sync(cluster)
        device.is_hung = False
        device.flush_seconds = 0.0

    assert run_seed(0, features=FEATURES, script=script).violations == []
