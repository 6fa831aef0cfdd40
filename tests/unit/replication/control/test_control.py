"""The commit protocol between the two arrays of a pair, with link loss and crashes at the worst points.

Invariants I1 to I5 exclude two owners, two values for one epoch, GOOD for an uncommitted change, and the loss of an
acknowledged write. Patent Figures 3 to 5 and 12; ¶29 to ¶48.
"""

import asyncio
from dataclasses import replace

import pytest

from storage_model.errors import CheckCondition, LocalProtocolError
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.volume import MediumFailure, NotReady
from target.replication.control.votes import Votes
from target.replication.replica import record_changes
from target.replication.replica.replica import Replica
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Pair, refusal

pytestmark = pytest.mark.sample("one case")


async def refused_write(site: Site, lba: int = 0) -> bool:
    try:
        return not await site.write(lba, "unwanted")
    except CheckCondition, NotReady:
        return True


def other(pair: Pair, site: Site) -> Site:
    return pair.b if site is pair.a else pair.a


# At most one winner


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("turns", [0, 1, 3, 5, 8, 13, 21, 34])
async def test_exactly_one_of_two_concurrent_claims_succeeds(pair: Pair, order: str, turns: int) -> None:
    await pair.arm()
    sites = {"a": pair.a, "b": pair.b}
    first = asyncio.create_task(refusal(sites[order[0]].claim()))
    for _ in range(turns):
        await asyncio.sleep(0)
    second = asyncio.create_task(refusal(sites[order[1]].claim()))
    outcomes = await asyncio.gather(first, second)
    assert outcomes.count(None) == 1
    winner = sites[order[outcomes.index(None)]]
    await pair.until(PairState.PAIR)
    for site in (pair.a, pair.b):
        assert site.owner == winner.nexus()
        assert (site.replica.role is PairRole.P_VOL) is (site is winner)


async def test_only_owner_can_write_after_claim(pair: Pair) -> None:
    await pair.arm()
    await pair.b.claim()
    await pair.until(PairState.PAIR)
    assert await pair.b.write(0, "owner")
    assert not await pair.b.write(0, "another nexus", host="other")
    assert not await pair.a.write(0, "the loser")


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize("delivered", [False, True], ids=["PROPOSE lost", "ANSWER lost"])
async def test_in_doubt_claim_blocks_writes_and_commits_on_reconnect(
    pair: Pair, claimant: str, delivered: bool
) -> None:
    await pair.arm()
    site = {"a": pair.a, "b": pair.b}[claimant]
    pair.wire.cut_at(answers_proposal(pair.wire) if delivered else is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(site.claim()) is Refusal.NO_VOTE
    await pair.quiet()
    assert pair.a.replica.is_in_doubt  # A is the leader and has voted
    # While in doubt, A accepts no claim and no write, from either the old or the new owner.
    assert await refusal(pair.a.claim()) is Refusal.IN_DOUBT
    assert await refusal(pair.b.claim()) in (
        Refusal.PEER_UNREACHABLE,
        Refusal.SUSPENDED_BY_ERROR,
        Refusal.COPYING,
        None,
    )
    assert await refused_write(pair.a)
    await pair.connect()
    for replica in (pair.a.replica, pair.b.replica):
        assert replica.record.committed.is_owned_by(site.serial, site.nexus())
        assert not replica.is_in_doubt


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize("delivered", [False, True], ids=["PROPOSE lost", "ANSWER lost"])
async def test_withdrawn_claim_owns_nothing_after_its_doubt_is_resolved(
    pair: Pair, claimant: str, delivered: bool
) -> None:
    """The host got RESERVATION CONFLICT, so a claim that commits later is released (step 116 of patent Figure 5)."""
    await pair.arm()
    site = {"a": pair.a, "b": pair.b}[claimant]
    pair.wire.cut_at(answers_proposal(pair.wire) if delivered else is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(site.claim()) is Refusal.NO_VOTE
    await site.control.withdraw(site.nexus())
    await pair.connect()
    for replica in (pair.a.replica, pair.b.replica):
        assert replica.record.committed.owner is None
    if pair.a.replica.state is PairState.PSUE:
        await pair.recover()
    assert await refusal(other(pair, site).claim()) is None


async def test_withdrawals_of_several_hosts_are_tracked_separately(pair: Pair) -> None:
    await pair.arm()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.b.claim("one")) is Refusal.NO_VOTE
    await pair.b.control.withdraw(pair.b.nexus("one"))
    assert await refusal(pair.b.claim("two")) is Refusal.PEER_UNREACHABLE
    await pair.b.control.withdraw(pair.b.nexus("two"))
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


async def test_new_claim_after_withdrawal_owns_volume_only_if_it_succeeds(pair: Pair) -> None:
    await pair.arm()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.b.claim()) is Refusal.NO_VOTE
    await pair.b.control.withdraw(pair.b.nexus())
    await pair.quiet()
    pair.b.state_dir.running.clear()  # delay B's vote, so that the new claim finds the pair unchanged
    await pair.wire.connect()
    again = asyncio.create_task(refusal(pair.b.claim()))
    await pair.quiet()
    pair.b.state_dir.running.set()
    outcome = await again
    await pair.quiet()
    if outcome is not None:  # the host gets RESERVATION CONFLICT, and its shim withdraws the claim
        await pair.b.control.withdraw(pair.b.nexus())
        await pair.quiet()
    assert (outcome is None) == (pair.b.owner == pair.b.nexus())


