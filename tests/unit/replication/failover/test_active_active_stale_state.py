"""An array of an active/active pair must neither report nor act on state that may be stale."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState, PairVerb, Side
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state, quorum_state, record_changes
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.two_sites.array import Site, block
from tests.support.two_sites.hosts import read, reserve, write
from tests.support.two_sites.pairs import ActiveActive, active_active_pair
from tests.support.two_sites.reserving_hosts import CONFLICT, GOOD, NOT_CURRENT, Host, host

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def quorum() -> AsyncIterator[ActiveActive]:
    async with active_active_pair(quorum=True) as pair:
        yield pair


async def take_over(pair: ActiveActive, site: Site) -> None:
    """Cut the link, let ``site`` take over, and wait until both arrays are in PSUE."""
    pair.witness.set_reachable_from(site)
    pair.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(site.replica), what=f"array {site.name} takes over")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await wait_until(lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="PSUE at both arrays")


async def rivals(pair: ActiveActive, winner: Site, loser: Site) -> tuple[Host, Host]:
    """Register a host at each array, reserve at ``loser``, and let ``winner`` take over. Return the holder second."""
    hosts = host(winner, "challenger", 1), host(loser, "holder", 2)
    assert [await each.register() for each in hosts] == [GOOD, GOOD] and await hosts[1].reserve() == GOOD
    await take_over(pair, winner)
    for each in hosts:
        await each.take_unit_attentions()
    return hosts


async def test_former_owner_at_fenced_array_cannot_reserve_again(quorum: ActiveActive) -> None:
    assert await reserve(quorum.a)
    await take_over(quorum, quorum.b)
    assert await reserve(quorum.b) and not await reserve(quorum.a)


@pytest.mark.parametrize("winner", "ab")
async def test_repeated_reserve_waits_for_peer_or_tiebreak(quorum: ActiveActive, winner: str) -> None:
    assert await reserve(quorum.a)
    with quorum.wire.delay_frames_from(quorum.b.name):
        again = asyncio.create_task(reserve(quorum.a))
        await quorum.quiet()
        assert not again.done()
        await take_over(quorum, getattr(quorum, winner))
    assert await again is (winner == "a")


@pytest.mark.parametrize("sites", ["ab", "ba"])
async def test_fenced_array_does_not_report_stale_reservations(pair: ActiveActive, sites: str) -> None:
    challenger, holder = await rivals(pair, *(getattr(pair, name) for name in sites))
    assert await challenger.preempt(holder) == GOOD
    assert await holder.reserve() == await holder.keys() == NOT_CURRENT


async def test_host_preempted_during_handshake_cannot_write(pair: ActiveActive) -> None:
    challenger, holder = await rivals(pair, pair.a, pair.b)
    with pair.wire.delay_frames_from(pair.b.name):
        await pair.connect()
        assert await challenger.preempt(holder, action=PrOutAction.PREEMPT_AND_ABORT) == GOOD
        assert await challenger.answer(write_cdb(0), block("new")) == GOOD
        await holder.take_unit_attentions()
        late = asyncio.gather(holder.answer(write_cdb(0), block("fenced")), holder.reserve())
        await pair.quiet()
    written, reserved = await late
    assert written == ScsiStatus.BUSY and reserved != GOOD
    await pair.until_failover_ready()
    await holder.take_unit_attentions()
    assert await holder.answer(write_cdb(0), block("fenced")) == CONFLICT
    assert pair.a.stored(0) == pair.b.stored(0) == "new"


async def test_host_cannot_write_before_its_array_learns_of_new_owner(quorum: ActiveActive) -> None:
    await take_over(quorum, quorum.a)
    with quorum.wire.delay_frames_from(quorum.b.name):
        await quorum.connect()
        assert await reserve(quorum.a) and await write(quorum.a, 0, "owner")
        late = asyncio.create_task(write(quorum.b, 0, "other"))
        await quorum.quiet()
    assert not await late and await read(quorum.a, 0) == "owner"


async def test_host_cannot_write_before_its_array_learns_of_write_protection(pair: ActiveActive) -> None:
    await take_over(pair, pair.a)
    near = host(pair.a, "near", 1)
    far = host(pair.b, "far", 2)
    control = bytearray(pair.a.lu.mode_pages[0x0A])
    control[4] |= 0x08  # SWP
    assert (
        await near.answer(
            build_command("MODE SELECT(6)", parameter_list_length=4 + len(control)).cdb, bytes(4) + control
        )
        == GOOD
    )
    with pair.wire.delay_frames_from(pair.a.name, once=lambda: pair.a.replica.is_connected):
        await pair.connect()
        await far.take_unit_attentions()
        late = asyncio.create_task(far.answer(write_cdb(0), block("late")))
        await pair.quiet()
    assert await late == (7, 0x2702)


async def test_owner_changes_at_peer_do_not_undo_forced_takeover(quorum: ActiveActive) -> None:
    quorum.has_split_brain = True
    await take_over(quorum, quorum.a)
    quorum.witness.set_reachable_from()
    assert await reserve(quorum.a)
    await quorum.b.do(PairVerb.TAKEOVER, force=True)
    assert await write(quorum.b, 0, "b")
    await quorum.connect()
    assert (
        quorum.b.replica.is_leader
        and quorum_state.get_owner(quorum.a.replica) is quorum_state.get_owner(quorum.b.replica) is None
    )
    assert await read(quorum.b, 0) == "b"


async def test_forced_takeover_reaches_witness_despite_later_reserve(quorum: ActiveActive) -> None:
    await take_over(quorum, quorum.a)
    quorum.witness.set_reachable_from()
    await quorum.b.do(PairVerb.TAKEOVER, force=True)
    assert await reserve(quorum.b)
    quorum.witness.set_reachable_from(quorum.a, quorum.b)
    await wait_until(lambda: quorum.a.replica.is_fenced, what="array A yields")


async def test_disk_that_recovers_before_failover_keeps_later_writes(pair: ActiveActive) -> None:
    replica = pair.a.replica
    await pair.b.replica.group.suspend(pair.b.replica, "a fault")  # so that A suspends the pair before it hands over
    async with replica.change_lock:  # delays the handover
        pair.a.disk.volume.fail("write")
        await write(pair.a, 1, "lost")
        await wait_until(lambda: replica.group.is_yielding, what="the P-VOL yields")
        await pair.quiet()
        pair.a.disk.volume.repair()
        replica.watched_disk.on_recovered()
        assert await write(pair.a, 0, "kept")
    await pair.until_failover_ready()
    assert pair.a.stored(0) == pair.b.stored(0) == "kept"


@pytest.mark.parametrize("sites", ["ab", "ba"])
async def test_array_restored_to_a_split_does_not_adopt_in_sync(pair: ActiveActive, sites: str) -> None:
    """The array returns before the tiebreak of its peer, whose epoch therefore still says PAIR."""
    restored, intact = (getattr(pair, name) for name in sites)
    await pair.a.do(PairVerb.SPLIT)
    await pair.until(PairState.PSUS)
    backup = restored.disk.record
    await pair.a.do(PairVerb.RESYNC)
    await wait_until(lambda: pair.a.replica.is_failover_ready and pair.b.replica.is_failover_ready)
    assert await write(intact, 1, "new")
    pair.witness.set_reachable_from()
    await restored.crash()
    restored.disk.record = backup
    await restored.disk.volume.write(len(block("")), block("old"))
    await restored.start()
    for site in (restored, intact):
        await record_changes.save_quarantined(site.replica, {restored.serial})
    await pair.connect()
    await pair.until(PairState.PSUE)
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL if intact is pair.a else Side.S_VOL)
    await pair.until(PairState.PAIR)
    assert restored.stored(1) == "new"
