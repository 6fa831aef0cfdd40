"""A consistency group commits and suspends atomically under any failure (invariant I9)."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.record import PairRefused
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.protocol.proposal_frames import Proposal
from storage_model.volume import MediumFailure
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import answers_proposal, is_type, when_exhausted
from tests.support.two_sites.pairs import Group, refusal

pytestmark = pytest.mark.sample("one case")

PAIRS = ("data", "index", "log")


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    async with Group() as group:
        yield group


@pytest.fixture
async def with_quorum() -> AsyncIterator[Group]:
    async with Group({"data": False, "log": False, "quorum": True}) as group:
        yield group


# Atomic commit


@pytest.mark.parametrize("at", ["a", "b"])
async def test_group_split_advances_every_pair_by_one_epoch_in_one_transaction(group: Group, at: str) -> None:
    await group.mirror()
    site = {"a": group.a, "b": group.b}[at]
    before = group.a.epochs
    await site.do(PairVerb.SPLIT)
    await group.until(PairState.PSUS)
    assert group.a.epochs == group.b.epochs == {pair: epoch + 1 for pair, epoch in before.items()}
    committed = [
        set(each)
        for each in group.b.state_dir.transactions
        if {record.state for record in each.values()} == {PairState.PSUS}
    ]
    assert committed == [set(PAIRS)], "one transaction has them all"
    await group.a.do(PairVerb.RESYNC)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.a)


@pytest.mark.parametrize("suspended", [False, True], ids=["PAIR", "PSUS"])
async def test_takeover_of_a_group_swaps_all_its_pairs(group: Group, suspended: bool) -> None:
    await (group.suspend() if suspended else group.mirror())
    for pair, member in group.a.members.items():
        await member.write(3, pair)
    await group.b.do(PairVerb.SWAP_RESYNC)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)
    for pair, member in group.b.members.items():
        assert await member.read(3) == pair
        assert await member.write(4, "after")
        assert group.a.members[pair].stored(4) == "after"


async def test_request_rejected_by_one_pair_is_rejected_for_all(group: Group) -> None:
    await group.mirror()
    await group.a.members["log"].replica.group.suspend(group.a.members["log"].replica, "a fault")
    assert group.a.states == {(PairRole.P_VOL, PairState.PSUE)}
    await group.a.members["data"].do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await group.quiet()
    before = group.a.epochs
    assert await refusal(group.a.do(PairVerb.SPLIT)) is Refusal.SUSPENDED_BY_ERROR
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.SUSPENDED_BY_ERROR
    assert group.a.epochs == before
    await group.a.do(PairVerb.RECOVER, "log", good_side=Side.P_VOL)
    await group.until(PairState.PAIR)


async def test_group_split_skips_pair_that_is_already_split(group: Group) -> None:
    await group.mirror()
    await group.a.members["log"].do(PairVerb.SPLIT)
    before = group.a.epochs
    await group.b.do(PairVerb.SPLIT)
    await group.until(PairState.PSUS)
    assert group.a.epochs == {**{pair: epoch + 1 for pair, epoch in before.items()}, "log": before["log"]}
    assert await refusal(group.b.do(PairVerb.SPLIT)) is Refusal.ALREADY_SUSPENDED


async def test_group_with_p_vols_at_both_arrays_rejects_split_but_accepts_swap(group: Group) -> None:
    await group.suspend()
    await group.b.members["log"].do(PairVerb.SWAP_RESYNC)
    await group.quiet()
    await group.a.members["data"].do(PairVerb.RESYNC)
    await group.a.members["index"].do(PairVerb.RESYNC)
    await group.until(PairState.PAIR)
    assert await refusal(group.a.do(PairVerb.SPLIT)) is Refusal.GROUP_DIVIDED
    await group.b.do(PairVerb.SWAP_RESYNC)  # swaps only the pairs whose P-VOL is at A
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)


async def test_expected_epoch_is_that_of_the_addressed_pair(group: Group) -> None:
    await group.mirror()
    epoch = group.a.epochs["log"]
    assert await refusal(group.a.do(PairVerb.SPLIT, "log", expected_epoch=epoch + 1)) is Refusal.EPOCH_CHANGED
    await group.a.do(PairVerb.SPLIT, "log", expected_epoch=epoch)
    await group.until(PairState.PSUS)


async def test_swap_is_rejected_if_both_replicas_of_any_pair_were_written(group: Group) -> None:
    await group.mirror()
    await group.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await group.quiet()
    await group.a.members["log"].write(1, "P-VOL")
    await group.b.members["log"].write(1, "S-VOL")
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.BOTH_WRITTEN
    assert {role for role, _ in group.a.states} == {PairRole.P_VOL}
    await group.b.do(PairVerb.SWAP_RECOVER, good_side=Side.S_VOL)
    await group.until(PairState.PAIR)
    assert group.a.members["log"].stored(1) == "S-VOL"


async def test_two_takeovers_at_once_have_one_winner(group: Group) -> None:
    await group.suspend()
    outcomes = await asyncio.gather(refusal(group.a.do(PairVerb.RESYNC)), refusal(group.b.do(PairVerb.SWAP_RESYNC)))
    assert outcomes.count(None) == 1
    await group.until(PairState.PAIR)
    group.check_p_vols(group.a if outcomes[0] is None else group.b)


# Link loss and crashes


@pytest.mark.parametrize("crashed", [None, "a", "b"])
@pytest.mark.parametrize("lost", ["proposal", "answer"])
async def test_in_doubt_group_swap_commits_on_reconnect(group: Group, lost: str, crashed: str | None) -> None:
    await group.suspend()
    trap = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(group.wire)
    group.wire.cut_at(trap, delivered=False)
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    await group.quiet()
    assert all(member.replica.is_in_doubt for member in group.a.members.values())
    assert await refusal(group.a.members["data"].do(PairVerb.RESYNC)) is Refusal.IN_DOUBT
    if crashed is not None:
        site = {"a": group.a, "b": group.b}[crashed]
        await site.crash()
        await site.start()
    await group.connect()
    assert not group.a.in_doubt and not group.b.in_doubt
    group.check_one_side()
    group.check_p_vols(group.b)


@pytest.mark.parametrize("proposed", ["the next epoch", "a committed epoch"])
async def test_late_proposal_for_one_pair_does_not_resolve_group_doubt(group: Group, proposed: str) -> None:
    """A proposal from a closed connection reports one pair's epoch as committed, although the whole group's is.

    A proposal for an epoch below the one that it reports, which pairvol never sends, must not resolve the doubt either.
    """
    await group.suspend()
    group.wire.cut_at(answers_proposal(group.wire), delivered=False)
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    await group.quiet()
    before = {name: member.replica.record for name, member in group.a.members.items()}
    there = group.b.members["data"]
    committed = there.replica.record.committed
    assert all(record.prepared is not None and record.committed.epoch < committed.epoch for record in before.values())
    bitmaps = {"data": there.control.pair.resync.compress_bitmap()}
    group.a.members["data"].replica.peer.pair = there.control.describe()
    following = (
        replace(committed, epoch=committed.epoch + 1) if proposed == "the next epoch" else before["data"].committed
    )
    late = Proposal({"data": following}, {"data": committed}, bitmaps).encode()
    reply = await group.a.members["data"].control.group.votes.handle_proposal(Frame(FrameType.PROPOSE, payload=late))
    assert reply.flags == (Answer.REFUSED if proposed == "the next epoch" else Answer.DONE)
    assert {name: member.replica.record for name, member in group.a.members.items()} == before
    group.a.members["data"].replica.peer.pair = None
    await group.connect()
    group.check_one_side()
    group.check_p_vols(group.b)


async def until_p_vol(site: Site) -> None:
    for _ in range(200):
        if site.replica.role is PairRole.P_VOL:
            return
        await asyncio.sleep(0)
    pytest.fail("it did not become the P-VOL")


async def test_leader_that_failed_to_save_commit_recovers_while_group_vote_is_pending(group: Group) -> None:
    """Otherwise each array would wait forever for the other's vote, because the link is up and no handshake occurs."""
    here = group.a.members
    there = group.b.members
    for pair in ("data", "index"):
        await here[pair].do(PairVerb.CREATE, remote_p_vol=True)
    creating = asyncio.create_task(here["log"].do(PairVerb.CREATE, remote_p_vol=True))
    await until_p_vol(there["log"])
    here["log"].state_dir.error = MediumFailure("full")
    with pytest.raises(MediumFailure):
        await creating
    await group.quiet()
    here["log"].state_dir.error = None
    assert group.a.in_doubt and group.b.states == {(PairRole.P_VOL, PairState.PSUE)}
    assert await refusal(group.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)) is Refusal.NO_VOTE
    assert await refusal(here["log"].do(PairVerb.CREATE, remote_p_vol=True)) is not Refusal.IN_DOUBT
    assert not group.a.in_doubt
    assert await refusal(group.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)) in (None, Refusal.COPYING)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)


