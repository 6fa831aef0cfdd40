"""An array that stops, or whose disk fails, leaves an active/active pair to its peer in one commit."""

import asyncio
from functools import partial

import pytest

from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.pair.timeouts import DISK_FLUSH_TIMEOUT_TICKS
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE, pr_out_cdb
from tests.support.two_sites.array import Site
from tests.support.two_sites.cache_modes import with_write_cache
from tests.support.two_sites.hosts import execute, read, write, write_with_retry
from tests.support.two_sites.pairs import ActiveActive, active_active_pair, refusal

pytestmark = pytest.mark.sample("one case")


def _is_proposal(frame: Frame) -> bool:
    return frame.type is FrameType.PROPOSE


async def _register(site: Site) -> bool:
    outcome = await execute(
        site, pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY), bytes(8) + (7).to_bytes(8) + bytes(8)
    )
    return outcome.status is ScsiStatus.GOOD


@pytest.mark.parametrize("arbiter", ["witness", "p-vol"])
@pytest.mark.parametrize("stopping", ["a", "b"])
async def test_peer_continues_after_planned_stop_without_the_witness(stopping: str, arbiter: str) -> None:
    async with active_active_pair() as pair:
        leaving, staying = (pair.a, pair.b) if stopping == "a" else (pair.b, pair.a)
        assert await write(leaving, 1, "old")
        pair.witness.set_reachable_from()
        if arbiter == "p-vol":
            await pair.until_p_vol_is_arbiter()
        assert await leaving.control.group.hand_over()
        assert staying.replica.record.committed.p_serial == staying.replica.identity.serial
        await leaving.crash()
        assert await read(staying, 1) == "old" and await write(staying, 1, "new")
        pair.witness.set_reachable_from(pair.a, pair.b)
        await leaving.start()
        assert await read(leaving, 1) is None
        await pair.connect()
        await pair.until_failover_ready()
        assert leaving.stored(1) == "new"


@pytest.mark.parametrize("delivered", [False, True])
async def test_peer_continues_if_link_is_lost_during_handover(pair: ActiveActive, delivered: bool) -> None:
    pair.wire.cut_at(_is_proposal, delivered=delivered)
    pair.a.disk.volume.fail("write")
    assert not await write(pair.a, 1, "failed")
    await wait_until(partial(write, pair.b, 1, "new"), what="a write at B")
    assert await read(pair.a, 1) is None
    pair.a.disk.volume.repair()
    await pair.connect()
    await pair.until_failover_ready()
    assert pair.a.stored(1) == "new"


async def test_handover_that_was_lost_completes_after_reconnection_without_the_witness(pair: ActiveActive) -> None:
    """Both arrays have self-fenced meanwhile, although neither has acknowledged a write alone."""
    await pair.lose_witness()
    pair.wire.cut_at(_is_proposal, delivered=False)
    assert not await pair.a.control.group.hand_over()
    await wait_until(lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="self-fencing")
    await pair.connect()
    await wait_until(partial(write, pair.b, 1, "new"), what="a write at B")
    assert pair.b.replica.role is PairRole.P_VOL and not pair.b.replica.is_fetching


async def test_s_vol_stays_failover_ready_while_failed_peer_cannot_save(pair: ActiveActive) -> None:
    """If A suspended B first, and then could not commit the swap, neither array could serve hosts."""
    assert await write(pair.a, 1, "old")
    pair.a.disk.volume.fail("write")
    pair.a.state_dir.error = MediumFailure("EIO")
    assert not await write(pair.a, 1, "failed")
    await pair.quiet()
    await pair.a.crash()
    await write_with_retry(pair, pair.b, 1, "new")


@pytest.mark.parametrize("is_peer_alive", [True, False])
async def test_array_with_failed_disk_wins_tiebreak_only_if_peer_is_dead(
    pair: ActiveActive, is_peer_alive: bool
) -> None:
    pair.a.disk.volume.fail("write")
    if is_peer_alive:
        pair.wire.cut()
    else:
        await pair.b.crash()
    assert not await write(pair.a, 1, "failed")
    winner = pair.b if is_peer_alive else pair.a
    await wait_until(lambda: failover_state.is_standalone(winner.replica), what="the takeover")


async def test_handover_is_refused_without_the_peer_or_after_unmirrored_writes(pair: ActiveActive) -> None:
    pair.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(pair.a.replica), what="the takeover")
    assert await refusal(pair.a.do(PairVerb.HAND_OVER)) is Refusal.PEER_UNREACHABLE
    await write_with_retry(pair, pair.a, 1, "only at A")
    assert await refusal(pair.a.do(PairVerb.HAND_OVER)) is Refusal.SUSPENDED_BY_ERROR


async def test_reservations_change_while_a_resync_is_in_doubt(pair: ActiveActive) -> None:
    """The cluster must be able to fence, whenever its hosts can write."""
    pair.wire.cut()
    await write_with_retry(pair, pair.a, 1, "new")
    await pair.wire.connect()
    pair.wire.cut_at(_is_proposal, delivered=False)
    await wait_until(lambda: not pair.wire.up and pair.a.replica.is_in_doubt, what="a lost proposal")
    assert await _register(pair.a)
    await pair.connect()
    await pair.until_failover_ready()
    assert pair.b.control.reservations.record == pair.a.control.reservations.record


@with_write_cache
async def test_flush_on_stalled_s_vol_times_out_after_the_pair_was_suspended(pair: ActiveActive) -> None:
    """The flush holds the write gate, so it would block every later commit at that array."""
    pair.b.disk.volume.hold("flush")
    flushing = asyncio.create_task(execute(pair.b, SYNCHRONIZE_CACHE))
    await pair.quiet()
    await pair.b.replica.group.suspend(pair.b.replica, "a fault")
    for _ in range(DISK_FLUSH_TIMEOUT_TICKS + 1):
        pair.b.replica.watched_disk.tick()
    await flushing
    pair.b.disk.volume.release()
