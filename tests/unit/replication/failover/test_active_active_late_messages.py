"""Late events in an active/active pair: witness replies, host commands and link loss notifications."""

import asyncio

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, pr_out_cdb
from tests.support.two_sites.array import block
from tests.support.two_sites.hosts import execute, read, reserve, write
from tests.support.two_sites.pairs import ActiveActive, active_active_pair

pytestmark = pytest.mark.sample("one case")

_REGISTER = pr_out_cdb(PrOutAction.REGISTER)
_RESERVE = pr_out_cdb(PrOutAction.RESERVE, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
_PREEMPT_AND_ABORT = pr_out_cdb(PrOutAction.PREEMPT_AND_ABORT, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
_LBA_STATUS_600 = build_command("GET LBA STATUS", lba=600, read=64).cdb
_WRITE_SAME_ALL = build_command("WRITE SAME(16)", blocks=1536).cdb


def keys(own: int, other: int) -> bytes:
    return own.to_bytes(8, "big") + other.to_bytes(8, "big") + bytes(8)


async def _win_with_delayed_reply(pair: ActiveActive) -> None:
    """Cut the link and let B win the tiebreak, with the witness's reply to B delayed."""
    pair.witness.replies[pair.b.serial].clear()
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    await wait_until(lambda: pair.witness.registers, what="B as the winner")
    pair.witness.set_reachable_from(pair.a, pair.b)


async def test_read_that_spans_partition_and_resync_returns_new_data(pair: ActiveActive) -> None:
    """B reads the old data before the partition, and could otherwise have the read confirmed after the resync."""
    assert await write(pair.a, 1, "old")
    pair.b.disk.volume.hold("read", times=1)  # the probe of the resync must pass
    reading = asyncio.create_task(read(pair.b, 1))
    await pair.quiet()
    pair.wire.cut()
    assert await write(pair.a, 1, "new")
    await pair.wire.connect()
    await pair.until_failover_ready()
    pair.b.disk.volume.release()
    assert await reading == "new"


async def test_witness_reply_from_previous_partition_is_ignored(pair: ActiveActive) -> None:
    before = pair.a.replica.record.committed.arbiter
    await _win_with_delayed_reply(pair)
    await pair.wire.connect()
    await wait_until(lambda: pair.a.replica.record.committed.arbiter not in ("", before), what="the next register")
    await pair.until_failover_ready()
    pair.witness.set_reachable_from(pair.a)
    pair.wire.cut()
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A takes over")
    pair.witness.replies[pair.b.serial].set()
    await pair.quiet()
    assert pair.b.replica.role is PairRole.S_VOL
    assert await write(pair.a, 1, "a")


async def test_witness_reply_after_reconnect_is_ignored(pair: ActiveActive) -> None:
    """Both arrays receive the reply that B has won, and neither may act on it."""
    pair.witness.replies[pair.a.serial].clear()
    await _win_with_delayed_reply(pair)
    await pair.wire.connect()
    for site in (pair.a, pair.b):
        pair.witness.replies[site.serial].set()
        await pair.quiet()
    assert await write(pair.a, 1, "a") and await write(pair.b, 2, "b")
    assert (await read(pair.b, 1), await read(pair.a, 2)) == ("a", "b")


async def test_late_link_loss_notification_does_not_suspend_pair(pair: ActiveActive) -> None:
    """The notification is for the previous connection, and the peer has seen no link loss."""
    assert await write(pair.a, 1, "a")
    await pair.b.replica.group.handle_link_loss(pair.b.replica, "a frame of the connection before was lost")
    assert await read(pair.b, 1) == "a"
    assert pair.a.replica.state is PairState.PAIR


async def test_preempt_and_abort_stops_forwarded_command_after_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    """WRITE SAME runs in chunks at A for a host at B, which a host at A fences after the takeover."""
    monkeypatch.setattr("target.scsi.commands.provisioning.CHUNK_BYTES", 64 << 10)
    async with active_active_pair() as pair:
        for site, key in ((pair.a, 0xA), (pair.b, 0xB)):
            assert (await execute(site, _REGISTER, keys(0, key))).status is ScsiStatus.GOOD
        assert (await execute(pair.b, _RESERVE, keys(0xB, 0))).status is ScsiStatus.GOOD
        disk = pair.a.disk.volume
        disk.hold("write")
        old = asyncio.create_task(execute(pair.b, _WRITE_SAME_ALL, block("old")))
        await disk.until_held("write")
        pair.witness.set_reachable_from(pair.a)
        pair.wire.cut()
        fencing = asyncio.create_task(execute(pair.a, _PREEMPT_AND_ABORT, keys(0xA, 0xB)))
        await pair.quiet()
        assert not fencing.done()  # the chunk in flight could still be written
        disk.release("write")
        assert (await fencing).status is ScsiStatus.GOOD
        assert await write(pair.a, 1000, "new")
        await pair.quiet()
        assert await read(pair.a, 1000) == "new"
        old.cancel()


async def test_reserve_waits_for_tiebreak() -> None:
    async with active_active_pair(quorum=True) as pair:
        pair.witness.set_reachable_from(pair.a)
        pair.wire.cut()
        await asyncio.sleep(0)
        assert await reserve(pair.a)


async def test_get_lba_status_fails_at_stale_replica(pair: ActiveActive) -> None:
    pair.b.lu.is_thin = True
    pair.witness.set_reachable_from(pair.a)
    pair.wire.cut()
    assert await write(pair.a, 600, "a")
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert (await execute(pair.b, _LBA_STATUS_600)).status is ScsiStatus.CHECK_CONDITION


async def test_s_vol_is_not_ready_after_link_loss_without_witness(pair: ActiveActive) -> None:
    await pair.lose_witness()
    pair.wire.cut()
    await wait_until(lambda: pair.b.replica.state is PairState.PSUE, what="B self-fences")
    assert (await execute(pair.b, TEST_UNIT_READY)).status is ScsiStatus.CHECK_CONDITION


async def test_read_sends_one_confirm_while_peer_saves_new_epoch(pair: ActiveActive) -> None:
    """B commits the new arbiter first. A cannot confirm a read until it has saved that epoch too."""
    pair.b.state_dir.running.clear()
    pair.witness.set_reachable_from()
    await wait_until(lambda: pair.b.replica.saving.pending_epoch is not None, what="a proposal")
    pair.a.state_dir.running.clear()
    pair.b.state_dir.running.set()
    await wait_until(lambda: pair.b.replica.has_nothing_prepared, what="the vote of B")
    before = len(pair.wire.delivered)
    reading = asyncio.create_task(read(pair.b, 0))
    await pair.quiet()
    assert len([frame for frame in pair.wire.delivered[before:] if frame.type is FrameType.CONFIRM]) == 1
    pair.a.state_dir.running.set()
    assert await reading == ""


async def test_takeover_saved_only_after_reconnect_recovers() -> None:
    """Only A has voted for the first arbiter. It wins the tiebreak, and the link returns before it has saved that."""
    async with active_active_pair(mirror=False) as pair:

        def first_arbiter(frame: Frame) -> bool:
            return frame.type is FrameType.PROPOSE and b"register-" in bytes(frame.payload)

        pair.wire.cut_at(first_arbiter, delivered=False)
        pair.witness.replies[pair.a.serial].clear()
        await pair.a.do(PairVerb.CREATE)
        await wait_until(lambda: pair.witness.registers, what="A as the winner")
        pair.a.state_dir.running.clear()
        pair.witness.replies[pair.a.serial].set()
        await pair.quiet()
        await pair.connect()
        pair.a.state_dir.running.set()
        await pair.until_failover_ready()


async def test_winner_does_not_take_over_while_it_confirms_a_suspension(pair: ActiveActive) -> None:
    """B's takeover waits for a flush, and delays B's handshake. A has reconnected, and asks B to suspend the pair."""
    pair.b.replica.host_gate.enter_nowait()
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    await wait_until(pair.b.replica.change_lock.locked, what="the start of B's takeover")
    pair.b.state_dir.running.clear()
    await pair.wire.connect()
    await wait_until(lambda: pair.b.replica.peer_gate.in_flight, what="A's request to suspend")
    pair.b.replica.host_gate.leave()
    await pair.quiet()
    pair.wire.cut_at(lambda frame: frame.type is FrameType.ANSWER, delivered=True)
    pair.b.state_dir.running.set()
    await wait_until(lambda: failover_state.is_standalone(pair.a.replica), what="A continuing alone")
    await pair.quiet()
    assert await write(pair.a, 1, "a") and not await write(pair.b, 1, "b")


@pytest.mark.parametrize("is_fault_first", [True, False])
async def test_fault_while_first_arbiter_is_saved_does_not_leave_peer_failover_ready(is_fault_first: bool) -> None:
    """A has no arbiter yet, so it continues without a tiebreak. B must then not win one."""
    async with active_active_pair(mirror=False) as pair:
        pair.witness.set_reachable_from()
        await pair.a.do(PairVerb.CREATE, no_copy=True)
        with pair.wire.delay_frames_from(pair.b.name):  # holds the change just before its prepare
            selecting = asyncio.create_task(pair.a.do(PairVerb.SELECT_ARBITER, arbiter="first"))
            await pair.quiet()
            pair.a.state_dir.running.clear()
        if not is_fault_first:
            await pair.quiet()
        suspending = asyncio.create_task(pair.a.replica.group.suspend(pair.a.replica, "a read error"))
        await pair.quiet()
        pair.wire.cut_at(lambda frame: frame.type is FrameType.ANSWER and frame.epoch == 2, delivered=False)  # the vote
        pair.a.state_dir.running.set()
        await asyncio.gather(selecting, suspending, return_exceptions=True)
        assert not pair.wire.up
        pair.witness.set_reachable_from(pair.a, pair.b)
        await pair.quiet()
        await wait_until(lambda: not any(site.replica.group.is_partitioned for site in (pair.a, pair.b)))
        assert [failover_state.is_standalone(site.replica) for site in (pair.a, pair.b)].count(True) == 1