@pytest.mark.parametrize("crashed", ["a", "b"])
@pytest.mark.parametrize("turns", range(0, 75, 3))  # the swap takes 58 iterations
async def test_crash_at_any_point_of_takeover_keeps_group_atomic(group: Group, crashed: str, turns: int) -> None:
    await group.mirror()
    site = {"a": group.a, "b": group.b}[crashed]
    outcome = await group.crash_during(site, PairVerb.SWAP_RESYNC, turns)
    for each in (group.a, group.b):
        assert len({member.disk.record.committed.epoch for member in each.members.values()}) == 1, "I9"
        each.times_out.clear()
    await site.start()
    await group.connect()
    assert not group.a.in_doubt and not group.b.in_doubt
    group.check_one_side()
    if outcome is None:
        group.check_p_vols(group.b)


@pytest.mark.parametrize("cut_after", range(14))
async def test_link_loss_at_any_frame_of_takeover_keeps_group_atomic(group: Group, cut_after: int) -> None:
    await group.mirror()
    frames = iter(range(cut_after))
    group.wire.cut_at(when_exhausted(frames), delivered=bool(cut_after % 2))
    await refusal(group.b.do(PairVerb.SWAP_RESYNC))
    await group.quiet()
    await group.connect()
    assert not group.a.in_doubt and not group.b.in_doubt
    group.check_one_side()


