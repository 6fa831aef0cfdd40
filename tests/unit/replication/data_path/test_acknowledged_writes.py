"""Acknowledged writes survive any failure, and rejected or aborted writes reach neither replica.

The tests cut the link at the worst points of the data path. They cover invariants I4, I5, I8 and I10, and patent ¶26.
"""

import asyncio

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.volume import InTransition, NotReady, ReplicationRefused
from target.replication.link.interface import LinkDown
from tests.support.two_sites.cache_modes import in_both_cache_modes
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair, refusal

pytestmark = pytest.mark.sample("one case")

# Writes


@pytest.mark.parametrize("direction", ["swap", "resync"])
@pytest.mark.parametrize("cut_after", range(12))
async def test_link_lost_anywhere_in_a_resync_loses_no_acknowledged_write(
    pair: Pair, direction: str, cut_after: int
) -> None:
    await pair.mirror()
    assert await pair.a.write(1, "mirrored")
    await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()
    for lba in (2, 200, 400):
        assert await pair.a.write(lba, f"suspended {lba}")
    frames = iter(range(cut_after))
    pair.wire.cut_at(lambda frame: next(frames, None) is None, delivered=bool(cut_after % 2))
    await refusal(pair.b.claim() if direction == "swap" else pair.a.claim())
    await pair.quiet()
    for site in (pair.a, pair.b):  # either site may accept the write; if acknowledged, it must survive
        try:
            if await site.write(201, f"meanwhile at {site.name}"):
                assert await site.read(201) == f"meanwhile at {site.name}"
                latest = f"meanwhile at {site.name}"
        except CheckCondition, NotReady:
            pass
    await pair.quiet()
    await pair.connect()
    if pair.p_vol.replica.state is PairState.PSUE:
        await pair.recover()
    await pair.quiet()
    p_vol = pair.p_vol
    assert await p_vol.read(1) == "mirrored"
    for lba in (2, 200, 400):
        assert await p_vol.read(lba) == f"suspended {lba}"
    if "latest" in locals():
        assert await p_vol.read(201) == latest
    if p_vol.replica.state is PairState.PAIR:
        for lba in (1, 2, 200, 201, 400):
            assert pair.a.stored(lba) == pair.b.stored(lba)


async def test_new_owner_never_reads_stale_data(pair: Pair) -> None:
    await pair.arm()
    await pair.a.write(7, "acknowledged by A")
    pair.a.disk.volume.hold("write")
    await pair.b.claim()
    assert await pair.b.read(7) == "acknowledged by A"


@pytest.mark.parametrize("released", [False, True])
async def test_region_of_interrupted_swap_copy_is_not_ready_until_resync(pair: Pair, released: bool) -> None:
    """Only the new S-VOL has the region's data. A RELEASE in PSUE must not hide that."""
    await pair.arm()
    await pair.a.write(7, "acknowledged by A")
    pair.wire.cut_at(lambda frame: frame.type is FrameType.READ, delivered=False)
    await pair.b.claim()
    await pair.quiet()
    await pair.connect()
    assert pair.b.replica.role is PairRole.P_VOL and pair.b.replica.state is PairState.PSUE
    if released:
        await pair.b.control.on_release(pair.b.nexus())
        await pair.quiet()
        assert pair.b.owner is None and pair.a.owner is None
    with pytest.raises(NotReady):
        await pair.b.read(7)
    with pytest.raises(NotReady):
        await pair.b.write(7, "over it")
    assert await refusal(pair.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)) is Refusal.INCONSISTENT
    assert await refusal(pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL)) is None
    assert await pair.b.read(7) == "acknowledged by A"


async def test_p_vol_writes_standalone_after_completed_swap_at_fence_level_never(pair: Pair) -> None:
    """The new P-VOL is consistent, so link loss causes an ordinary PSUE, also after a restart."""
    await pair.arm()
    await pair.a.write(7, "by A")
    await pair.b.claim()
    await pair.until(PairState.PAIR)
    await pair.disconnect()
    assert await pair.b.write(7, "by B, alone")
    await pair.b.crash()
    await pair.b.start()
    assert await pair.b.read(7) == "by B, alone"
    assert await pair.b.write(8, "after the restart")
    await pair.connect()
    await pair.recover()
    assert pair.a.stored(7) == "by B, alone"
    assert pair.a.stored(8) == "after the restart"


