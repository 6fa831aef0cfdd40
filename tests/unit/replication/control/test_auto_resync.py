"""Automatic resync after a fault, and the rule that a stale replica is never promoted silently."""

import asyncio
from dataclasses import replace

import pytest

from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType, StateFlag
from storage_model.protocol.pair_status import StatusFlag
from target.replication.replica.replica_group import ClosedGates
from target.replication.resync.resync_queue import MAX_CONCURRENT_RESYNCS
from tests.support.two_sites.array import Site, no_delay
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")


def enable_auto_resync(*sites: Site) -> None:
    """Enable automatic resync without backoff. Call again after a restart, which creates a new group."""
    for site in sites:
        site.array.enable_auto_resync(no_delay)


async def mirroring(*, quorum: bool = False, fence: FenceLevel = FenceLevel.NEVER) -> Pair:
    pair = Pair(fence, quorum=quorum)
    await pair.start()
    enable_auto_resync(pair.a, pair.b)
    await pair.mirror()
    return pair


async def cut(pair: Pair) -> None:
    pair.wire.cut()
    await pair.until(PairState.PSUE)


async def test_pair_resyncs_after_link_flap() -> None:
    pair = await mirroring()
    await cut(pair)
    assert await pair.a.write(3, "meanwhile")
    await pair.connect()
    await pair.until(PairState.PAIR)
    assert pair.b.stored(3) == "meanwhile"
    assert not pair.b.replica.record.ahead
    await pair.stop()


async def test_interrupted_copy_from_s_vol_resumes_from_consistent_replica() -> None:
    pair = await mirroring()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    assert await pair.b.write(3, "at B") and await pair.a.write(9, "at A")
    pair.wire.cut_at(is_type(FrameType.READ), delivered=False)
    await pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    await pair.until(PairState.PSUE)
    await pair.connect()
    await pair.until(PairState.PAIR)
    assert await pair.a.read(3) == "at B" and await pair.a.read(9) == ""
    await pair.stop()


async def test_released_quorum_pair_is_armed_after_resync() -> None:
    pair = await mirroring(quorum=True)
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    assert await pair.b.write(3, "at B")
    pair.wire.cut_at(is_type(FrameType.READ), delivered=False)
    await pair.b.claim()
    await pair.b.control.on_release(pair.b.nexus())
    await pair.connect()
    await pair.until(PairState.PSUS)
    assert pair.b.owner is None and pair.a.stored(3) == "at B"
    await pair.stop()


@pytest.mark.parametrize("crashed", ["", "a", "b"])
async def test_takeover_at_stale_replica_requires_force_and_changes_wwid(crashed: str) -> None:
    """B learns on reconnect that it is stale, and the link fails again before any data is copied."""
    pair = Pair(quorum=False)
    a = pair.a
    b = pair.b
    for site in (a, b):
        site.identity = replace(site.identity, volume_id=site.serial)
    async with pair:
        await pair.mirror()
        await cut(pair)
        assert await a.write(3, "only at A")
        assert not b.replica.record.ahead, "B has no way to detect the write"
        await pair.connect()
        assert b.replica.record.ahead == (a.serial,)
        assert b.control.status().flags & StatusFlag.STALE and a.control.status().flags & StatusFlag.PEER_STALE
        await cut(pair)
        if crashed:
            site = {"a": a, "b": b}[crashed]
            await site.crash()
            await site.start()
        assert await refusal(b.do(PairVerb.TAKEOVER)) is Refusal.STALE
        before = b.replica.wwid
        await b.do(PairVerb.TAKEOVER, force=True)
        assert b.replica.role is PairRole.P_VOL
        assert b.replica.wwid not in ("", before), "hosts that used the old WWID must be reattached"
        await pair.connect()
        assert a.replica.wwid == b.replica.wwid
        assert a.control.status().flags & b.control.status().flags & StatusFlag.SPLIT_BRAIN