@pytest.mark.parametrize("failing", ["a", "b"])
async def test_transaction_that_fails_changes_no_pair(group: Group, failing: str) -> None:
    await group.suspend()
    before = group.a.epochs
    site = {"a": group.a, "b": group.b}[failing]
    site.state_dir.error = MediumFailure("the metadata cannot be written")
    with pytest.raises((PairRefused, MediumFailure)):
        await asyncio.wait_for(group.b.do(PairVerb.SWAP_RESYNC), 5)
    await group.quiet()
    assert group.a.epochs == group.b.epochs == before
    site.state_dir.error = None
    group.wire.errors.clear()  # the array that could not reply has dropped the link
    await group.connect()
    if failing == "a":
        await group.b.do(PairVerb.SWAP_RESYNC)
    await group.quiet()
    group.check_p_vols(group.b)


async def test_request_that_times_out_while_queued_changes_nothing(group: Group) -> None:
    await group.suspend()
    before = group.a.epochs
    async with group.a.members["log"].replica.change_lock:
        request = asyncio.create_task(refusal(group.a.do(PairVerb.RESYNC)))
        await group.quiet()
        group.a.times_out.set()
        assert await request is Refusal.NO_VOTE
    await group.quiet()
    assert group.a.epochs == before and not group.a.in_doubt


@pytest.mark.parametrize("is_reload", [True, False])
async def test_partial_status_batch_survives_a_reload_but_not_a_reconnection(group: Group, is_reload: bool) -> None:
    await group.suspend()
    await group.disconnect()
    frames_before = iter(range(len(PAIRS) - 1))
    with group.wire.delay_frames_from(group.a.name, once=lambda: next(frames_before, None) is None):
        await group.connect()
        group.b.group.on_link_up(group.a.advertised_pairs(), PAIRS if is_reload else None)
        await group.quiet()
    await group.quiet()
    assert [member.replica.is_connected for member in group.b.members.values()] == [is_reload, is_reload, True]


