"""PREEMPT AND ABORT ends the commands of the preempted nexuses before it completes (SPC-4 5.13.11.2.6)."""

import asyncio

import pytest

from storage_model.standards.scsi_task import TaskAttribute
from target.testing.harness.waiting import wait_until
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, make_bench
from tests.conformance.scsi.persistent_reserve import (
    GOOD,
    KEY_A,
    KEY_B,
    KEY_C,
    NEXUS_C,
    PREEMPT,
    PREEMPT_AND_ABORT,
    REGISTER,
    REGISTER_AND_IGNORE,
    WE,
    WE_AR,
    WE_RO,
    Reservations,
)

pytestmark = pytest.mark.sample("one case")

WRITE = "2a 00 00000000 00 0001"
READ = "28 00 00000000 00 0001"


class SlowStore:
    """A reservation store whose ``save`` blocks until ``proceed`` is set."""

    def __init__(self):
        self.proceed = asyncio.Event()
        self.proceed.set()

    async def save(self, reservation):
        await self.proceed.wait()


@pytest.fixture
def pr(slow_bench):
    return Reservations(slow_bench)


def start(pr, task):
    return asyncio.create_task(pr.bench.server.execute(task))


async def begin_write(pr, slow_volume, nexus=NEXUS_A, data=b"v"):
    task = pr.bench.task(WRITE, data * 512, nexus)
    running = start(pr, task)
    await slow_volume.until_held("write")
    return task, running


async def test_status_is_returned_after_preempted_writes_have_ended(pr, slow_volume):
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE_RO)
    victim, running = await begin_write(pr, slow_volume)
    response = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A, kind=WE_RO))
    await wait_until(lambda: victim.is_aborted, what="the abort")
    assert not response.done()
    slow_volume.release()
    assert await response is GOOD
    assert running.done() or not pr.bench.lu.tasks.find_by_nexus(NEXUS_A)
    await running


async def test_preempted_command_that_has_not_started_writing_never_writes(pr, slow_volume):
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE_RO)
    _, first = await begin_write(pr, slow_volume)
    compare = pr.bench.task("89 00 0000000000000000 000000 01", bytes(512) + b"c" * 512, NEXUS_A)  # waits for the first
    second = start(pr, compare)
    await asyncio.sleep(0)
    response = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A, kind=WE_RO))
    await wait_until(lambda: compare.is_aborted, what="the abort")
    slow_volume.release()
    assert await response is GOOD
    before = await pr.bench.good(READ, nexus=NEXUS_B)
    await asyncio.gather(first, second)
    assert await pr.bench.good(READ, nexus=NEXUS_B) == before != b"c" * 512


async def test_commands_of_other_nexuses_are_not_aborted(pr, slow_volume):
    await pr.register(NEXUS_A, NEXUS_B, NEXUS_C)
    await pr.reserve(WE_RO)
    task, running = await begin_write(pr, slow_volume, NEXUS_C)
    assert await pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A, kind=WE_RO) is GOOD
    assert not task.is_aborted
    slow_volume.release()
    assert (await running).status is GOOD


async def test_preempt_alone_aborts_nothing(pr, slow_volume):
    """SPC-4 5.13.11.2.4.3: completion status is returned for each command."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE_RO)
    task, running = await begin_write(pr, slow_volume)
    assert await pr.out(PREEMPT, NEXUS_B, KEY_A, kind=WE_RO) is GOOD
    slow_volume.release()
    assert not task.is_aborted and (await running).status is GOOD


async def test_a_command_that_has_begun_does_not_conflict_later(pr, slow_volume):
    """SPC-4 5.13.1: a command that passed the check is not completed with RESERVATION CONFLICT."""
    await pr.register(NEXUS_B)
    _, running = await begin_write(pr, slow_volume)
    await pr.reserve(WE, NEXUS_B)
    slow_volume.release()
    assert (await running).status is GOOD


async def test_queued_command_conflicts_with_a_later_reservation(pr, slow_volume):
    """SPC-4 5.13.1: the reservation is checked when processing of the command begins."""
    await pr.register(NEXUS_A, NEXUS_B)
    _, running = await begin_write(pr, slow_volume)
    ordered = pr.bench.task(WRITE, b"o" * 512, NEXUS_A)
    ordered.attribute = TaskAttribute.ORDERED
    waiting = start(pr, ordered)
    await asyncio.sleep(0)
    reserve = pr.task(1, NEXUS_B, kind=WE)
    reserve.attribute = TaskAttribute.HEAD_OF_QUEUE
    assert await pr.execute(reserve) is GOOD
    slow_volume.release()
    assert (await running).status is GOOD
    assert (await waiting).status == 0x18


@pytest.mark.parametrize("attribute", [TaskAttribute.ORDERED, TaskAttribute.SIMPLE])
async def test_preempted_command_queued_behind_the_preempt_does_not_deadlock(pr, slow_volume, attribute):
    """That command cannot start before the preempt ends, so the preempt must not wait for it."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE_RO)
    _, running = await begin_write(pr, slow_volume)
    preempting = pr.task(PREEMPT_AND_ABORT, NEXUS_B, KEY_A, kind=WE_RO)
    preempting.attribute = attribute
    response = asyncio.create_task(pr.execute(preempting))
    ordered = pr.bench.task(WRITE, b"o" * 512, NEXUS_C)  # waits for all earlier commands and blocks the next one
    ordered.attribute = TaskAttribute.ORDERED
    behind = pr.bench.task(WRITE, b"l" * 512, NEXUS_A)
    waiting = [start(pr, ordered), start(pr, behind)]
    await asyncio.sleep(0)
    slow_volume.release()
    async with asyncio.timeout(5):
        assert await response is GOOD
        await asyncio.gather(running, *waiting)
    assert (await pr.bench.good(READ, nexus=NEXUS_B))[:1] != b"l"


