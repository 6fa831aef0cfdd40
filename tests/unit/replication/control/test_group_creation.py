"""A consistency group is created and deleted atomically under any failure (invariant I9)."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.record import PairRefused
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure
from tests.support.two_sites.link import answers_proposal, is_type, when_exhausted
from tests.support.two_sites.pairs import Group, refusal
from tests.support.two_sites.reserving_hosts import GOOD, host

pytestmark = pytest.mark.sample("one case")

PAIRS = {"data": False, "log": False, "quorum": True}
SMPL = {(PairRole.SMPL, PairState.SMPL)}
CHANGES = pytest.mark.parametrize("verb", [PairVerb.CREATE, PairVerb.DELETE])


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    """A connected group whose pairs are all in SMPL."""
    async with Group(PAIRS) as group:
        yield group


async def before(group: Group, verb: PairVerb) -> None:
    """Bring the group into the state that ``verb`` requires."""
    if verb is PairVerb.DELETE:
        await group.mirror()


async def check_all_or_none(group: Group) -> None:
    """Check that both arrays agree without doubt, and that the group can still reach PAIR and be deleted."""
    assert not group.a.in_doubt and not group.b.in_doubt
    group.check_one_side()
    if group.a.states == SMPL:
        await group.a.do(PairVerb.CREATE)
    elif PairState.PSUE in {state for _, state in group.a.states}:
        await group.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await group.until(PairState.PAIR)
    await group.a.do(PairVerb.DELETE)
    await group.until(PairState.SMPL)


# Atomic commit


@pytest.mark.parametrize("remote", [False, True], ids=["local", "remote"])
@pytest.mark.parametrize("at", ["a", "b"])
async def test_create_and_delete_take_one_transaction_each(group: Group, at: str, remote: bool) -> None:
    site = {"a": group.a, "b": group.b}[at]
    for member in site.members.values():
        await member.write(1, f"{at} {member.identity.name}")
    await site.do(PairVerb.CREATE, "log", remote_p_vol=remote)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b if (at == "b") is not remote else group.a)
    assert group.a.epochs == group.b.epochs == dict.fromkeys(PAIRS, 1)
    for pair, member in group.a.members.items():
        assert member.stored(1) == group.b.members[pair].stored(1) == ("" if remote else f"{at} {pair}")
    other = group.b if site is group.a else group.a
    await other.do(PairVerb.DELETE, "quorum")
    await group.until(PairState.SMPL)
    assert group.a.epochs == group.b.epochs == dict.fromkeys(PAIRS, 2)
    for each in (group.a, group.b):
        transactions = [
            [r for r in records.values() if r.state is r.committed.state] for records in each.state_dir.transactions
        ]
        committed = [records for records in transactions if records and not any(r.prepared for r in records)]
        assert [len(records) for records in committed] == [len(PAIRS)] * 2
        assert not any(len(member.replica.dirty) for member in each.members.values())


async def test_pairs_keep_configured_fence_level_unless_request_sets_one(group: Group) -> None:
    for site in (group.a, group.b):
        log = site.members["log"]
        log.identity = log.replica.identity = replace(log.identity, fence=FenceLevel.STATUS)
    group.wire.cut()
    await group.connect()

    def fences() -> list[FenceLevel]:
        return [member.replica.record.committed.fence for member in group.b.members.values()]

    await group.b.do(PairVerb.CREATE, no_copy=True)
    assert fences() == [FenceLevel.NEVER, FenceLevel.STATUS, FenceLevel.NEVER]
    await group.b.do(PairVerb.DELETE)
    await group.b.do(PairVerb.CREATE, no_copy=True, fence=FenceLevel.DATA)
    assert fences() == [FenceLevel.DATA] * 3
    await group.until(PairState.PAIR)


@pytest.mark.parametrize("at", ["a", "b"])
async def test_create_is_rejected_if_one_volume_cannot_be_paired(
    group: Group, at: str, caplog: pytest.LogCaptureFixture
) -> None:
    site, other = (group.a, group.b) if at == "a" else (group.b, group.a)

    async def refused() -> Refusal | None:
        outcome = await refusal(site.do(PairVerb.CREATE, "data"))
        await group.quiet()
        assert group.a.states == group.b.states == SMPL and not group.a.in_doubt
        assert group.a.epochs == group.b.epochs == dict.fromkeys(PAIRS, 0)
        return outcome

    for array in (site, other):
        array.members["log"].replica.store.is_busy = lambda: True  # as during FORMAT UNIT
        assert await refused() is Refusal.BUSY
        array.members["log"].replica.store.is_busy = lambda: False
    await group.disconnect()
    assert await refused() is Refusal.PEER_UNREACHABLE
    advertised = {each: each.advertised_pairs() for each in (group.a, group.b)}
    for offered in advertised.values():
        offered["log"] = replace(offered["log"], size_bytes=512)  # each array sees a mismatched size at its peer
    group.wire.up = True
    group.a.on_link_up(advertised[group.b])
    group.b.on_link_up(advertised[group.a])
    await group.quiet()
    assert await refused() is Refusal.VOLUMES_DIFFER
    assert "pair log: local and peer volumes do not match: " in caplog.text and " here, 512 at array " in caplog.text
    group.wire.cut()
    await group.connect()
    await site.members["log"].do(PairVerb.CREATE)
    assert await refusal(site.do(PairVerb.CREATE, "data")) is Refusal.ALREADY_PAIRED
    assert {pair for pair, epoch in group.a.epochs.items() if epoch} == {"log"}
    await site.do(PairVerb.DELETE, "log")  # pairs in SMPL are skipped
    assert group.a.epochs == {"data": 0, "log": 2, "quorum": 0}


async def test_delete_is_rejected_if_one_pair_is_in_use(group: Group) -> None:
    await group.mirror()
    await group.a.members["quorum"].do(PairVerb.SPLIT)
    await group.a.members["quorum"].claim()
    await group.until(PairState.PAIR)
    assert await refusal(group.b.do(PairVerb.DELETE)) is Refusal.OWNED
    await group.a.members["quorum"].control.withdraw(group.a.members["quorum"].nexus())
    assert await host(group.a.members["log"], "x", 0xE).register() is GOOD
    assert await refusal(group.b.do(PairVerb.DELETE)) is Refusal.RESERVED
    assert all(group.a.epochs.values()) and group.a.states != SMPL
    await group.b.do(PairVerb.DELETE, force=True)
    await group.until(PairState.SMPL)
    for site in (group.a, group.b):
        assert (
            not site.members["log"].control.reservations.is_in_use
            and not site.members["log"].disk.reservations.is_in_use
        )


async def test_group_delete_is_rejected_with_p_vols_at_both_arrays(group: Group) -> None:
    await group.a.members["data"].do(PairVerb.CREATE)
    await group.b.members["log"].do(PairVerb.CREATE)
    await group.quiet()
    assert await refusal(group.a.do(PairVerb.DELETE)) is Refusal.GROUP_DIVIDED
    assert {pair for pair, epoch in group.a.epochs.items() if epoch} == {"data", "log"}


# Link loss and crashes


@CHANGES
@pytest.mark.parametrize("crashed", [None, "a", "b"])
@pytest.mark.parametrize("lost", ["proposal", "answer"])
async def test_in_doubt_change_commits_on_reconnect(
    group: Group, verb: PairVerb, lost: str, crashed: str | None
) -> None:
    await before(group, verb)
    epoch = group.a.epochs["log"] + 1
    trap = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(group.wire)
    group.wire.cut_at(trap, delivered=False)
    assert await refusal(group.b.do(verb)) is Refusal.NO_VOTE
    await group.quiet()
    assert all(member.replica.is_in_doubt for member in group.a.members.values())
    if crashed is not None:
        site = {"a": group.a, "b": group.b}[crashed]
        await site.crash()
        await site.start()
    await group.connect()
    assert group.a.epochs == dict.fromkeys(PAIRS, epoch)
    assert (group.a.states == SMPL) is (verb is PairVerb.DELETE)
    await check_all_or_none(group)


@CHANGES
@pytest.mark.parametrize("crashed", ["a", "b"])
@pytest.mark.parametrize("turns", range(0, 64, 2))
async def test_crash_at_any_point_changes_all_pairs_or_none(
    group: Group, verb: PairVerb, crashed: str, turns: int
) -> None:
    await before(group, verb)
    site = {"a": group.a, "b": group.b}[crashed]
    outcome = await group.crash_during(site, verb, turns)
    for each in (group.a, group.b):
        epochs = {replace(member.disk.record.committed, winner=None) for member in each.members.values()}
        assert len(epochs) == 1, "I9"
        each.times_out.clear()
    await site.start()
    await group.connect()
    if outcome is None:
        assert (group.a.states == SMPL) is (verb is PairVerb.DELETE), "an acknowledged change must be committed"
    await check_all_or_none(group)


@CHANGES
@pytest.mark.parametrize("cut_after", range(18))
async def test_link_loss_at_any_frame_changes_all_pairs_or_none(group: Group, verb: PairVerb, cut_after: int) -> None:
    await before(group, verb)
    group.wire.cut_at(when_exhausted(iter(range(cut_after))), delivered=bool(cut_after % 2))
    await refusal(group.b.do(verb))
    await group.quiet()
    await group.connect()
    await check_all_or_none(group)


@CHANGES
@pytest.mark.parametrize("failing", ["a", "b"])
async def test_transaction_that_fails_changes_no_pair(group: Group, verb: PairVerb, failing: str) -> None:
    await before(group, verb)
    epochs = group.a.epochs
    site = {"a": group.a, "b": group.b}[failing]
    site.state_dir.error = MediumFailure("the metadata cannot be written")
    with pytest.raises((PairRefused, MediumFailure)):
        await asyncio.wait_for(group.b.do(verb), 5)
    await group.quiet()
    assert group.a.epochs == group.b.epochs == epochs
    site.state_dir.error = None
    group.wire.errors.clear()  # the array that could not reply has dropped the link
    await group.connect()
    await check_all_or_none(group)


# Forced delete


@pytest.mark.parametrize("at", ["a", "b"])
async def test_forced_delete_while_disconnected_is_atomic_at_both_arrays(group: Group, at: str) -> None:
    await group.mirror()
    site, other = (group.a, group.b) if at == "a" else (group.b, group.a)
    await group.disconnect()
    assert await refusal(site.do(PairVerb.DELETE)) is Refusal.PEER_UNREACHABLE
    await site.do(PairVerb.DELETE, force=True)
    assert site.states == SMPL and set(site.state_dir.transactions[-1]) == set(PAIRS)
    seen = len(other.state_dir.transactions)
    await group.connect()
    assert other.states == SMPL and set(other.state_dir.transactions[seen]) == set(PAIRS), "one transaction at the peer"
    await check_all_or_none(group)


async def test_split_brain_is_undone_by_deleting_one_side() -> None:
    group = Group(PAIRS, FenceLevel.DATA)
    await group.start()
    await group.mirror()
    await group.disconnect()
    for site in (group.a, group.b):
        await site.do(PairVerb.TAKEOVER)
    await group.connect()
    assert all(member.replica.peer.saw_split_brain for site in (group.a, group.b) for member in site.members.values())
    await group.b.do(PairVerb.DELETE, force=True)
    await group.quiet()
    assert group.a.states == group.b.states == SMPL
    await check_all_or_none(group)
    group.has_split_brain = True  # two forced takeovers gave epoch 2 two values
    await group.stop()
