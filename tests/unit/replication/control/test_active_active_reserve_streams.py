"""Under random faults, the holder of a SCSI-2 reservation has exclusive access until one of its commands fails."""

import asyncio
from collections.abc import AsyncIterator
from random import Random

import pytest
import pytest_asyncio

from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.scsi.unit.task import TaskOutcome
from tests.support.cdbs import RELEASE_6, RESERVE_6, read_cdb, write_cdb
from tests.support.two_sites.array import Site, sleep
from tests.support.two_sites.pairs import ActiveActive, active_active_pair
from tests.support.two_sites.reserving_hosts import GOOD, Host, check_reservation_updates, host

pytestmark = pytest.mark.sample("one case")

LOST = TaskOutcome(ScsiStatus.TASK_ABORTED)
STREAM_SECONDS = 0.08


class Hosts:
    """Two hosts at each array, each of which repeatedly reserves, writes, reads and releases the volume."""

    def __init__(self, pair: ActiveActive) -> None:
        self.pair = pair
        self.turns = 0
        """The number of completed RESERVE to RELEASE cycles."""
        self._there: dict[int, Host] = {}
        self.working: list[asyncio.Task[None]] = []
        for number in range(4):
            self._log_in(number)

    def site(self, number: int) -> Site:
        return (self.pair.a, self.pair.b)[number % 2]

    def _log_in(self, number: int) -> None:
        self._there[number] = host(self.site(number), f"host-{number}", number + 1)
        self.working.append(asyncio.create_task(self._work(number, self._there[number])))

    async def _work(self, number: int, me: Host) -> None:
        async def run(cdb: bytes, data: bytes = b"") -> TaskOutcome:
            await asyncio.sleep(0)
            outcome = await me.run(cdb, data) if self._there.get(number) is me else LOST
            return outcome if self._there.get(number) is me else LOST

        while self._there.get(number) is me:
            if (await run(RESERVE_6)).status is not GOOD:
                continue
            for count in range(3):
                mine = f"{number}.{me.tag}.{count}".encode().ljust(512, b"\0")
                if (await run(write_cdb(0), mine)).status is not GOOD:
                    break  # the host may have lost the reservation
                read = await run(read_cdb(0))
                assert read.status is not GOOD or bytes(read.data_in) == mine
            else:
                self.turns += (await run(RELEASE_6)).status is GOOD

    async def log_out(self, number: int) -> None:
        """Log the host out, and in again with the same nexus."""
        before = self._there.pop(number)
        await before.site.server.nexus_lost(before.nexus)
        self._log_in(number)

    async def reset(self, number: int) -> None:
        me = self._there[number]
        await me.site.server.manage_tasks(me.nexus, TaskFunction.LOGICAL_UNIT_RESET, 0, 0)

    def exchange_heartbeats(self) -> None:
        """Simulate a heartbeat in each direction."""
        here = self.pair.a.replica.peer.heartbeat
        there = self.pair.b.replica.peer.heartbeat
        assert here is not None and there is not None
        here.last_received, there.last_received = there.next_sequence(), here.next_sequence()

    async def restart(self, number: int) -> None:
        """Crash and restart the array of host ``number``."""
        site = self.site(number)
        gone = [each for each in self._there if self.site(each) is site]
        for each in gone:
            del self._there[each]
        await site.crash()
        await site.start()
        for each in gone:
            self._log_in(each)
        await self.pair.connect()

    async def cut(self, number: int) -> None:
        """Cut the link briefly. Only the array of host ``number`` reaches the witness, so only it can take over."""
        self.pair.witness.set_reachable_from(self.site(number))
        self.pair.wire.cut()
        for _ in range(1 + number):
            await self.pair.quiet()
        self.pair.witness.set_reachable_from(self.pair.a, self.pair.b)
        await self.pair.connect()


@pytest_asyncio.fixture
async def hosts() -> AsyncIterator[Hosts]:
    async with active_active_pair() as pair:
        vars(pair).update(quiet=lambda: sleep(STREAM_SECONDS))  # the hosts never let the loop go idle
        yield Hosts(pair)
        check_reservation_updates(pair)


@pytest.mark.parametrize("seed", range(6))
async def test_no_other_host_writes_while_reservation_is_held(hosts: Hosts, seed: int) -> None:
    random = Random(seed)
    for _ in range(6):
        for _ in range(random.randrange(300)):
            await asyncio.sleep(0)
        hosts.exchange_heartbeats()
        fault = random.choice((hosts.log_out, hosts.reset, hosts.restart, hosts.cut))
        await fault(random.randrange(4))
    for task in hosts.working:
        if task.done():
            task.result()
        task.cancel()
    await asyncio.gather(*hosts.working, return_exceptions=True)
    assert hosts.turns > 3
