"""What one array of a stretched pair knows may be the past: nobody is told it, and nothing is done on its strength."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairState, PairVerb, Refusal
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.pair_in_memory import Site, block, refusal
from tests.support.reserving_hosts import CONFLICT, GOOD, PREEMPT_AND_ABORT, UNREACHABLE, WRITE, Host, host
from tests.support.stretched_in_memory import Stretched, read, stretched_pair, write


@pytest.fixture
async def pair() -> AsyncIterator[Stretched]:
    async with stretched_pair() as pair:
        yield pair


@pytest.fixture
async def quorum() -> AsyncIterator[Stretched]:
    async with stretched_pair(quorum=True) as pair:
        yield pair


async def goes_on(pair: Stretched, site: Site) -> None:
    """The link is cut, and the other array knows that it has lost."""
    pair.registers.reach(site)
    pair.wire.cut()
    await wait_until(lambda: site.replica.is_standalone, what=f"array {site.name} goes on")
    pair.registers.reach(pair.a, pair.b)
    await wait_until(lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="the other one knows")


async def rivals(pair: Stretched, winner: Site, loser: Site) -> tuple[Host, Host]:
    """Both are registered; the second one holds the reservation, at the array that is left behind."""
    hosts = host(winner, "challenger", 1), host(loser, "holder", 2)
    assert [await each.register() for each in hosts] == [GOOD, GOOD] and await hosts[1].reserve() == GOOD
    await goes_on(pair, winner)
    for each in hosts:
        await each.hears()
    return hosts


async def test_an_owner_that_was_left_behind_does_not_win_again(quorum: Stretched) -> None:
    await quorum.a.claim()
    await goes_on(quorum, quorum.b)
    await quorum.b.claim()
    assert await refusal(quorum.a.claim()) is Refusal.PEER_UNREACHABLE


@pytest.mark.parametrize("winner", "ab")
async def test_an_owner_that_asks_again_waits_for_the_other_array_or_the_vote(quorum: Stretched, winner: str) -> None:
    await quorum.a.claim()
    with quorum.wire.slow_from(quorum.b):
        again = asyncio.create_task(refusal(quorum.a.claim()))
        await quorum.quiet()
        assert not again.done()
        await goes_on(quorum, getattr(quorum, winner))
    assert await again is (None if winner == "a" else Refusal.PEER_UNREACHABLE)


async def test_a_claim_that_is_withdrawn_while_it_waits_for_the_vote_makes_no_owner(quorum: Stretched) -> None:
    quorum.registers.reach()
    quorum.wire.cut()
    claim = asyncio.create_task(refusal(quorum.a.claim()))
    await quorum.quiet()
    await quorum.a.control.withdraw(quorum.a.nexus())
    await goes_on(quorum, quorum.a)
    assert await claim is not None and quorum.a.replica.record.committed.owner is None


@pytest.mark.parametrize("sites", ["ab", "ba"])
async def test_a_table_that_was_left_behind_is_not_told(pair: Stretched, sites: str) -> None:
    challenger, holder = await rivals(pair, *(getattr(pair, name) for name in sites))
    assert await challenger.preempt(holder) == GOOD
    assert await holder.reserve() == await holder.keys() == UNREACHABLE


async def test_a_host_that_is_preempted_while_the_arrays_meet_writes_no_more(pair: Stretched) -> None:
    challenger, holder = await rivals(pair, pair.a, pair.b)
    with pair.wire.slow_from(pair.b):
        await pair.connect()
        assert await challenger.preempt(holder, action=PREEMPT_AND_ABORT) == GOOD
        assert await challenger.answer(WRITE, block("new")) == GOOD
        await holder.hears()
        late = asyncio.gather(holder.answer(WRITE, block("fenced")), holder.reserve())
        await pair.quiet()
    written, reserved = await late
    assert written == ScsiStatus.BUSY and reserved != GOOD
    await pair.armed()
    await holder.hears()
    assert await holder.answer(WRITE, block("fenced")) == CONFLICT
    assert await pair.a.medium(0) == await pair.b.medium(0) == "new"


async def test_nor_one_whose_array_does_not_know_of_the_owner_yet(quorum: Stretched) -> None:
    await goes_on(quorum, quorum.a)
    with quorum.wire.slow_from(quorum.b):
        await quorum.connect()
        await quorum.a.claim()
        assert await write(quorum.a, 0, "owner")
        late = asyncio.create_task(write(quorum.b, 0, "other"))
        await quorum.quiet()
    assert not await late and await read(quorum.a, 0) == "owner"


async def test_nor_one_whose_array_does_not_know_of_the_write_protection_yet(pair: Stretched) -> None:
    await goes_on(pair, pair.a)
    near, far = host(pair.a, "near", 1), host(pair.b, "far", 2)
    control = bytearray(pair.a.lu.mode_pages[0x0A])
    control[4] |= 0x08  # SWP
    assert await near.answer(bytes((0x15, 0x10, 0, 0, 4 + len(control))), bytes(4) + control) == GOOD
    with pair.wire.slow_from(pair.a, once=lambda: pair.a.replica.is_connected):
        await pair.connect()
        await far.hears()
        late = asyncio.create_task(far.answer(WRITE, block("late")))
        await pair.quiet()
    assert await late == (7, 0x2702)


async def test_owners_that_came_and_went_meanwhile_do_not_undo_a_takeover(quorum: Stretched) -> None:
    quorum.both_alone = True
    await goes_on(quorum, quorum.a)
    quorum.registers.reach()
    await quorum.a.claim()
    await quorum.a.control.on_release(quorum.a.nexus())
    await quorum.b.do(PairVerb.TAKEOVER, force=True)
    assert await write(quorum.b, 0, "b")
    await quorum.connect()
    assert quorum.a.replica.is_split_brain and quorum.b.replica.is_split_brain
    assert await read(quorum.b, 0) == "b"


async def test_a_takeover_is_told_to_the_witness_though_an_owner_has_come_since(quorum: Stretched) -> None:
    await goes_on(quorum, quorum.a)
    quorum.registers.reach()
    await quorum.b.do(PairVerb.TAKEOVER, force=True)
    await quorum.b.claim()
    quorum.registers.reach(quorum.a, quorum.b)
    await wait_until(lambda: quorum.a.replica.is_fenced, what="array A gives way")


async def test_a_disk_that_answers_again_before_it_is_replaced_keeps_what_it_takes(pair: Stretched) -> None:
    replica = pair.a.replica
    async with replica.change_lock:  # the swap has to wait
        pair.a.disk.volume.broken = True
        await write(pair.a, 1, "in vain")
        await wait_until(lambda: replica.group.is_yielding, what="the P-VOL gives way")
        await pair.quiet()
        pair.a.disk.volume.broken = False
        replica.watched_disk.on_recovered()
        assert await write(pair.a, 0, "kept")
    await pair.armed()
    assert await pair.a.medium(0) == await pair.b.medium(0) == "kept"