async def test_writable_s_vol_rejects_writes_while_swap_is_in_doubt(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.quiet()
    assert await pair.a.write(200, "at the P-VOL")
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.b.claim()) is Refusal.NO_VOTE
    with pytest.raises(CheckCondition):
        await pair.b.write(1, "would be lost")
    await pair.quiet()
    await pair.connect()  # A repeats its in-doubt proposal
    await pair.until(PairState.PAIR)
    assert pair.p_vol is pair.b
    assert await pair.b.read(200) == "at the P-VOL"
    assert await pair.b.write(1, "as the P-VOL")


async def test_rejected_swap_leaves_s_vol_writable(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.quiet()
    assert await pair.a.write(200, "at the P-VOL")
    assert await pair.b.write(1, "at the S-VOL")
    assert await refusal(pair.b.claim()) is Refusal.BOTH_WRITTEN
    assert await pair.b.write(2, "still open")


async def test_write_waiting_for_range_lock_makes_swap_fail_as_both_written(pair: Pair) -> None:
    """The write has no dirty bit yet when the swap is requested, but is acknowledged before the swap is decided."""
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    assert await pair.b.write(5, "at B")
    held = [(0, 1 << 20)]
    assert pair.a.replica.range_lock.try_acquire(held)
    writing = asyncio.create_task(pair.a.write(6, "at A"))
    await pair.quiet()
    claiming = asyncio.create_task(refusal(pair.b.claim()))
    await pair.quiet()
    pair.a.replica.range_lock.release(held)
    assert await writing
    assert await claiming is Refusal.BOTH_WRITTEN
    assert await pair.a.read(6) == "at A"


async def test_write_blocked_during_role_swap_is_rejected(pair: Pair) -> None:
    await pair.arm()
    pair.a.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.b.claim()))
    await pair.quiet()
    frozen = asyncio.create_task(pair.a.write(0, "too late"))
    await pair.quiet()
    assert not frozen.done()
    pair.a.state_dir.running.set()
    assert await claiming is None
    with pytest.raises(CheckCondition):
        await frozen
    assert pair.a.stored(0) == pair.b.stored(0) == ""


async def test_blocked_write_is_aborted_if_another_local_host_becomes_owner(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim("one")
    await pair.until(PairState.PAIR)
    await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()
    pair.a.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.a.claim("two")))
    await pair.quiet()
    frozen = asyncio.create_task(pair.a.write(0, "too late", host="one"))
    await pair.quiet()
    pair.a.state_dir.running.set()
    assert await claiming is None
    with pytest.raises(CheckCondition) as error:
        await frozen
    assert error.value.sense_key == 0xB
    assert pair.a.stored(0) == ""


async def test_write_blocked_by_failed_split_resumes(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    pair.a.state_dir.running.clear()
    splitting = asyncio.create_task(refusal(pair.a.do(PairVerb.SPLIT)))
    await pair.quiet()
    frozen = asyncio.create_task(pair.a.write(0, "waited"))
    await pair.quiet()
    assert not frozen.done()
    pair.a.state_dir.running.set()
    assert await splitting is Refusal.NO_VOTE
    assert await frozen
    await pair.connect()
    assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUS, PairState.PSUS)
    assert await refusal(pair.b.claim()) is None
    await pair.quiet()
    assert await pair.b.read(0) == "waited"


async def test_in_flight_writes_complete_before_split_is_proposed(pair: Pair) -> None:
    await pair.mirror()
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(pair.a.write(0, "under way"))
    await pair.quiet()
    splitting = asyncio.create_task(refusal(pair.a.do(PairVerb.SPLIT)))
    before = len(pair.wire.delivered)
    await pair.quiet()
    assert len(pair.wire.delivered) == before
    pair.b.disk.volume.release("write")
    assert await writing and await splitting is None
    assert pair.b.stored(0) == "under way"


async def test_write_from_lost_connection_is_not_applied_in_later_epoch(pair: Pair) -> None:
    """B's disk stalls, the link flaps, and B becomes the P-VOL. The old write must not overwrite newer data."""
    await pair.mirror()
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(pair.a.write(0, "old, never acknowledged"))
    await pair.b.disk.volume.until_held("write")
    pair.wire.cut()
    assert await writing  # fence level never: A completes the write standalone
    await pair.connect()
    swapping = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RECOVER, good_side=Side.S_VOL)))
    await pair.quiet()
    assert not swapping.done() and pair.b.replica.role is PairRole.S_VOL
    pair.b.disk.volume.release("write")
    assert await swapping is None
    await pair.quiet()
    assert await pair.b.write(0, "new")
    await pair.until(PairState.PAIR)
    assert pair.a.stored(0) == pair.b.stored(0) == "new"