# Forced takeover


async def test_forced_takeover_is_one_transaction_at_each_array(group: Group) -> None:
    await group.mirror()
    await group.disconnect()
    await group.b.do(PairVerb.TAKEOVER)
    assert group.b.states == {(PairRole.P_VOL, PairState.PSUE)}
    assert set(group.b.state_dir.transactions[-1]) == set(PAIRS)
    written = len(group.a.state_dir.transactions)
    await group.connect()
    group.check_p_vols(group.b)
    group.check_one_side()
    assert set(group.a.state_dir.transactions[written]) == set(PAIRS)
    await group.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await group.until(PairState.PAIR)


async def test_forced_takeover_is_rejected_while_peer_is_reachable(group: Group) -> None:
    await group.suspend()
    assert await refusal(group.b.do(PairVerb.TAKEOVER)) is Refusal.PEER_REACHABLE


@pytest.mark.parametrize("pairs", [PAIRS, ("log",)], ids=["group", "one pair"])
async def test_forced_takeover_at_voter_aborts_undelivered_proposal(group: Group, pairs: tuple[str, ...]) -> None:
    await group.suspend()
    group.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(group.a.do(PairVerb.RESYNC)) is Refusal.NO_VOTE
    await group.quiet()
    if len(pairs) > 1:
        await group.b.do(PairVerb.TAKEOVER)
    else:
        await group.b.members["log"].do(PairVerb.TAKEOVER)
    await group.connect()
    assert not group.a.in_doubt and not group.b.in_doubt
    assert group.a.epochs == group.b.epochs
    for pair, member in group.b.members.items():
        assert (member.replica.role is PairRole.P_VOL) is (pair in pairs)


@pytest.mark.parametrize("wrong", ["a", "b"])
async def test_takeover_at_both_arrays_is_split_brain_despite_different_epochs(wrong: str) -> None:
    group = Group(fence=FenceLevel.DATA)
    await group.start()
    await group.mirror()
    group.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(group.a.do(PairVerb.SPLIT)) is Refusal.NO_VOTE
    await group.until(PairState.PSUE)
    for site in (group.a, group.b):
        await site.do(PairVerb.TAKEOVER)
    assert all(group.a.epochs[pair] == group.b.epochs[pair] + 1 for pair in group.a.epochs), "above A's vote"
    await group.connect()
    for site in (group.a, group.b):
        assert site.states == {(PairRole.P_VOL, PairState.PSUE)}
        assert all(
            member.replica.peer.saw_split_brain and not member.replica.is_connected for member in site.members.values()
        )
    await (group.a if wrong == "a" else group.b).do(PairVerb.DELETE, force=True)
    await group.until(PairState.SMPL)
    await group.a.do(PairVerb.CREATE)
    await group.until(PairState.PAIR)
    group.has_split_brain = True  # two forced takeovers give an epoch two values
    await group.stop()


# Atomic suspension


@pytest.mark.parametrize("fault", ["s_vol", "p_vol", "s_side"])
async def test_a_fault_of_one_pair_suspends_all_before_its_write_is_acknowledged(group: Group, fault: str) -> None:
    await group.mirror()
    data = group.a.members["data"]
    log = group.a.members["log"]
    if fault == "s_vol":
        group.b.members["data"].disk.volume.fail("write")
    elif fault == "s_side":
        await group.b.members["data"].replica.group.suspend(group.b.members["data"].replica, "a fault there")
    else:
        group.a.members["data"].disk.volume.fail("write")
    try:
        assert await data.write(1, "first")
    except MediumFailure:
        assert fault == "p_vol"
    assert group.a.states == {(PairRole.P_VOL, PairState.PSUE)}, "before the write is acknowledged"
    await log.write(2, "second, which the host orders behind the first")
    await group.quiet()
    assert group.b.members["log"].stored(2) == ""


