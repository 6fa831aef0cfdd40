"""A command that must not be repeated gets its true outcome, or none, wherever the link fails during it."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import FenceLevel
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state
from target.scsi.unit.task import OUTCOME_UNKNOWN
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.two_sites.array import Site, block
from tests.support.two_sites.hosts import write
from tests.support.two_sites.link import Condition, is_type
from tests.support.two_sites.pairs import ActiveActive, Pair, active_active_pair
from tests.support.two_sites.reserving_hosts import GOOD, Answer, Host, host

pytestmark = pytest.mark.sample("one case")

COMPARE_AND_WRITE = build_command("COMPARE AND WRITE", blocks=1).cdb
ORWRITE = build_command("ORWRITE(16)", blocks=1).cdb


async def compare_and_write(client: Host, victim: Host) -> Answer:
    return await client.answer(COMPARE_AND_WRITE, block("a") + block("c"))


async def orwrite(client: Host, victim: Host) -> Answer:
    return await client.answer(ORWRITE, block("b"))  # "a" | "b" is "c"


async def preempt(client: Host, victim: Host) -> Answer:
    return await client.preempt(victim, action=PrOutAction.PREEMPT_AND_ABORT)


async def unregister(client: Host, victim: Host) -> Answer:
    return await client.out(0)


async def has_taken_effect(site: Site) -> bool:
    return site.stored(0) == "c" or len(site.lu.reservation.persistent.registrations) == 1


def is_frame_number(number: int) -> Condition:
    numbers = count()
    return lambda frame: next(numbers) == number


async def end_partition(pair: ActiveActive, ending: str) -> Site:
    """Reconnect the arrays, or let array ``ending`` win the tiebreak. Return the array whose state counts."""
    if ending == "flap":
        await pair.connect()
        await pair.until_failover_ready()
        return pair.a
    winner: Site = getattr(pair, ending)
    pair.witness.set_reachable_from(winner)
    await wait_until(lambda: failover_state.is_standalone(winner.replica), what="the takeover")
    pair.witness.set_reachable_from(pair.a, pair.b)
    return winner


@pytest.mark.parametrize("ending", ["flap", "a", "b"])
@pytest.mark.parametrize("site", "ab")
@pytest.mark.parametrize(
    "command",
    [compare_and_write, unregister, *(pytest.param(each, marks=pytest.mark.slow) for each in (orwrite, preempt))],
)
async def test_status_matches_the_effect_if_the_link_fails_at_any_frame(
    command: Callable[[Host, Host], Awaitable[Answer]], site: str, ending: str
) -> None:
    answers = []
    for lost_frame in count():
        async with active_active_pair() as pair:
            client = host(getattr(pair, site), "client", 1)
            victim = host(pair.b, "victim", 2)
            assert await write(pair.a, 0, "a") and (await client.register(), await victim.register()) == (GOOD, GOOD)
            await pair.quiet()
            pair.wire.cut_at(is_frame_number(lost_frame), delivered=False)
            running = asyncio.ensure_future(command(client, victim))
            await pair.quiet()
            if pair.wire.up:
                assert running.result() is GOOD
                break
            survivor = await end_partition(pair, ending)
            answer = await running
            await host(survivor, "reader", 3).keys()  # resolves an update that is in doubt
            assert answer is OUTCOME_UNKNOWN or await has_taken_effect(survivor) is (answer is GOOD), lost_frame
            answers.append(answer)
    assert len(answers) >= 2
    if ending == site or (ending, site) == ("flap", "a"):
        assert OUTCOME_UNKNOWN not in answers, "the array that continues knows the outcome"
    if site == "b" and command is compare_and_write:
        assert answers[-1] is GOOD, "the S-VOL has the write, and only the reply was lost"


async def test_compare_and_write_that_the_fence_level_leaves_unmirrored_has_no_status() -> None:
    pair = Pair(FenceLevel.DATA, quorum=False)
    await pair.start()
    await pair.mirror()
    assert await pair.a.write(0, "a")
    pair.a.replica.peer.grace_seconds = 20
    client = host(pair.a, "client", 1)
    pair.wire.cut_at(lambda frame: True, delivered=False)
    assert await compare_and_write(client, client) is OUTCOME_UNKNOWN
    assert await client.answer(COMPARE_AND_WRITE, block("c") + block("d")) == (2, 0x040A), "this one was not executed"
    await pair.stop()


async def test_compare_and_write_with_the_data_of_another_one_is_not_mistaken_for_it() -> None:
    async with active_active_pair() as pair:
        assert await write(pair.a, 0, "a")
        pair.wire.delivered.clear()
        clients = host(pair.b, "one", 1), host(pair.b, "two", 2)
        with pair.wire.delay_frames_from(
            pair.b.name, once=lambda: any(each.type is FrameType.WRITE for each in pair.wire.delivered)
        ):
            both = asyncio.gather(*(compare_and_write(client, client) for client in clients))
            await pair.quiet()
            assert pair.b.stored(0) == "c"
            pair.wire.cut()
        await end_partition(pair, "b")
        assert list(await both).count(GOOD) <= 1 and ScsiStatus.BUSY not in await both


async def test_forwarded_write_that_may_have_been_executed_does_not_get_busy() -> None:
    async with active_active_pair() as pair:
        pair.wire.cut_at(is_type(FrameType.FORWARDED), delivered=False)
        assert await host(pair.b, "client", 1).answer(write_cdb(0), block("a")) == (2, 0x040A)
        assert pair.a.stored(0) == "a"