async def test_forced_delete_waits_for_write_of_fetched_region(pair: Pair) -> None:
    await pair.arm()
    await pair.a.write(7, "by A")
    pair.b.disk.volume.hold("write")
    await pair.b.do(PairVerb.SWAP_RESYNC)
    reading = asyncio.create_task(pair.b.read(7))
    await pair.quiet()
    deleting = asyncio.create_task(refusal(pair.b.do(PairVerb.DELETE, force=True)))
    await pair.quiet()
    assert not deleting.done()
    pair.b.disk.volume.release("write")
    assert await reading == "by A"
    assert await deleting is None


@in_both_cache_modes
async def test_flush_during_split_waits_for_commit(is_cached: bool) -> None:
    """A FLUSH frame would carry an epoch that has ended at B, and so fail the flush or suspend the pair."""
    async with Pair(FenceLevel.DATA).enable_write_cache(is_cached) as pair:
        await pair.mirror()
        pair.b.state_dir.running.clear()
        splitting = asyncio.create_task(refusal(pair.a.do(PairVerb.SPLIT)))
        await pair.quiet()
        pair.a.state_dir.running.clear()
        pair.b.state_dir.running.set()
        await pair.quiet()
        assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PAIR, PairState.PSUS)  # B has the later epoch
        flushing = asyncio.create_task(pair.a.volume.flush())
        await pair.quiet()
        pair.a.state_dir.running.set()
        assert await splitting is None
        await flushing
        assert pair.a.replica.state is PairState.PSUS


async def test_write_rejected_by_s_vol_suspends_pair_and_is_resynced(pair: Pair) -> None:
    await pair.mirror()
    await pair.b.replica.group.suspend(pair.b.replica, "for a reason of its own")
    assert await pair.a.write(0, "alone")
    assert pair.a.replica.state is PairState.PSUE
    assert pair.b.stored(0) == ""
    await pair.recover()
    assert pair.b.stored(0) == "alone"


async def test_copy_does_not_overwrite_concurrent_write_with_old_data(pair: Pair) -> None:
    await pair.a.write(0, "before")
    pair.a.disk.volume.hold("read")
    await pair.a.do(PairVerb.CREATE)
    await pair.quiet()  # the copy task has read the region but not yet sent it
    writing = asyncio.create_task(pair.a.write(0, "written meanwhile"))
    await pair.quiet()
    pair.a.disk.volume.release("read")
    assert await writing
    await pair.until(PairState.PAIR)
    assert pair.a.stored(0) == pair.b.stored(0) == "written meanwhile"


@pytest.mark.parametrize("fence", FenceLevel)
async def test_write_after_link_loss_follows_fence_level(fence: FenceLevel) -> None:
    async with Pair(fence) as pair:
        await pair.mirror()
        pair.wire.cut_at(is_type(FrameType.WRITE), delivered=False)
        if fence is FenceLevel.NEVER:
            assert await pair.a.write(0, "alone")
        else:
            with pytest.raises(ReplicationRefused):
                await pair.a.write(0, "alone")
        await pair.until(PairState.PSUE)
        await pair.connect()
        if fence is FenceLevel.DATA:
            with pytest.raises(ReplicationRefused):
                await pair.a.write(0, "later")
        else:
            assert await pair.a.write(0, "later")


@pytest.mark.parametrize("fence", [FenceLevel.DATA, FenceLevel.STATUS])
async def test_write_blocked_by_fence_level_is_retryable_during_grace_period(
    fence: FenceLevel,
) -> None:
    """A link flap must not cause an I/O error; a lasting link loss must."""
    pair = Pair(fence)
    now = [100.0]
    async with pair:
        await pair.mirror()
        pair.a.replica.peer.clock = lambda: now[0]
        pair.a.replica.peer.grace_seconds = 20.0
        pair.wire.cut_at(is_type(FrameType.WRITE), delivered=False)
        for now[0] in (100.0, 119.9):
            with pytest.raises(InTransition):
                await pair.a.write(0, "alone")
        assert pair.a.stored(1) == "" and await pair.a.read(1) == "", "reads must still succeed"
        now[0] = 120.0
        with pytest.raises(ReplicationRefused):
            await pair.a.write(0, "alone")