async def test_takeover_at_in_sync_replica_keeps_wwid() -> None:
    pair = Pair(quorum=False)
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, volume_id=site.serial)
    async with pair:
        await pair.mirror()
        await cut(pair)
        before = pair.b.replica.wwid
        await pair.b.do(PairVerb.TAKEOVER)
        assert pair.b.replica.wwid == before == pair.a.replica.wwid != ""


async def test_s_vol_is_marked_stale_before_unmirrored_write_completes() -> None:
    """The S-VOL's disk fails while the link stays up."""
    pair = await mirroring()
    a = pair.a
    b = pair.b
    b.disk.volume.fail("write")
    pair.wire.delivered.clear()
    assert await a.write(3, "only at A")
    assert b.replica.record.ahead == b.disk.record.ahead == (a.serial,)
    notified = [
        frame for frame in pair.wire.delivered if frame.type is FrameType.STATE and frame.flags & StateFlag.STALE
    ]
    assert len(notified) == 1
    assert await a.write(4, "and more")
    assert len([frame for frame in pair.wire.delivered if frame.type is FrameType.STATE]) == 1, "once"
    b.disk.volume.repair()
    await pair.stop()


async def test_stale_notification_does_not_deadlock_with_state_change() -> None:
    """A state change holds the change lock while it drains frames, so no in-flight frame may wait for that lock."""
    pair = await mirroring()
    replica = pair.b.replica
    stale_frame = replica.make_frame(FrameType.STATE, length_bytes=PairState.PSUE, flags=StateFlag.STALE)
    async with replica.change_lock:
        notified = asyncio.create_task(pair.b.control.pair.s_vol.receive(stale_frame))
        async with asyncio.timeout(5), ClosedGates([replica.peer_gate]):
            assert not replica.record.ahead
    await notified
    assert replica.record.ahead == (pair.a.serial,)
    await pair.stop()


async def test_equal_copies_are_no_split_brain_after_a_crash() -> None:
    """A mirrored write has left write-intent bits, but no write was acknowledged by one replica alone."""
    pair = await mirroring()
    a = pair.a
    b = pair.b
    assert await a.write(3, "both")
    await a.crash()
    await pair.quiet()
    await b.do(PairVerb.TAKEOVER)
    await a.start()
    enable_auto_resync(a)
    assert len(a.replica.dirty)
    await pair.connect()
    await pair.until(PairState.PAIR)
    assert b.replica.role is PairRole.P_VOL and a.stored(3) == "both"
    assert not b.control.status().flags & (StatusFlag.SPLIT_BRAIN | StatusFlag.PEER_SUPERSEDED)
    await pair.stop()


@pytest.mark.parametrize("split", [False, True])
async def test_writes_held_only_by_superseded_replica_are_not_overwritten(split: bool) -> None:
    pair = await mirroring()
    a = pair.a
    b = pair.b
    if split:
        await a.do(PairVerb.SPLIT)
        await pair.until(PairState.PSUS)
    await pair.disconnect()
    assert await a.write(3, "only at A")
    await b.do(PairVerb.TAKEOVER)
    for _ in range(2):
        await pair.connect()
        assert (a.replica.state, b.replica.state) == (PairState.PSUE, PairState.PSUE)
        assert a.control.status().flags & b.control.status().flags & StatusFlag.SPLIT_BRAIN
        await a.crash()
        await a.start()
        enable_auto_resync(a)
    assert a.stored(3) == "only at A"
    await pair.stop()


async def test_group_resyncs_in_one_epoch_except_for_split_pairs() -> None:
    async with Group() as group:
        for site in (group.a, group.b):
            site.enable_auto_resync(no_delay)
        await group.mirror()
        before = group.a.epochs
        group.wire.cut()
        await group.until(PairState.PSUE)
        await group.connect()
        await group.until(PairState.PAIR)
        assert group.a.epochs == {name: epoch + 1 for name, epoch in before.items()}
        await group.a.members["log"].do(PairVerb.SPLIT)
        await group.disconnect()
        await group.connect()
        await group.quiet()
        states = {name: member.replica.state for name, member in group.b.members.items()}
        assert states == {"data": PairState.PAIR, "index": PairState.PAIR, "log": PairState.PSUS}