async def test_s_vols_hold_a_prefix_of_dependent_writes_after_link_loss(group: Group) -> None:
    """Sequential writes rotate over all pairs, and the link is cut at a later frame in each round."""
    await group.mirror()
    members = list(group.a.members.values())
    for cut_after in range(0, 40, 3):
        frames = iter(range(cut_after))
        group.wire.cut_at(when_exhausted(frames), delivered=bool(cut_after % 2))
        for number in range(30):
            assert await members[number % 3].write(number, f"{cut_after}/{number}")
        await group.quiet()
        arrived = [group.b.members[PAIRS[number % 3]].stored(number) == f"{cut_after}/{number}" for number in range(30)]
        assert arrived == sorted(arrived, reverse=True), "the S-VOLs have a prefix of what was acknowledged"
        await group.disconnect()
        await group.connect()
        await group.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
        await group.until(PairState.PAIR)


async def test_restart_suspends_group_in_one_transaction(group: Group) -> None:
    await group.mirror()
    await group.a.crash()
    written = len(group.a.state_dir.transactions)
    await group.a.start()
    assert [set(records) for records in group.a.state_dir.transactions[written:]] == [set(PAIRS)]
    await group.connect()
    assert {state for site in (group.a, group.b) for _, state in site.states} == {PairState.PSUE}


# Quorum volume


async def test_claim_of_the_quorum_volume_takes_the_group_over(with_quorum: Group) -> None:
    group = with_quorum
    await group.mirror()
    await group.a.members["quorum"].do(PairVerb.SPLIT)  # armed; the data pairs keep mirroring
    await group.quiet()
    quorum = group.b.members["quorum"]
    assert await refusal(quorum.claim()) is None
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)
    assert quorum.owner == quorum.nexus()
    assert {len(records) for records in group.b.state_dir.transactions if "quorum" in records} >= {3}
    assert all(group.b.members[pair].owner is None for pair in ("data", "log"))
    assert await quorum.write(1, "owner")


async def test_claim_fails_if_one_pair_cannot_be_swapped(with_quorum: Group) -> None:
    group = with_quorum
    await group.mirror()
    await group.a.members["quorum"].do(PairVerb.SPLIT)
    await group.a.members["log"].replica.group.suspend(group.a.members["log"].replica, "a fault")
    before = group.b.epochs
    assert await refusal(group.b.members["quorum"].claim()) is Refusal.SUSPENDED_BY_ERROR
    assert group.b.epochs == before
    assert await refusal(group.a.members["quorum"].claim()) is None, "a claim at the P-VOLs' array needs no swap"


async def test_claim_is_rejected_while_quorum_pair_is_mirroring(with_quorum: Group) -> None:
    """Swapping the quorum volume out of PAIR would let a late claim become a second winner (patent Figure 4)."""
    group = with_quorum
    await group.mirror()
    assert await refusal(group.b.members["quorum"].claim()) is Refusal.MIRRORING
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC, "quorum", claim=group.b.members["quorum"].nexus())) is (
        Refusal.MIRRORING
    )


@pytest.mark.parametrize("lost", ["proposal", "answer"])
async def test_withdrawn_claim_in_doubt_owns_nothing(with_quorum: Group, lost: str) -> None:
    group = with_quorum
    await group.mirror()
    await group.a.members["quorum"].do(PairVerb.SPLIT)
    await group.quiet()
    trap = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(group.wire)
    group.wire.cut_at(trap, delivered=False)
    quorum = group.b.members["quorum"]
    assert await refusal(quorum.claim()) is Refusal.NO_VOTE
    await quorum.control.withdraw(quorum.nexus())
    await group.connect()
    group.check_p_vols(group.b)
    assert quorum.owner is None and group.a.members["quorum"].owner is None


# Configuration mismatch


async def test_group_with_different_members_at_peer_stays_disconnected(group: Group) -> None:
    await group.mirror()
    await group.disconnect()
    advertised = group.b.advertised_pairs()
    del advertised["log"]
    group.wire.up = True
    group.a.on_link_up(advertised)
    await group.quiet()
    assert not any(member.replica.is_connected for member in group.a.members.values())
    assert await refusal(group.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)) is Refusal.NOT_CONFIGURED
    group.wire.up = False