async def test_s_vol_rejects_write_frame_with_wrong_payload_length(pair: Pair) -> None:
    await pair.mirror()
    epoch = pair.a.replica.record.committed.epoch
    frame = Frame(FrameType.WRITE, 20, 0, epoch, 0, 512, payload=b"x" * 1024)
    reply = await pair.a.array.link.request(frame)
    assert reply.flags != 0
    assert pair.b.stored(0) == ""


async def test_request_with_wrong_array_serial_drops_link(pair: Pair) -> None:
    await pair.arm()
    frame = Frame(FrameType.REQUEST, 10)
    frame.payload = PairRequest(PairVerb.RESYNC, pair.a.serial, claim=pair.a.nexus()).encode().encode()
    with pytest.raises(LinkDown):
        await pair.b.array.link.request(frame)
    assert len(pair.wire.errors) == 1
    pair.wire.errors.clear()
    await pair.quiet()
    assert pair.a.owner is None


# Pair life cycle


async def test_forced_delete_while_disconnected_reaches_peer_on_reconnect(pair: Pair) -> None:
    await pair.arm()
    await pair.disconnect()
    assert await refusal(pair.b.do(PairVerb.DELETE)) is Refusal.PEER_UNREACHABLE
    assert await refusal(pair.b.do(PairVerb.DELETE, force=True)) is None
    assert pair.b.replica.role is PairRole.SMPL
    await pair.connect()
    assert pair.a.replica.role is PairRole.SMPL
    assert pair.a.replica.record.committed == pair.b.replica.record.committed


async def test_release_during_copy_arms_pair_once_copy_completes(pair: Pair) -> None:
    await pair.arm()
    lbas = range(0, 6 * 256, 256)  # more non-adjacent regions than the copy task keeps in flight
    for lba in lbas:
        await pair.a.write(lba, "by A")
    pair.b.disk.volume.hold("write")
    await pair.b.claim()
    releasing = asyncio.create_task(pair.b.control.on_release(pair.b.nexus()))
    await pair.quiet()
    epoch = pair.b.replica.record.committed.epoch
    pair.b.disk.volume.release("write")
    await releasing
    await pair.until(PairState.PSUS)
    values = {record.committed.epoch: record.committed for record in pair.a.disk.records}
    assert (values[epoch + 1].state, values[epoch + 1].should_arm) == (PairState.COPY, True)
    assert pair.a.owner is None
    for lba in lbas:
        assert pair.b.stored(lba) == "by A"


async def test_split_committed_after_link_loss_leaves_s_vol_without_dirty_regions(pair: Pair) -> None:
    """Otherwise the next swap resync would fail with BOTH_WRITTEN, although only one replica was written."""
    await pair.arm()
    await pair.a.write(300, "changed")
    pair.b.disk.volume.hold("write")
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    splitting = asyncio.create_task(refusal(pair.a.do(PairVerb.SPLIT)))
    await pair.quiet()
    pair.b.disk.volume.release("write")
    assert await splitting is Refusal.NO_VOTE
    await pair.connect()
    await pair.until(PairState.PSUS)
    assert len(pair.b.replica.dirty) == 0
    assert await refusal(pair.b.claim()) is None
    await pair.quiet()
    assert await pair.b.read(300) == "changed"


async def test_commit_during_link_loss_ends_in_psue(pair: Pair) -> None:
    await pair.arm()
    pair.b.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.b.claim()))
    await pair.quiet()
    await pair.disconnect()
    pair.b.state_dir.running.set()
    assert await claiming is Refusal.NO_VOTE
    await pair.quiet()
    assert pair.b.replica.state is PairState.PSUE
    await pair.connect()
    assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUE, PairState.PSUE)
    await pair.recover()


@pytest.mark.parametrize("at", ["a", "b"])
async def test_forced_delete_that_times_out_still_completes(pair: Pair, at: str) -> None:
    """The deletion may already be durable. The in-memory record must follow, because the next save is built on it."""
    await pair.mirror()
    await pair.disconnect()
    site = {"a": pair.a, "b": pair.b}[at]
    site.state_dir.running.clear()
    deleting = asyncio.create_task(refusal(site.do(PairVerb.DELETE, force=True)))
    await pair.quiet()
    site.times_out.set()
    assert await deleting is Refusal.NO_VOTE
    site.state_dir.running.set()
    await pair.quiet()
    assert site.replica.state is PairState.SMPL and site.disk.record == site.replica.record