async def test_resync_is_retried_while_volume_is_busy() -> None:
    pair = await mirroring()
    resume = asyncio.Event()
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        await resume.wait()

    pair.a.array.enable_auto_resync(sleep)
    pair.b.replica.store.is_busy = lambda: not resume.is_set()
    await cut(pair)
    await pair.connect()
    assert pair.a.replica.state is PairState.PSUE and len(slept) == 1
    resume.set()
    await pair.until(PairState.PAIR)
    await pair.stop()


async def test_claim_withdrawn_while_in_doubt_does_not_block_resync() -> None:
    """B has committed the claim of A's host, A is still in doubt, and the host has withdrawn the claim."""
    pair = Pair()
    a = pair.a
    b = pair.b
    async with pair:
        enable_auto_resync(a, b)
        await pair.arm()
        pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
        assert await refusal(a.claim()) is not None
        await a.control.withdraw(a.nexus())
        await pair.quiet()
        await pair.wire.connect()
        pair.wire.cut_at(
            lambda frame: frame.type is FrameType.PAIR_STATUS and frame.pair == a.identity.ldev, delivered=False
        )
        await pair.quiet()
        assert b.owner == a.nexus() and a.owner is None
        await pair.connect()
        await pair.until(PairState.PSUS)
        assert a.owner is None


@pytest.mark.parametrize("reconnected", [False, True])
async def test_release_in_psue_arms_pair_after_resync(reconnected: bool) -> None:
    """Otherwise no host could claim the volume until an operator splits the pair."""
    pair = Pair()
    a = pair.a
    async with pair:
        await pair.arm()
        await a.claim()
        await pair.until(PairState.PAIR)
        await cut(pair)
        if reconnected:
            await pair.connect()
        enable_auto_resync(a, pair.b)
        await a.control.on_release(a.nexus())
        if reconnected:
            assert a.replica.state is PairState.PSUE and a.owner is None
            await cut(pair)
        await pair.connect()
        await pair.until(PairState.PSUS)
        assert a.owner is None


async def test_no_member_is_resynced_while_another_awaits_the_choice_of_its_source() -> None:
    async with Group() as group:
        for site in (group.a, group.b):
            site.enable_auto_resync(no_delay)
        await group.mirror()
        await group.a.members["index"].do(PairVerb.SPLIT)  # so the group cannot resync in one commit
        await group.disconnect()
        assert await group.a.members["log"].write(3, "only at A")
        for name in ("data", "log"):
            await group.b.members[name].do(PairVerb.TAKEOVER)
            assert await group.b.members[name].write(3, "only at B")
        await group.connect()
        await group.quiet()
        assert StatusFlag.SPLIT_BRAIN in group.b.members["log"].control.status().flags
        assert group.b.members["data"].replica.state is PairState.PSUE
        assert group.a.members["data"].stored(3) != "only at B"


async def test_resync_without_dirty_regions_waits_for_the_stalled_disk_of_its_target() -> None:
    pair = await mirroring()
    ticks: asyncio.Queue[None] = asyncio.Queue()
    pair.a.array.enable_auto_resync(lambda seconds: ticks.get())
    await pair.disconnect()
    watchdog = pair.b.replica.watched_disk
    watchdog._timed_out_count = 1

    await pair.connect()
    assert pair.a.replica.state is PairState.PSUE and not pair.a.replica.is_in_doubt

    watchdog._timed_out_count = 0
    ticks.put_nowait(None)
    await pair.until(PairState.PAIR)
    await pair.stop()


async def test_retries_of_a_resync_in_doubt_take_no_further_slots(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    pair = await mirroring()
    ticks: asyncio.Queue[None] = asyncio.Queue()
    pair.a.array.enable_auto_resync(lambda seconds: ticks.get())
    pair.b.replica.store.is_busy = lambda: True
    await pair.disconnect()
    for _ in range(MAX_CONCURRENT_RESYNCS):
        ticks.put_nowait(None)

    await pair.connect()
    assert pair.a.replica.is_in_doubt and ticks.empty()
    assert "groups are resyncing" not in caplog.text
    await pair.stop()
