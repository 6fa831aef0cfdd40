"""Neither array can create a pair from a volume that is being sanitized or formatted."""

import asyncio
from itertools import chain, repeat

import pytest

from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair, refusal

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("requester", ["a", "b"])
@pytest.mark.parametrize("busy", ["a", "b"])
async def test_create_with_busy_volume_is_rejected(pair: Pair, requester: str, busy: str) -> None:
    """The rejection precedes any vote, so no array is in doubt."""
    sites = {"a": pair.a, "b": pair.b}
    sites[busy].replica.store.is_busy = lambda: True
    assert await refusal(sites[requester].do(PairVerb.CREATE)) is Refusal.BUSY
    for site in sites.values():
        assert site.replica.role is PairRole.SMPL and not site.replica.is_in_doubt
        assert site.disk.records == []
    sites[busy].replica.store.is_busy = lambda: False
    assert await refusal(sites[requester].do(PairVerb.CREATE)) is None
    await pair.until(PairState.PAIR)


async def test_peer_that_becomes_busy_after_ready_check_does_not_vote(pair: Pair) -> None:
    """The leader stays in doubt. The proposal commits at a reconnect after the volume is no longer busy."""
    answers = chain([False], repeat(True))
    pair.b.replica.store.is_busy = lambda: next(answers)
    assert await refusal(pair.a.do(PairVerb.CREATE)) is Refusal.NO_VOTE
    assert pair.b.replica.role is PairRole.SMPL and pair.b.disk.records == []
    assert pair.a.replica.is_in_doubt
    pair.wire.cut()
    await pair.connect()
    assert pair.b.replica.role is PairRole.SMPL
    pair.b.replica.store.is_busy = lambda: False
    pair.wire.cut()
    await pair.connect()
    await pair.until(PairState.PAIR)


async def test_leader_that_becomes_busy_before_its_vote_rejects_create(pair: Pair) -> None:
    answers = chain([False], repeat(True))
    pair.a.replica.store.is_busy = lambda: next(answers)
    assert await refusal(pair.a.do(PairVerb.CREATE)) is Refusal.BUSY
    assert not pair.a.replica.is_in_doubt and pair.a.disk.records == []


async def test_link_loss_during_ready_check_leaves_no_doubt(pair: Pair) -> None:
    pair.wire.cut_at(is_type(FrameType.READY), delivered=False)
    assert await refusal(pair.a.do(PairVerb.CREATE)) is Refusal.PEER_UNREACHABLE
    assert not pair.a.replica.is_in_doubt


@pytest.mark.parametrize("slow", ["a", "b"])
async def test_change_is_pending_while_vote_is_being_saved(pair: Pair, slow: str) -> None:
    """Operations that are forbidden on a paired volume must not start during this time either."""
    site = {"a": pair.a, "b": pair.b}[slow]
    assert not site.control.is_change_pending
    site.state_dir.running.clear()
    creating = asyncio.create_task(pair.a.do(PairVerb.CREATE))
    await pair.quiet()
    assert site.replica.role is PairRole.SMPL and site.control.is_change_pending
    site.state_dir.running.set()
    await creating
    await pair.until(PairState.PAIR)
    assert not site.control.is_change_pending


@pytest.mark.parametrize("verb", [PairVerb.DELETE, PairVerb.SPLIT])
async def test_split_and_delete_are_accepted_while_busy(pair: Pair, verb: PairVerb) -> None:
    await pair.mirror()
    pair.a.replica.store.is_busy = pair.b.replica.store.is_busy = lambda: True
    assert await refusal(pair.a.do(verb)) is None


@pytest.mark.parametrize("busy", ["a", "b"])
async def test_swap_with_busy_replica_is_rejected(pair: Pair, busy: str) -> None:
    await pair.arm()
    {"a": pair.a, "b": pair.b}[busy].replica.store.is_busy = lambda: True
    assert await refusal(pair.b.claim()) is (Refusal.BUSY if busy == "a" else Refusal.NO_VOTE)
    assert pair.a.replica.role is PairRole.P_VOL and pair.a.replica.state is PairState.PSUS
