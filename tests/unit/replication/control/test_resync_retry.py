"""The periodic retry of the automatic resync, for active/passive groups."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from storage_model.pair.states import FenceLevel, PairState, PairVerb
from storage_model.pair.timeouts import RESYNC_MAX_BACKOFF_SECONDS
from storage_model.volume import MediumFailure, SpaceExhausted, VolumeError
from tests.support.fake_disk import Operation
from tests.support.two_sites.array import sleep
from tests.support.two_sites.cluster import QuorumGroup
from tests.support.two_sites.hosts import write
from tests.support.two_sites.pairs import Group

pytestmark = pytest.mark.sample("one case")

FAULT_SECONDS = 10


@asynccontextmanager
async def retrying_group(fence: FenceLevel = FenceLevel.NEVER) -> AsyncIterator[Group]:
    async with Group({"data": False, "quorum": True}, fence) as group:
        await group.mirror()
        for array in group.arrays:
            array.enable_auto_resync()
            array.group.requests.tasks.add(asyncio.create_task(array.group.auto_resync.retry_forever()))
        yield group


@pytest.mark.parametrize("fence", list(FenceLevel))
@pytest.mark.parametrize("site", [0, 1], ids=["primary", "secondary"])
@pytest.mark.parametrize("error", [SpaceExhausted, MediumFailure])
async def test_group_resyncs_once_the_disk_works_again(fence: FenceLevel, site: int, error: type[VolumeError]) -> None:
    async with retrying_group(fence) as group:
        primary, secondary = (array.members["data"] for array in group.arrays)
        disk = group.arrays[site].members["data"].disk.volume
        disk.fail("write", error("injected"))
        await write(primary, 1, "during")
        assert any(record.state is PairState.PSUE for record in primary.disk.records)

        await sleep(FAULT_SECONDS)
        assert secondary.replica.record.was_in_sync, "a copy to the bad disk has left the secondary inconsistent"

        disk.repair()
        await sleep(FAULT_SECONDS)
        await group.until(PairState.PAIR)
        assert primary.stored(1) == secondary.stored(1)
        assert await write(primary, 1, "after")


@pytest.mark.parametrize("fence", [FenceLevel.NEVER, FenceLevel.DATA])
@pytest.mark.parametrize("operation", ["read", "flush"])
async def test_no_copy_starts_from_a_dead_disk(fence: FenceLevel, operation: Operation) -> None:
    async with retrying_group(fence) as group:
        primary, secondary = (array.members["data"] for array in group.arrays)
        assert await write(primary, 1, "before")
        epochs = group.b.epochs

        primary.disk.volume.fail("write")
        primary.disk.volume.fail(operation)
        assert not await write(primary, 2, "during")
        await sleep(FAULT_SECONDS)
        assert group.b.epochs == epochs
        assert secondary.replica.record.was_in_sync

        primary.disk.volume.repair()
        await sleep(RESYNC_MAX_BACKOFF_SECONDS)
        await group.until(PairState.PAIR)


@pytest.mark.parametrize("site", [0, 1], ids=["primary", "secondary"])
async def test_cluster_with_automatic_failover_resyncs_once_the_disk_has_space(site: int) -> None:
    async with QuorumGroup(auto_failover=True) as cluster:
        await cluster.mirror()
        await cluster.until_failover_ready()
        disk = cluster.arrays[site].members["data"].disk.volume
        disk.fail("write", SpaceExhausted("injected"))
        await write(cluster.a.members["data"], 1, "during")
        await sleep(FAULT_SECONDS)
        assert await write(cluster.arrays[1 - site].members["data"], 1, "alone")

        disk.repair()
        await sleep(FAULT_SECONDS)
        await cluster.until_failover_ready()
        assert cluster.arrays[site].members["data"].stored(1) == "alone"


async def test_split_group_is_not_resynced() -> None:
    async with retrying_group() as group:
        await group.a.do(PairVerb.SPLIT)
        await sleep(RESYNC_MAX_BACKOFF_SECONDS)
        await group.until(PairState.PSUS)


async def test_split_brain_is_not_resynced() -> None:
    async with retrying_group() as group:
        await group.disconnect()
        assert await write(group.a.members["data"], 1, "a")
        await group.b.do(PairVerb.TAKEOVER)

        await group.connect()
        await sleep(RESYNC_MAX_BACKOFF_SECONDS)
        await group.until(PairState.PSUE)
        assert group.a.members["data"].stored(1) == "a"
