"""Automatic resyncs take turns, without delaying quorum volumes or hosts, and without blocking each other for ever."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.pair.states import FenceLevel, PairState
from target.replication.resync import resync_queue
from target.replication.resync.copy_task import CopyTask
from tests.support.two_sites.array import no_delay
from tests.support.two_sites.pairs import InMemorySites

PLAIN = "abcde"


class Storm(InMemorySites):
    """Suspended pairs that have reconnected. Each copy waits for its event, and the queue's timer for ``ticks``."""

    def __init__(self) -> None:
        super().__init__()
        for name in PLAIN:
            self.configure(name)
        self.configure("quorum", quorum=True)
        self.configure("blocked", fence=FenceLevel.DATA)
        self.may_copy = {name: asyncio.Event() for name in self.arrays[0].members}
        self.ticks: asyncio.Queue[None] = asyncio.Queue()
        self.arrays[0].queue_sleep = lambda seconds: self.ticks.get()

    async def list_in(self, state: PairState) -> set[str]:
        await self.quiet()
        return {name for name, member in self.arrays[0].members.items() if member.replica.state is state}


@pytest.fixture
async def storm(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Storm]:
    run = CopyTask.run

    async def run_when_allowed(copy: CopyTask) -> bool:
        await sites.may_copy[copy._replica.identity.name].wait()
        return await run(copy)

    monkeypatch.setattr(resync_queue, "MAX_CONCURRENT_RESYNCS", 2)
    async with Storm() as sites:
        await sites.mirror()
        await sites.disconnect()
        monkeypatch.setattr(CopyTask, "run", run_when_allowed)
        sites.arrays[0].enable_auto_resync(no_delay)
        await sites.connect()
        yield sites


async def test_groups_resync_in_turn_but_quorum_volumes_and_blocked_hosts_do_not_wait(storm: Storm) -> None:
    assert await storm.list_in(PairState.COPY) == {"a", "b", "quorum", "blocked"}
    storm.may_copy["b"].set()
    assert await storm.list_in(PairState.COPY) == {"a", "c", "quorum", "blocked"}
    for name in "cde":
        storm.may_copy[name].set()
    assert await storm.list_in(PairState.PAIR) == set("bcde")


async def test_stuck_resyncs_admit_one_more_for_each_timeout(storm: Storm) -> None:
    storm.ticks.put_nowait(None)
    assert await storm.list_in(PairState.PSUE) == {"d", "e"}
    for name in "cde":
        storm.may_copy[name].set()
    assert await storm.list_in(PairState.PAIR) == set("cde")


async def test_link_loss_frees_the_slots_and_the_queue(storm: Storm) -> None:
    await storm.disconnect()
    for event in storm.may_copy.values():
        event.set()
    await storm.connect()
    assert await storm.list_in(PairState.PAIR) >= set(PLAIN)
