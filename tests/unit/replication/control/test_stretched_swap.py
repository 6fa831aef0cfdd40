"""A planned takeover of a stretched pair is one epoch in PAIR, so a fault at any point leaves one array serving."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.pair_control.takeover import TakeoverMethod, plan_takeover
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure
from target.harness.waiting import wait_until
from tests.support.two_sites.hosts import read, write_with_retry
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Stretched, refusal, stretched_pair


@pytest.fixture
async def pair() -> AsyncIterator[Stretched]:
    async with stretched_pair() as pair:
        await write_with_retry(pair, pair.a, 1, "old")
        yield pair


async def test_swap_stays_in_pair_and_keeps_the_arbiter(pair: Stretched) -> None:
    before, saves = pair.a.replica.record.committed, len(pair.a.disk.records)
    assert plan_takeover(pair.b.control.status(), force=False).method is TakeoverMethod.SWAP
    writes = asyncio.gather(write_with_retry(pair, pair.a, 2, "at a"), write_with_retry(pair, pair.b, 3, "at b"))
    assert await pair.b.do(PairVerb.SWAP_RESYNC) == before.epoch + 1
    await writes
    assert (pair.a.replica.role, pair.b.replica.role) == (PairRole.S_VOL, PairRole.P_VOL)
    assert {(each.state, each.committed.arbiter) for each in pair.a.disk.records[saves:]} == {
        (PairState.PAIR, before.arbiter)
    }
    for site in (pair.a, pair.b):
        assert [await read(site, lba) for lba in (1, 2, 3)] == ["old", "at a", "at b"]


@pytest.mark.parametrize("winner", ["a", "b"])
@pytest.mark.parametrize("lost", ["proposal", "vote"])
async def test_link_loss_during_swap_leaves_the_winner_serving(pair: Stretched, lost: str, winner: str) -> None:
    survivor, loser = (pair.a, pair.b) if winner == "a" else (pair.b, pair.a)
    pair.wire.cut_at(is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(pair.wire), delivered=False)
    pair.witness.set_reachable_from(survivor)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    await wait_until(lambda: survivor.replica.is_standalone, what="a takeover")
    await write_with_retry(pair, survivor, 1, "new")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(loser, 1) == "new"


async def test_s_vol_that_fails_during_swap_does_not_serve_alone_and_hands_back(pair: Stretched) -> None:
    with pair.wire.delay_frames_from(pair.a.name, once=lambda: pair.a.replica.is_in_doubt):
        swap = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RESYNC)))
        await wait_until(lambda: pair.a.replica.is_in_doubt, what="the prepare")
        pair.b.disk.volume.fail("write")
        await pair.b.replica.handle_disk_error(MediumFailure("EIO"))
    await swap
    promoted = next(each for each in pair.b.disk.records if each.committed.p_serial == pair.b.serial)
    assert promoted.is_stale(pair.b.serial), "A is still failover-ready, and could win the witness"
    await wait_until(lambda: pair.a.replica.is_leader, what="the handover")
    await write_with_retry(pair, pair.a, 1, "new")
    assert await read(pair.b, 1) == "new"


async def test_loss_of_writes_during_a_swap_is_remembered() -> None:
    """An epoch that stays in PAIR copies nothing, so it must not let the failed replica win a later tiebreak."""
    async with stretched_pair() as pair:
        with pair.wire.delay_frames_from(pair.a.name, once=lambda: pair.a.replica.is_in_doubt):
            swap = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
            await wait_until(lambda: pair.a.replica.is_in_doubt, what="the prepared swap")
            await pair.a.replica.save_lost_writes([pair.a.serial])
        await swap
        assert pair.a.disk.record.disk_failed == (pair.a.serial,)