async def test_delayed_release_does_not_undo_later_claim(pair: Pair) -> None:
    """WITHDRAW times out at the shim, and the host's next RESERVE gets GOOD before the old release runs."""
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    async with pair.a.replica.change_lock:
        withdrawing = asyncio.create_task(pair.a.control.withdraw(pair.a.nexus()))
        await pair.quiet()
        assert await refusal(pair.a.claim()) is None
    await withdrawing
    await pair.quiet()
    assert pair.a.owner == pair.a.nexus()


async def test_claim_fails_while_owners_release_is_being_committed(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    for state_dir in (pair.a.state_dir, pair.b.state_dir):
        pair.a.replica.saving.withdraw_claim(pair.a.nexus())
        await record_changes.save_withdrawn(pair.a.replica)  # so that only the vote waits for the disk
        state_dir.running.clear()
        releasing = asyncio.create_task(pair.a.control.on_release(pair.a.nexus()))
        await pair.quiet()
        assert await refusal(pair.a.claim()) is not None
        state_dir.running.set()
        await releasing
        await pair.quiet()
        assert pair.a.owner is None
        await pair.a.claim()
        await pair.until(PairState.PAIR)


async def test_claim_waits_only_for_saves_of_withdrawals(pair: Pair) -> None:
    replica = pair.a.replica
    nexus = pair.a.nexus()
    pair.a.state_dir.running.clear()
    vote = {"quorum0": replace(replica.record.committed, epoch=replica.record.committed.epoch + 1)}
    voting = asyncio.create_task(pair.a.control.group.votes.prepare(vote))
    await pair.quiet()
    await asyncio.wait_for(record_changes.save_withdrawn(replica), 30)
    replica.saving.withdraw_claim(nexus)
    withdrawing = asyncio.create_task(record_changes.save_withdrawn(replica))
    pair.a.state_dir.running.set()
    await voting
    pair.a.state_dir.running.clear()
    await pair.quiet()
    # Simulate a new claim while the withdrawal is still being saved.
    replica.saving.withdrawn_claims.pop(nexus)
    claiming = asyncio.create_task(record_changes.save_withdrawn(replica))
    await pair.quiet()
    assert not claiming.done()
    pair.a.state_dir.running.set()
    await asyncio.gather(withdrawing, claiming)
    assert replica.record.withdrawn == ()


async def test_claim_fails_while_owners_release_is_in_doubt(pair: Pair) -> None:
    """Otherwise the other site could win once the release commits, and two hosts would act as the owner."""
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    await pair.a.control.on_release(pair.a.nexus())
    await pair.quiet()
    assert pair.a.replica.is_in_doubt
    assert await refusal(pair.a.claim()) is not None
    await pair.connect()
    assert pair.a.owner is None


async def test_release_while_disconnected_is_applied_on_reconnect(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    await pair.disconnect()
    await pair.a.control.on_release(pair.a.nexus())
    assert pair.a.owner == pair.a.nexus()
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


async def test_new_claim_cancels_release_made_while_disconnected(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    await pair.disconnect()
    await pair.a.control.on_release(pair.a.nexus())
    assert await refusal(pair.a.claim()) is None
    await pair.connect()
    assert pair.a.owner == pair.a.nexus()


async def test_only_owner_can_claim_while_disconnected(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    await pair.b.do(PairVerb.SPLIT)
    await pair.quiet()
    await pair.disconnect()
    assert await refusal(pair.b.claim()) is Refusal.PEER_UNREACHABLE
    assert await refusal(pair.a.claim()) is None
    assert await refusal(pair.a.claim()) is None
    assert await refusal(pair.a.claim("other")) is Refusal.IN_DOUBT
    assert await pair.a.write(3, "still the owner")
    await pair.connect()
    assert await refusal(pair.b.claim()) is not None
    await pair.until(PairState.PAIR)
    assert pair.b.owner == pair.a.nexus()
    assert pair.b.stored(3) == "still the owner"


async def test_release_after_in_doubt_claim_of_owner_is_applied_on_reconnect(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()
    await pair.disconnect()
    assert await refusal(pair.a.claim()) is None  # in doubt, but A's host is the owner with either outcome
    await pair.a.control.on_release(pair.a.nexus())
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


async def test_claim_withdrawn_while_queued_is_not_committed(pair: Pair) -> None:
    await pair.arm()
    async with pair.a.replica.change_lock:
        claiming = asyncio.create_task(refusal(pair.b.claim()))
        await pair.quiet()
        pair.b.times_out.set()
        assert await claiming is Refusal.NO_VOTE
        await pair.b.control.withdraw(pair.b.nexus())
        pair.a.times_out.set()
        await pair.quiet()
    await pair.quiet()
    assert pair.a.replica.state is PairState.PSUS and not pair.a.replica.is_in_doubt


async def test_timed_out_forwarded_claim_is_released_after_commit(pair: Pair) -> None:
    await pair.arm()
    pair.a.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.b.claim()))
    await pair.quiet()
    pair.b.times_out.set()
    assert await claiming is Refusal.NO_VOTE
    await pair.b.control.withdraw(pair.b.nexus())
    pair.b.times_out.clear()
    pair.a.state_dir.running.set()
    await pair.quiet()
    assert pair.a.owner is None and pair.b.owner is None
    assert pair.a.replica.record.committed.epoch == pair.b.replica.record.committed.epoch


@pytest.mark.parametrize("slow", ["a", "b"])
async def test_timeout_cancels_queued_request_but_not_started_vote(pair: Pair, slow: str) -> None:
    await pair.arm()
    state_dir = pair.site(slow).state_dir
    state_dir.running.clear()
    voting = asyncio.create_task(refusal(pair.a.claim()))
    await pair.quiet()
    waiting = asyncio.create_task(refusal(pair.a.claim("other")))
    await pair.quiet()
    pair.a.times_out.set()
    assert await waiting is Refusal.NO_VOTE
    assert await voting is Refusal.NO_VOTE
    state_dir.running.set()
    await pair.until(PairState.PAIR)
    assert pair.a.owner == pair.b.owner == pair.a.nexus()


async def test_claim_with_resync_at_s_vol_is_rejected(pair: Pair) -> None:
    """An S-VOL's array accepts a resync with a named source, but a claim would create an owner that cannot write."""
    await pair.arm()
    command = pair.b.do(PairVerb.RECOVER, claim=pair.b.nexus(), good_side=Side.P_VOL)
    assert await refusal(command) is Refusal.IS_S_VOL


# Crashes


@pytest.mark.parametrize("claimant", ["a", "b"])
async def test_vote_survives_crash_and_leader_releases_its_unacknowledged_claim(pair: Pair, claimant: str) -> None:
    await pair.arm()
    site = {"a": pair.a, "b": pair.b}[claimant]
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    epoch = pair.a.replica.record.committed.epoch
    assert await refusal(site.claim()) is Refusal.NO_VOTE
    await pair.a.crash()
    await pair.b.crash()
    await pair.a.start()
    await pair.b.start()
    assert pair.a.replica.is_in_doubt
    await pair.connect()
    assert pair.a.replica.record.committed.epoch > epoch
    values = {record.committed.epoch: record.committed for record in pair.b.disk.records}
    assert values[epoch + 1].is_owned_by(site.serial, site.nexus())
    if claimant == "a":  # A's in-doubt claim ended with its session in the crash
        assert pair.a.owner is None


@pytest.mark.parametrize("crashed", ["a", "b"])
@pytest.mark.parametrize("turns", range(0, 56, 2))  # the claim takes 51 iterations
async def test_crash_at_any_point_of_claim_keeps_agreement_and_data(pair: Pair, crashed: str, turns: int) -> None:
    await pair.arm()
    assert await pair.a.write(5, "acknowledged")
    claiming = asyncio.create_task(refusal(pair.b.claim()))
    for _ in range(turns):
        await asyncio.sleep(0)
    site = {"a": pair.a, "b": pair.b}[crashed]
    epoch = pair.b.replica.record.committed.epoch
    acknowledged = claiming.done() and claiming.result() is None
    await site.crash()
    claiming.cancel()
    await asyncio.gather(claiming, return_exceptions=True)
    await site.start()
    await pair.connect()
    a = pair.a.replica
    b = pair.b.replica
    assert a.record.committed == b.record.committed
    assert not a.is_in_doubt and not b.is_in_doubt
    assert b.record.committed.epoch >= epoch
    if acknowledged:
        assert pair.b.owner == pair.b.nexus()
    if a.state is PairState.PSUE:
        await pair.recover()
    await pair.quiet()
    assert await pair.p_vol.read(5) == "acknowledged"


async def test_rejected_proposal_leaves_leader_in_doubt(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    await pair.arm()

    async def refuse(self: Votes, frame: Frame) -> Frame:
        return Frame(FrameType.ANSWER, flags=Answer.REFUSED)

    with monkeypatch.context() as patch:
        patch.setattr(Votes, "handle_proposal", refuse)
        assert await refusal(pair.a.claim()) is Refusal.NO_VOTE
        assert pair.a.replica.is_in_doubt and pair.a.owner is None
        assert await refusal(pair.a.claim("other")) is Refusal.IN_DOUBT


async def test_vote_is_durable_before_it_is_sent(pair: Pair) -> None:
    await pair.arm()
    pair.a.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.a.claim()))
    before = len(pair.wire.delivered)
    await pair.quiet()
    assert len(pair.wire.delivered) == before  # A has not saved its vote, so it has sent no frame
    pair.b.state_dir.running.clear()
    pair.a.state_dir.running.set()
    await pair.quiet()
    assert [frame.type for frame in pair.wire.delivered[before:]] == [FrameType.PROPOSE]  # B has not saved: no ANSWER
    assert not claiming.done()
    pair.b.state_dir.running.set()
    assert await claiming is None


async def test_second_vote_while_in_doubt_is_not_persisted(pair: Pair) -> None:
    await pair.arm()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.a.do(PairVerb.RESYNC)) is Refusal.NO_VOTE
    first = pair.a.disk.record.prepared
    assert first is not None
    with pytest.raises(LocalProtocolError):
        await pair.a.control.group.votes.prepare({"quorum0": replace(first, state=PairState.SMPL)})
    assert pair.a.disk.record.prepared == first
    assert pair.a.replica.saving.pending_epoch is None


@pytest.mark.parametrize("failing", ["a", "b"])
async def test_vote_that_cannot_be_saved_is_not_sent(pair: Pair, failing: str) -> None:
    await pair.arm()
    state_dir = pair.site(failing).state_dir
    state_dir.error = MediumFailure("full")
    with pytest.raises((MediumFailure, PairRefused)):
        await asyncio.wait_for(pair.a.claim(), 5)
    await pair.quiet()
    state_dir.error = None
    pair.wire.errors.clear()
    for site in (pair.a, pair.b):
        assert site.replica.saving.pending_epoch is None
        assert site.owner is None
    await pair.disconnect()
    await pair.connect()
    assert pair.a.replica.record.committed == pair.b.replica.record.committed
    assert await refusal(pair.a.claim()) is None


async def test_commit_that_cannot_be_saved_stays_in_doubt(pair: Pair) -> None:
    """The agreement register must not be ahead of the persisted record, or the epoch would never be applied."""
    await pair.arm()
    pair.b.state_dir.running.clear()
    claiming = asyncio.create_task(pair.a.claim())
    await pair.quiet()
    pair.a.state_dir.error = MediumFailure("full")
    pair.b.state_dir.running.set()
    with pytest.raises(MediumFailure):
        await asyncio.wait_for(claiming, 5)
    pair.a.state_dir.error = None
    assert pair.a.replica.is_in_doubt
    await pair.disconnect()
    await pair.connect()
    assert pair.a.owner == pair.b.owner == pair.a.nexus()


@pytest.mark.parametrize("winner", ["a", "b"])
async def test_suspension_saved_only_after_reconnect_is_reported_to_peer(pair: Pair, winner: str) -> None:
    """The link fails while B saves a commit, and returns before B has saved the suspension.

    If B then reported a stale state, A would stay in PAIR or COPY while B is in PSUE.
    """
    await pair.arm()
    b = pair.b
    b.state_dir.running.clear()
    claim = asyncio.create_task(refusal((pair.a if winner == "a" else b).claim()))
    await pair.quiet()
    await pair.disconnect()
    b.state_dir.running.set()
    epoch = pair.a.replica.record.committed.epoch
    for _ in range(20):
        if b.disk.record.committed.epoch > epoch:
            break
        await asyncio.sleep(0)
    b.state_dir.running.clear()
    await pair.connect()
    assert b.replica.state is PairState.COPY, "suspended, but that is not durable yet"
    b.state_dir.running.set()
    await claim
    await pair.until(PairState.PSUE)


async def test_timed_out_withdrawal_takes_effect_later(pair: Pair) -> None:
    """WITHDRAW always returns GOOD, so its timeout must not cancel the release."""
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    async with pair.a.replica.change_lock:
        withdrawal = asyncio.create_task(pair.a.control.withdraw(pair.a.nexus()))
        await pair.quiet()
        pair.a.times_out.set()
        await withdrawal
        pair.a.times_out.clear()
        assert pair.a.owner == pair.a.nexus()
    await pair.until(PairState.PSUS)
    assert pair.a.owner is pair.b.owner is None


async def test_withdrawal_takes_effect_if_peer_is_already_suspended(pair: Pair) -> None:
    """The flush before the release detects the peer's suspension, so the release commits in PSUE."""
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    await pair.b.replica.group.suspend(pair.b.replica, "a fault")
    await pair.a.control.withdraw(pair.a.nexus())
    await pair.until(PairState.PSUE)
    assert pair.a.owner is pair.b.owner is None


async def test_doubt_after_failed_metadata_save_is_resolved_by_next_request(pair: Pair) -> None:
    """The link stays up, so no reconnect would repeat the proposal."""
    await pair.arm()
    pair.b.state_dir.running.clear()
    resyncing = asyncio.create_task(pair.a.do(PairVerb.RESYNC))
    await pair.quiet()
    pair.a.state_dir.error = MediumFailure("full")
    pair.b.state_dir.running.set()
    with pytest.raises(MediumFailure):
        await asyncio.wait_for(resyncing, 5)
    pair.a.state_dir.error = None
    assert pair.a.replica.is_in_doubt and pair.b.replica.state is PairState.COPY
    assert await refusal(pair.a.do(PairVerb.RESYNC)) is Refusal.COPYING
    await pair.until(PairState.PAIR)


async def test_failed_copy_suspends_pair_even_if_metadata_cannot_be_saved(pair: Pair) -> None:
    """A pair left in COPY without a copy task would reject every resync until a restart."""
    await pair.arm()
    assert await pair.a.write(5, "only at A")

    pair.b.disk.volume.hold("write")
    assert await refusal(pair.b.claim()) is None
    await pair.b.disk.volume.until_held("write")
    pair.b.state_dir.error = MediumFailure("full")
    pair.b.disk.volume.fail("write", MediumFailure("full"))
    pair.b.disk.volume.release()
    await pair.quiet()
    pair.b.disk.volume.repair()
    assert pair.b.replica.state is PairState.PSUE
    pair.b.state_dir.error = None
    await pair.recover()
    assert await pair.b.read(5) == "only at A"


async def test_copy_whose_end_cannot_be_saved_suspends_the_pair(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pair left in COPY without a copy task would reject every resync until a restart."""

    async def fail(replica: Replica, epoch: int) -> bool:
        raise MediumFailure("full")

    with monkeypatch.context() as patch:
        patch.setattr(record_changes, "save_copy_done", fail)
        assert await refusal(pair.a.do(PairVerb.CREATE)) is None
        await pair.quiet()
    assert pair.a.replica.state is PairState.PSUE
    await pair.recover()


async def test_read_at_p_vol_fails_while_swap_is_in_doubt(pair: Pair) -> None:
    """B is already a standalone P-VOL with newer data, but A has not received the reply."""
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    assert await pair.b.write(5, "at B")
    pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    await pair.quiet()
    assert await pair.b.read(5) == "at B"
    with pytest.raises(NotReady):
        await pair.a.read(5)
    await pair.connect()
    await pair.recover()
    assert await pair.b.read(5) == "at B"


async def test_read_at_former_p_vol_waits_until_swap_is_saved(pair: Pair) -> None:
    """A has received the reply that makes B the P-VOL, but has not yet saved it."""
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    assert await pair.b.write(5, "at B")
    swapping = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.until_proposed()
    pair.b.state_dir.running.clear()
    await pair.quiet()
    pair.a.state_dir.running.clear()
    pair.b.state_dir.running.set()
    await pair.quiet()
    assert pair.b.replica.role is PairRole.P_VOL is pair.a.replica.role
    reading = asyncio.create_task(pair.a.read(5))
    await pair.quiet()
    assert not reading.done()
    pair.a.state_dir.running.set()
    with pytest.raises(CheckCondition):
        await reading
    await swapping