async def test_mutual_preemption_does_not_deadlock(pr, slow_volume):
    """The first command preempts and aborts the second."""
    await pr.register(NEXUS_A, NEXUS_B)
    _, running = await begin_write(pr, slow_volume)
    _, other = await begin_write(pr, slow_volume, NEXUS_B)
    both = [
        asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_A, KEY_B)),
        asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A)),
    ]
    await asyncio.sleep(0)
    slow_volume.release()
    async with asyncio.timeout(5):
        await asyncio.gather(*both, running, other)
    assert list(pr.bench.lu.reservation.persistent.registrations) == [NEXUS_A]


async def test_aborted_pr_out_waiting_for_the_lock_has_no_effect(pr):
    """This includes REGISTER AND IGNORE EXISTING KEY, which a preempted nexus is allowed to send."""
    await pr.register(NEXUS_A, NEXUS_B)
    async with pr.bench.lu.aptpl.lock:
        preempting = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A))
        await asyncio.sleep(0)
        late = asyncio.create_task(pr.out(REGISTER_AND_IGNORE, NEXUS_A, KEY_C))
        await asyncio.sleep(0)
    assert await preempting is GOOD
    await late
    assert await pr.keys() == [KEY_B]


async def test_preempting_with_key_0_aborts_own_other_commands(pr, slow_volume):
    """The commands of every affected nexus are aborted, except the PERSISTENT RESERVE OUT itself."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE_AR)
    task, running = await begin_write(pr, slow_volume, NEXUS_B)
    response = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, 0, kind=WE_AR))
    await wait_until(lambda: task.is_aborted, what="the abort")
    slow_volume.release()
    assert await response is GOOD
    await running


async def test_medium_removal_prevention_of_the_preempted_nexus_is_cleared():
    """SPC-4 5.13.11.2.6 h)."""
    pr = Reservations(make_bench(removable=True))
    await pr.register(NEXUS_A, NEXUS_B)
    for nexus in (NEXUS_A, NEXUS_B, NEXUS_C):
        await pr.bench.good("1e 00 00 00 01 00", nexus=nexus)
    assert await pr.out(PREEMPT, NEXUS_B, KEY_A) is GOOD
    assert pr.bench.lu.removal_preventers == {NEXUS_A, NEXUS_B, NEXUS_C}
    pr.bench.lu.unit_attentions.take(NEXUS_A)
    await pr.register(NEXUS_A)
    assert await pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A) is GOOD
    assert pr.bench.lu.removal_preventers == {NEXUS_B, NEXUS_C}


async def test_commands_still_queued_in_the_transport_are_aborted(pr):
    """Commands that wait for Data-Out are aborted too, but only for this LU and the preempted nexuses."""
    aborts = []

    class Transport:
        def abort_queued(self, nexuses, lun, *, has_status):
            aborts.extend((nexus, lun, has_status) for nexus in nexuses)

    pr.bench.server.transports.add(Transport())
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.out(PREEMPT, NEXUS_B, KEY_B)
    assert aborts == []
    await pr.register(NEXUS_B)
    await pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A)
    assert aborts == [(NEXUS_A, 0, True)]


@pytest.mark.parametrize(
    "cdb",
    ["9c 00 0000000000000000 0000 0001", "48 02", "04"],
    ids=["the first WRITE ATOMIC of the unit", "SANITIZE", "FORMAT UNIT"],
)
async def test_preempted_command_that_waits_for_older_commands_does_not_deadlock(cdb):
    """These commands wait for all older commands, but must not wait for the preempt that is waiting for them."""
    store = SlowStore()
    pr = Reservations(make_bench(reservation_store=store))
    assert await pr.out(REGISTER, NEXUS_A, KEY_A, aptpl=True) is GOOD
    assert await pr.out(REGISTER, NEXUS_B, KEY_B, aptpl=True) is GOOD
    store.proceed.clear()
    response = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A))
    await asyncio.sleep(0)
    victim = pr.bench.task(cdb, b"n" * 512 if cdb.startswith("9c") else b"", NEXUS_A)
    running = start(pr, victim)
    await asyncio.sleep(0)
    store.proceed.set()
    async with asyncio.timeout(5):
        assert await response is GOOD
        await running
    await wait_until(lambda: pr.bench.lu.operation is None, what="the operation's end")
    await pr.bench.good(READ, nexus=NEXUS_B)


@pytest.mark.parametrize("cdb", ["48 02", "04"], ids=["SANITIZE", "FORMAT UNIT"])
async def test_preempted_erase_stops_waiting_for_a_command_that_is_queued_behind_the_preempt(cdb):
    store = SlowStore()
    pr = Reservations(make_bench(reservation_store=store))
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.bench.good(WRITE, b"k" * 512)
    store.proceed.clear()
    response = asyncio.create_task(pr.out(PREEMPT_AND_ABORT, NEXUS_B, KEY_A))
    await asyncio.sleep(0)

    queued = pr.bench.task(READ, nexus=NEXUS_B)
    queued.attribute = TaskAttribute.ORDERED
    victim = pr.bench.task(cdb, nexus=NEXUS_A)
    victim.attribute = TaskAttribute.HEAD_OF_QUEUE
    reading, erasing = start(pr, queued), start(pr, victim)
    await wait_until(lambda: pr.bench.lu.operation is not None, what="the wait of the erase")

    store.proceed.set()
    async with asyncio.timeout(5):
        assert await response is GOOD
        await erasing
        assert (await reading).data_in == b"k" * 512
    assert victim.is_aborted and pr.bench.lu.operation is None
