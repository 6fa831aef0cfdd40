"""A swap requested at a writable S-VOL loses none of the S-VOL's writes, whatever its outcome.

The request states whether the S-VOL was written. The S-VOL therefore rejects writes until the outcome is known, even
after a crash, and accepts them again once the request can no longer commit.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_status import StatusFlag
from storage_model.volume import MediumFailure
from target.replication.replica.extent_lock import Extents
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    """A pair in PSUS with a writable S-VOL at B."""
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
        await pair.until(PairState.PSUS)
        yield pair


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    """A suspended consistency group, the S-VOLs at B open for writes."""
    async with Group() as group:
        await group.mirror()
        await group.a.do(PairVerb.SPLIT, s_vol_writable=True)
        await group.until(PairState.PSUS)
        yield group


async def is_open(site: Site) -> bool:
    assert site.replica.role is PairRole.S_VOL
    try:
        return await site.write(900, "a probe")
    except CheckCondition:
        return False


async def start_blocked_write(stage: Pair | Group, site: Site) -> tuple[Extents, asyncio.Task[bool]]:
    """Start a write that waits inside the gate. Return the range lock that blocks it, and its task."""
    held = [(0, 1 << 20)]
    assert site.replica.range_lock.try_acquire(held)
    writing = asyncio.create_task(site.write(6, "at A"))
    await stage.quiet()
    return held, writing


def doubts(site: Site) -> bool:
    return bool(site.control.status().flags & StatusFlag.IN_DOUBT)


@pytest.mark.parametrize("crashed", [False, True])
async def test_s_vol_rejects_writes_until_in_doubt_swap_commits(pair: Pair, crashed: bool) -> None:
    a = pair.a
    b = pair.b
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    if crashed:
        await b.crash()
        await b.start()
    assert not await is_open(b) and doubts(b)
    await pair.connect()
    await pair.until(PairState.PAIR)
    assert b.replica.role is PairRole.P_VOL and not doubts(b) and not a.replica.is_in_doubt
    assert await b.write(1, "as the P-VOL") and a.stored(900) == ""


@pytest.mark.parametrize("crashed", [False, True])
async def test_s_vols_of_group_reject_writes_until_in_doubt_swap_commits(group: Group, crashed: bool) -> None:
    group.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    if crashed:
        await group.b.crash()
        await group.b.start()
    for member in group.b.members.values():
        assert not await is_open(member)
    await group.connect()
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)


async def test_doubt_is_durable_before_swap_request_is_sent(pair: Pair, group: Group) -> None:
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    pair.b.state_dir.running.clear()
    request = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RESYNC)))
    await pair.quiet()
    assert pair.wire.up, "nothing was sent"
    pair.b.state_dir.running.set()
    assert await request is Refusal.NO_VOTE
    assert pair.b.disk.record.swap_in_doubt
    before = len(group.b.state_dir.transactions)
    group.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    (saved,) = [each for each in group.b.state_dir.transactions[before:] if any(r.swap_in_doubt for r in each.values())]
    assert all(record.swap_in_doubt for record in saved.values()) and len(saved) == 3, "in one transaction"


async def test_read_only_s_vol_does_not_record_doubt(pair: Pair) -> None:
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PAIR)
    await pair.split()
    before = len(pair.b.disk.records)
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    assert len(pair.b.disk.records) == before and not doubts(pair.b)


@pytest.mark.parametrize("crashed", ["", "a", "b"])
async def test_s_vol_is_writable_after_reconnect_if_request_was_lost(pair: Pair, crashed: str) -> None:
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    if crashed:
        site = pair.a if crashed == "a" else pair.b
        await site.crash()
        await site.start()
    assert not await is_open(pair.b), "B cannot know the outcome yet"
    await pair.connect()
    assert await is_open(pair.b) and not doubts(pair.b)
    await pair.b.crash()
    await pair.b.start()
    assert await is_open(pair.b), "that is durable, too"


async def test_s_vols_of_group_are_writable_after_reconnect_if_request_was_lost(group: Group) -> None:
    group.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    members = group.b.members.values()
    assert [await is_open(member) for member in members] == [False] * 3
    await group.connect()
    assert [await is_open(member) for member in members] == [True] * 3


async def test_request_from_earlier_connection_is_dropped(pair: Pair) -> None:
    """The request states that the S-VOL is unwritten, but B accepts writes again once A reports no pending vote."""
    a = pair.a
    b = pair.b
    held, writing = await start_blocked_write(pair, a)
    request = asyncio.create_task(refusal(b.do(PairVerb.SWAP_RESYNC)))
    await pair.quiet()  # the request waits at A for the write inside the gate
    pair.wire.cut()
    assert await request is Refusal.NO_VOTE
    await pair.connect()
    assert await is_open(b)
    a.replica.range_lock.release(held)
    await pair.quiet()
    assert await writing and b.replica.role is PairRole.S_VOL
    assert await b.read(900) == "a probe" and await a.read(6) == "at A"
    assert await refusal(b.do(PairVerb.SWAP_RESYNC)) is Refusal.BOTH_WRITTEN


async def test_group_request_from_earlier_connection_is_dropped(group: Group) -> None:
    a = group.a.members["index"]
    b = group.b.members["index"]
    held, writing = await start_blocked_write(group, a)
    request = asyncio.create_task(refusal(group.b.do(PairVerb.SWAP_RESYNC)))
    await group.quiet()
    group.wire.cut()
    assert await request is Refusal.NO_VOTE
    await group.connect()
    assert not group.a.in_doubt
    assert await is_open(b)
    a.replica.range_lock.release(held)
    await group.quiet()
    assert await writing and b.replica.role is PairRole.S_VOL and await b.read(900) == "a probe"
    assert not group.a.in_doubt


async def test_rejection_that_arrives_after_timeout_makes_s_vol_writable(pair: Pair) -> None:
    a = pair.a
    b = pair.b
    held, writing = await start_blocked_write(pair, a)
    request = asyncio.create_task(refusal(b.do(PairVerb.SWAP_RESYNC)))
    await pair.quiet()
    b.times_out.set()
    assert await request is Refusal.NO_VOTE
    assert not await is_open(b), "A may vote for it yet"
    a.times_out.set()
    await pair.quiet()
    assert await is_open(b) and not doubts(b), "A timed out before its vote"
    a.replica.range_lock.release(held)
    assert await writing


async def test_rejection_keeps_s_vol_read_only_while_another_request_is_pending(pair: Pair) -> None:
    a = pair.a
    b = pair.b
    held = [(0, 1 << 20)]
    assert a.replica.range_lock.try_acquire(held)
    async with a.replica.change_lock:
        refused = asyncio.create_task(refusal(b.do(PairVerb.SWAP_RESYNC, expected_epoch=1)))
        waiting = asyncio.create_task(refusal(b.do(PairVerb.SWAP_RESYNC)))
        writing = asyncio.create_task(a.write(6, "at A"))
        await pair.quiet()
    assert await refused is Refusal.EPOCH_CHANGED
    b.times_out.set()
    assert await waiting is Refusal.NO_VOTE
    b.times_out.clear()
    assert not await is_open(b)
    a.replica.range_lock.release(held)
    assert await writing
    await pair.until(PairState.PAIR)
    assert b.replica.role is PairRole.P_VOL and await b.read(6) == "at A"


async def test_a_vote_that_could_not_be_saved_leaves_no_doubt() -> None:
    """At the reconnect, A's vote could still become durable. The owner's claim needs no vote from the peer."""
    pair = Pair()
    a = pair.a
    b = pair.b
    async with pair:
        await pair.arm()
        await a.claim()
        await pair.until(PairState.PAIR)
        await a.do(PairVerb.SPLIT, s_vol_writable=True)
        await pair.until(PairState.PSUS)
        pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
        assert await refusal(b.claim()) is Refusal.NO_VOTE
        a.state_dir.running.clear()
        claiming = asyncio.create_task(a.claim())
        await pair.quiet()  # the claim waits for the disk
        await pair.connect()
        assert not b.replica.record.is_s_vol_writable
        a.state_dir.error = MediumFailure("the metadata cannot be written")
        a.state_dir.running.set()
        with pytest.raises(MediumFailure):
            await claiming
        a.state_dir.error = None
        await pair.quiet()
        assert b.replica.record.is_s_vol_writable and not a.replica.is_in_doubt


async def test_swap_request_is_rejected_if_epoch_has_changed(pair: Pair) -> None:
    a = pair.a
    b = pair.b
    a.state_dir.running.clear()
    resyncing = asyncio.create_task(refusal(a.do(PairVerb.RESYNC)))
    await pair.quiet()
    swapping = asyncio.create_task(refusal(b.do(PairVerb.SWAP_RESYNC)))
    await pair.quiet()
    a.state_dir.running.set()
    assert await resyncing is None
    assert await swapping is Refusal.EPOCH_CHANGED
    await pair.until(PairState.PAIR)
    assert b.replica.role is PairRole.S_VOL and not doubts(b)


async def test_request_is_not_sent_if_doubt_cannot_be_saved(pair: Pair) -> None:
    b = pair.b
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    b.state_dir.error = MediumFailure("the metadata cannot be written")
    with pytest.raises(MediumFailure):
        await b.do(PairVerb.SWAP_RESYNC)
    b.state_dir.error = None
    assert pair.wire.up and await is_open(b)
