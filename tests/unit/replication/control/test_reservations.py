"""A pair has one persistent reservation state, equal at both arrays under any failure (I7; SPC-4 5.13)."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from storage_model.pair.states import FenceLevel, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import Answer as LinkAnswer
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.reservations.persistent import ReservationType
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters, MoveParameters, TransportId
from storage_model.volume import MediumFailure
from tests.support.cdbs import RELEASE_6, RESERVE_6, pr_out_cdb, read_cdb, write_cdb
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair, refusal
from tests.support.two_sites.reserving_hosts import (
    CONFLICT,
    GOOD,
    IN_DOUBT,
    NO_VOTE,
    PATH_UNAVAILABLE,
    UNREACHABLE,
    Host,
    agreed_reservations,
    check_reservation_updates,
    host,
    reservation_state,
    watch,
)

pytestmark = pytest.mark.sample("one case")


@dataclass
class Setting:
    """A pair in PAIR, its P-VOL at A, and a host at each array."""

    pair: Pair
    a: Host
    b: Host

    async def restart(self, name: str) -> None:
        """Crash and restart one array and log its host in again. The link stays down."""
        site = self.pair.a if name == "a" else self.pair.b
        await site.crash()
        site.state_dir.running.set()
        await site.start()
        (self.a if name == "a" else self.b).log_in()

    async def holds(self, holder: Host) -> None:
        for each in (self.a, self.b):
            assert await each.register() is GOOD
        assert await holder.reserve() is GOOD


@pytest.fixture
async def at() -> AsyncIterator[Setting]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        yield Setting(pair, host(pair.a, "a", 0xA), host(pair.b, "b", 0xB))
    check_reservation_updates(pair)


# Shared reservation state


@pytest.mark.parametrize("first", ["a", "b"])
async def test_reservation_made_at_one_array_is_enforced_at_both(at: Setting, first: str) -> None:
    holder, other = (at.a, at.b) if first == "a" else (at.b, at.a)
    assert await holder.register() is GOOD
    assert await holder.reserve() is GOOD
    assert await other.answer(read_cdb(0)) is CONFLICT
    assert await other.answer(write_cdb(0), bytes(512)) is CONFLICT
    assert await holder.answer(read_cdb(0)) is GOOD
    assert await other.keys() == await holder.keys() == (1, [holder.key])
    assert await other.reserve() is CONFLICT  # not registered
    assert await other.register() is GOOD
    assert await other.reserve() is CONFLICT
    assert await other.keys() == await holder.keys() == (2, [0xA, 0xB])
    assert agreed_reservations(at.pair).generation == 2


async def test_same_initiator_port_at_both_arrays_is_two_nexuses(at: Setting) -> None:
    """One initiator with a path to each array: the same name, ISID and relative target port."""
    paths = [host(at.pair.a, "c", 0xC), host(at.pair.b, "c", 0xC)]
    assert await paths[0].register() is GOOD
    assert await paths[0].reserve() is GOOD
    assert [await path.answer(read_cdb(0)) for path in paths] == [GOOD, CONFLICT]
    assert await paths[1].out(PrOutAction.RELEASE, kind=ReservationType.EXCLUSIVE_ACCESS) is CONFLICT
    assert [nexus.target_port for nexus in agreed_reservations(at.pair).registrations] == [1]
    assert await paths[1].register() is GOOD
    assert sorted(nexus.target_port for nexus in agreed_reservations(at.pair).registrations) == [
        1,
        SECOND_ARRAY_PORT_OFFSET + 1,
    ]
    # Each array numbers its own ports as in its VPD pages, and the peer's ports above them.
    for path in paths:
        assert path.nexus in path.site.lu.reservation.persistent.registrations


async def test_all_tg_pt_registers_only_ports_of_receiving_array(at: Setting) -> None:
    for site in (at.pair.a, at.pair.b):
        site.server.port_groups.replace(dict.fromkeys((1, 2), site.server.port_groups.state(1)))
    assert await at.b.out(PrOutAction.REGISTER, 0xB, key=0, all_ports=True) is GOOD
    ports = sorted(nexus.target_port for nexus in agreed_reservations(at.pair).registrations)
    assert ports == [SECOND_ARRAY_PORT_OFFSET + 1, SECOND_ARRAY_PORT_OFFSET + 2]


async def test_spec_i_pt_and_register_and_move_accept_initiator_port_ids(at: Setting) -> None:
    """A TransportID with only a device name is rejected, because it is ambiguous across two arrays."""
    friend = host(at.pair.b, "friend", 0xB)
    port = TransportId(friend.nexus.initiator_name, friend.nexus.isid)
    device = TransportId("iqn.2026-11.x:y", None)
    for name, answer in ((device, (5, 0x2600)), (port, GOOD)):
        data = BasicParameters(0, 0xB, spec_i_pt=True, transport_ids=name.encode()).encode()
        assert await at.b.answer(pr_out_cdb(PrOutAction.REGISTER, 0, len(data)), data) == answer
    assert await at.b.reserve() is GOOD
    assert await friend.answer(read_cdb(0)) is CONFLICT
    data = MoveParameters(0xB, 0xF, 1, port.encode()).encode()
    assert await at.b.answer(pr_out_cdb(PrOutAction.REGISTER_AND_MOVE, 0, len(data)), data) is GOOD
    assert (friend.has_access, at.b.has_access) == (True, False)
    assert await at.a.answer(read_cdb(0)) is CONFLICT
    agreed_reservations(at.pair)


async def test_invalid_pr_out_at_s_vol_returns_sense_data(at: Setting) -> None:
    assert await at.b.register() is GOOD
    assert await at.b.out(1, kind=0x33) == (5, 0x2400)  # RESERVE: scope and type
    assert await at.b.answer(pr_out_cdb(PrOutAction.REGISTER, 0, 8), bytes(8)) == (5, 0x1A00)


# Preemption across arrays


@pytest.mark.parametrize("preempts", ["a", "b"])
async def test_preempted_host_gets_unit_attention_at_its_own_array(at: Setting, preempts: str) -> None:
    winner, victim = (at.a, at.b) if preempts == "a" else (at.b, at.a)
    await at.holds(victim)
    assert await winner.preempt(victim) is GOOD
    assert await victim.answer(read_cdb(0)) is CONFLICT  # the conflict takes precedence over the unit attention
    assert await victim.take_unit_attentions() == [0x2A05]
    assert await winner.take_unit_attentions() == []
    assert await winner.answer(read_cdb(0)) is GOOD
    agreed_reservations(at.pair)


async def test_release_and_clear_raise_unit_attentions_at_peer(at: Setting) -> None:
    await at.holds(at.a)
    assert await at.a.out(PrOutAction.RELEASE, kind=ReservationType.EXCLUSIVE_ACCESS) is GOOD
    assert await at.a.reserve(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY) is GOOD
    assert await at.a.out(PrOutAction.RELEASE, kind=ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY) is GOOD
    assert await at.b.take_unit_attentions() == [0x2A04]
    assert await at.b.out(PrOutAction.CLEAR) is GOOD
    assert await at.a.take_unit_attentions() == [0x2A03]
    assert not agreed_reservations(at.pair).registrations


@pytest.mark.parametrize("through", ["a", "b"])
async def test_preempt_and_abort_waits_for_the_victims_writes_at_the_other_array(at: Setting, through: str) -> None:
    """I6: the victim's write is in flight at A when either array receives PREEMPT AND ABORT."""
    await at.holds(at.a)
    winner = at.b if through == "b" else host(at.pair.a, "c", 0xC)
    if winner is not at.b:
        assert await winner.register() is GOOD
    at.pair.a.disk.volume.hold("write")
    write = asyncio.create_task(at.a.answer(write_cdb(0), b"v" * 512))
    await at.pair.a.disk.volume.until_held("write")
    preempting = asyncio.create_task(winner.preempt(at.a, action=PrOutAction.PREEMPT_AND_ABORT))
    await at.pair.quiet()
    assert not at.a.has_access and not preempting.done()
    at.pair.a.disk.volume.release("write")
    assert await preempting is GOOD
    assert write.done()
    agreed_reservations(at.pair)


async def test_preempt_and_abort_does_not_wait_for_the_disk_of_a_suspended_s_vol(at: Setting) -> None:
    """The victim's write has completed standalone at A. B's disk may finish it, but not after a resync has started."""
    await at.holds(at.a)
    at.pair.b.disk.volume.hold("write")
    write = asyncio.create_task(at.a.answer(write_cdb(0), b"v" * 512))
    await at.pair.b.disk.volume.until_held("write")
    at.pair.wire.cut()
    assert await write is GOOD
    await at.pair.connect()
    assert await at.b.preempt(at.a, action=PrOutAction.PREEMPT_AND_ABORT) is GOOD and not at.a.has_access
    resync = asyncio.create_task(at.pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL))
    await at.pair.quiet()
    assert at.pair.b.replica.state is PairState.PSUE
    at.pair.b.disk.volume.release("write")
    await resync


async def test_preempt_and_abort_at_the_p_vol_waits_for_commands_at_the_s_vol(at: Setting) -> None:
    await at.holds(at.b)
    at.pair.b.disk.volume.hold("read")
    read = asyncio.create_task(at.b.answer(read_cdb(0)))
    await at.pair.quiet()
    preempting = asyncio.create_task(at.a.preempt(at.b, action=PrOutAction.PREEMPT_AND_ABORT))
    await at.pair.quiet()
    assert not at.b.has_access and not preempting.done()
    at.pair.b.disk.volume.release("read")
    assert await preempting is GOOD
    assert read.done()


async def test_preempt_and_abort_whose_own_session_ends_does_not_wait_for_itself(at: Setting) -> None:
    """A deadlock would block the nexus forever, because a login waits for the commands of the previous session."""
    await at.holds(at.b)
    at.pair.b.state_dir.running.clear()  # stall B's vote
    preempting = asyncio.create_task(at.a.preempt(at.b, action=PrOutAction.PREEMPT_AND_ABORT))
    await at.pair.quiet()
    ending = asyncio.create_task(at.a.site.server.nexus_lost(at.a.nexus))
    await at.pair.quiet()
    assert not preempting.done() and not ending.done()
    at.pair.b.state_dir.running.set()
    async with asyncio.timeout(5):
        await asyncio.gather(preempting, ending)
    assert {each.key for each in agreed_reservations(at.pair).registrations.values()} == {0xA}


async def test_queued_pr_out_of_preempted_host_is_aborted(at: Setting) -> None:
    """B's REGISTER AND IGNORE EXISTING KEY reaches A before the preemption commits, and must not run after it."""
    await at.holds(at.b)
    at.pair.a.state_dir.running.clear()
    preempting = asyncio.create_task(at.a.preempt(at.b, action=PrOutAction.PREEMPT_AND_ABORT))
    await at.pair.quiet()
    late = asyncio.create_task(at.b.out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0xBB))
    await at.pair.quiet()
    assert not preempting.done() and not late.done()
    at.pair.a.state_dir.running.set()
    assert await preempting is GOOD
    await late  # aborted, so its status is never sent
    assert {each.key for each in agreed_reservations(at.pair).registrations.values()} == {0xA}


async def test_pr_out_sent_after_preemption_is_not_aborted(at: Setting) -> None:
    """B's host registers again while A is still saving the preemption. GOOD must mean that the key is registered."""
    await at.holds(at.b)
    preempting = asyncio.create_task(at.a.preempt(at.b, action=PrOutAction.PREEMPT_AND_ABORT))
    for _ in range(400):  # the array needs only a few loop iterations
        if not at.b.has_access:
            break
        await asyncio.sleep(0)
    at.pair.a.state_dir.running.clear()
    assert await at.b.take_unit_attentions() == [0x2A05]
    registering = asyncio.create_task(at.b.out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0xBB))
    await at.pair.quiet()
    assert not preempting.done() and not registering.done()
    at.pair.a.state_dir.running.set()
    assert await preempting is GOOD
    assert await registering is GOOD
    assert {each.key for each in agreed_reservations(at.pair).registrations.values()} == {0xA, 0xBB}


# Without the peer's vote


async def test_disconnected_s_vol_rejects_reservation_changes(at: Setting) -> None:
    await at.holds(at.b)
    await at.pair.a.do(PairVerb.SPLIT)
    at.pair.wire.cut()
    await at.pair.quiet()
    unregistered = host(at.pair.b, "x", 0xF)
    assert await unregistered.register() == UNREACHABLE
    assert await at.b.out(PrOutAction.CLEAR) == UNREACHABLE
    assert await at.b.keys() == (2, [0xA, 0xB])
    assert await unregistered.reserve() == UNREACHABLE  # A may have changed the reservations alone
    assert await at.b.reserve() == UNREACHABLE
    assert await unregistered.answer(read_cdb(0)) == PATH_UNAVAILABLE
    await at.pair.connect()
    assert await at.a.preempt(at.b) is GOOD


@pytest.mark.parametrize("split", [False, True])
async def test_disconnected_p_vol_commits_reservation_changes_standalone(at: Setting, split: bool) -> None:
    """Its hosts keep writing, and their cluster must be able to fence the hosts of the lost site."""
    await at.holds(at.b)
    if split:
        await at.pair.a.do(PairVerb.SPLIT)
    at.pair.wire.cut()
    assert await at.a.preempt(at.b, action=PrOutAction.PREEMPT_AND_ABORT) is GOOD
    assert at.a.has_access and await at.a.keys() == (3, [0xA])
    assert await host(at.pair.a, "x", 0xE).register() is GOOD
    await at.pair.connect()
    assert {each.key for each in agreed_reservations(at.pair).registrations.values()} == {0xA, 0xE}
    assert not at.b.has_access and await at.b.take_unit_attentions() == [0x2A05]


async def test_p_vol_blocked_by_fence_level_rejects_changes_until_takeover(at: Setting) -> None:
    await at.pair.a.do(PairVerb.DELETE)
    await at.pair.a.do(PairVerb.CREATE, fence=FenceLevel.DATA)
    await at.pair.until(PairState.PAIR)
    at.pair.wire.cut()
    await at.pair.quiet()
    assert await at.a.register() == UNREACHABLE
    await at.pair.a.do(PairVerb.TAKEOVER)
    assert await at.a.register() is GOOD


@pytest.mark.parametrize("delivered", [False, True])
@pytest.mark.parametrize("kind", [FrameType.RESERVE_OUT, FrameType.RESERVATION, FrameType.ANSWER, FrameType.ABORTED])
@pytest.mark.parametrize("winner", ["a", "b"])
async def test_link_loss_at_any_frame_of_preempt_never_admits_two_hosts(
    at: Setting, winner: str, kind: FrameType, delivered: bool
) -> None:
    """After the reconnect, both arrays must also agree on the outcome of the PREEMPT AND ABORT."""
    first, second = (at.a, at.b) if winner == "a" else (at.b, at.a)
    if kind is FrameType.RESERVE_OUT and winner == "a":
        return  # the leader does not forward its own requests
    await at.holds(second)
    watching = asyncio.create_task(watch(at.a, at.b))
    at.pair.wire.cut_at(is_type(kind), delivered=delivered)
    answer = await first.preempt(second, action=PrOutAction.PREEMPT_AND_ABORT)
    await at.pair.quiet()
    assert answer is GOOD or winner == "b"  # the P-VOL's array accepts writes, so it must be able to fence too
    if answer is GOOD:
        assert first.has_access and not second.has_access
    else:
        assert answer in (NO_VOTE, UNREACHABLE)
    if at.pair.a.control.reservations.record.prepared is not None:
        assert not at.a.has_access  # A admits neither the old nor the new holder while in doubt
        # The P-VOL's array commits standalone; the preempted host gets a unit attention.
        reader = host(at.pair.a, "reader", 0xE)
        assert await reader.keys() == (3, [first.key])
    await at.pair.connect()
    agreed_reservations(at.pair)
    assert answer is not GOOD or first.has_access
    if first.has_access:
        assert await second.take_unit_attentions() == [0x2A05]
    else:
        assert await first.preempt(second) is GOOD
    agreed_reservations(at.pair)
    watching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await watching


@pytest.mark.parametrize("turns", range(0, 32, 2))
@pytest.mark.parametrize("crashed", ["a", "b"])
@pytest.mark.parametrize("winner", ["a", "b"])
async def test_crash_at_any_point_of_preempt_leaves_one_holder(
    at: Setting, winner: str, crashed: str, turns: int
) -> None:
    """A PREEMPT that returned GOOD must survive, and both arrays must end with equal state."""
    first, second = (at.a, at.b) if winner == "a" else (at.b, at.a)
    await at.holds(second)
    preempting = asyncio.create_task(first.preempt(second))
    for _ in range(turns):
        await asyncio.sleep(0)
    good = preempting.done() and preempting.result() is GOOD
    await at.restart(crashed)
    assert at.a.has_access + at.b.has_access <= 1
    await at.pair.connect()
    assert at.a.has_access + at.b.has_access == 1
    assert first.has_access or not good
    agreed_reservations(at.pair)
    preempting.cancel()


async def test_update_that_peer_cannot_save_stays_in_doubt(at: Setting) -> None:
    at.pair.b.state_dir.error = MediumFailure("the metadata's disk is full")
    assert await at.a.register() == NO_VOTE
    assert await at.b.keys() == (0, [])
    assert await at.a.keys() == NO_VOTE
    at.pair.b.state_dir.error = None
    assert await at.a.keys() == (1, [0xA])
    agreed_reservations(at.pair)


async def test_leader_that_cannot_save_its_vote_sends_no_proposal(at: Setting) -> None:
    at.pair.a.state_dir.error = MediumFailure("the metadata's disk is full")
    assert await at.a.register() == (4, 0x4400)
    assert await at.b.register() == (4, 0x4400)
    at.pair.a.state_dir.error = None
    assert at.pair.b.disk.reservation_records == []
    assert await at.b.register() is GOOD
    agreed_reservations(at.pair)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_repeated_preempts_with_link_loss_and_crashes_leave_one_holder(at: Setting, seed: int) -> None:
    """Two hosts keep preempting each other. They must never both have access, and the arrays must agree at the end."""
    wire = at.pair.wire
    pair = at.pair
    for each in (at.a, at.b):
        assert await each.register() is GOOD
    assert await at.a.reserve() is GOOD
    watching = asyncio.create_task(watch(at.a, at.b))
    last: list[Host] = []

    async def stream(mine: Host, other: Host) -> None:
        for _ in range(25):
            answer = await mine.preempt(other)
            if answer is GOOD:
                last[:] = [mine]
            elif answer is CONFLICT:  # preempted: register again and retry
                await mine.out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, mine.key)
            else:
                assert answer in (NO_VOTE, UNREACHABLE, IN_DOUBT, (6, 0x2A05)), answer
                await asyncio.sleep(0)
                await pair.quiet()

    streams = [asyncio.create_task(stream(at.a, at.b)), asyncio.create_task(stream(at.b, at.a))]
    for step in range(8):
        for _ in range(7 * (seed + step) % 61):
            await asyncio.sleep(0)
        wire.cut()
        if (seed + step) % 3 == 0:
            await at.restart("ab"[seed % 2])
        await pair.connect()
    # Commands at a crashed array never complete.
    await asyncio.wait(streams, timeout=1)
    for task in streams:
        task.cancel()
    await asyncio.gather(*streams, return_exceptions=True)
    await pair.quiet()
    assert not watching.done(), watching.exception()
    watching.cancel()
    wire.cut()
    await pair.connect()
    agreed_reservations(pair)
    assert at.a.has_access + at.b.has_access == 1


# Pair state changes


async def test_split_swap_and_restart_keep_reservations(at: Setting) -> None:
    await at.holds(at.a)
    before = agreed_reservations(at.pair)
    await at.pair.a.do(PairVerb.SPLIT)
    await at.pair.until(PairState.PSUS)
    assert agreed_reservations(at.pair) == before
    third = host(at.pair.b, "third", 0xC)
    assert await third.register() is GOOD  # a suspended pair still shares its reservation state
    await at.pair.b.do(PairVerb.SWAP_RESYNC)
    await at.pair.until(PairState.PAIR)
    for each in (at.a, at.b):
        await each.site.array.restart_cleanly()
        each.log_in()
        await at.pair.connect()
    after = agreed_reservations(at.pair)
    assert after.holder == before.holder and after.generation == before.generation + 1
    assert await at.b.preempt(at.a) is GOOD  # B is now the leader, and the restart left the pair in PSUE
    assert not at.a.has_access and await at.a.answer(read_cdb(0)) == PATH_UNAVAILABLE
    agreed_reservations(at.pair)


async def test_forced_delete_clears_reservations(at: Setting) -> None:
    await at.holds(at.a)
    assert await refusal(at.pair.b.do(PairVerb.DELETE)) is Refusal.RESERVED
    await at.pair.a.do(PairVerb.DELETE, force=True)
    await at.pair.quiet()
    for each in (at.a, at.b):
        assert await each.take_unit_attentions() == [0x2A03]
        assert each.site.disk.reservations.committed.number == 0
        assert await each.register() == (5, 0x8001)
    await at.pair.a.do(PairVerb.CREATE)
    await at.pair.until(PairState.PAIR)
    assert not agreed_reservations(at.pair).registrations
    assert await at.b.register() is GOOD


async def test_reservations_of_pair_deleted_while_disconnected_do_not_return(at: Setting) -> None:
    await at.holds(at.b)
    at.pair.wire.cut()
    await at.pair.quiet()
    await at.pair.a.do(PairVerb.DELETE, force=True)
    await at.pair.connect()
    assert not reservation_state(at.pair.a).registrations and not reservation_state(at.pair.b).registrations
    await at.pair.a.do(PairVerb.CREATE)
    await at.pair.until(PairState.PAIR)
    assert not agreed_reservations(at.pair).registrations


@pytest.mark.parametrize("doubt", [False, True])
async def test_new_p_vol_commits_standalone_after_forced_takeover(at: Setting, doubt: bool) -> None:
    await at.holds(at.a)
    third = host(at.pair.b, "third", 0xC)
    if doubt:  # A has voted for an update that B never received
        at.pair.wire.cut_at(is_type(FrameType.RESERVATION), delivered=False)
        assert await third.register() == NO_VOTE
    at.pair.wire.cut()
    await at.pair.quiet()
    await at.pair.b.do(PairVerb.TAKEOVER)
    assert await at.b.preempt(at.a) is GOOD
    assert at.b.has_access
    await at.pair.connect()
    assert not at.a.has_access and await at.a.take_unit_attentions() == [0x2A05]
    agreed_reservations(at.pair)
    assert await at.a.register() is GOOD  # committed by both arrays again
    agreed_reservations(at.pair)


async def test_takeover_at_p_vol_commits_in_doubt_update(at: Setting) -> None:
    await at.pair.a.do(PairVerb.DELETE)
    await at.pair.a.do(PairVerb.CREATE, fence=FenceLevel.DATA)
    await at.pair.until(PairState.PAIR)
    await at.holds(at.a)
    at.pair.wire.cut_at(is_type(FrameType.RESERVATION), delivered=False)
    assert await at.a.preempt(at.b) == NO_VOTE
    await at.pair.quiet()
    assert await at.a.keys() == IN_DOUBT
    await at.pair.a.do(PairVerb.TAKEOVER)
    assert await at.a.keys() == (3, [0xA])
    await at.pair.connect()
    agreed_reservations(at.pair)


async def test_updates_at_superseded_replica_are_discarded(at: Setting) -> None:
    """The superseded replica's state is obsolete regardless of its update number."""
    await at.holds(at.a)
    at.pair.wire.cut()
    await at.pair.quiet()
    await at.pair.b.do(PairVerb.TAKEOVER)
    assert await at.b.out(PrOutAction.CLEAR) is GOOD
    assert await host(at.pair.a, "x", 0xE).register() is GOOD  # A is unaware of the takeover
    await at.pair.connect()
    assert not agreed_reservations(at.pair).registrations


@pytest.mark.parametrize("turns", range(40))
async def test_register_during_reconnect_reaches_superseded_replica(at: Setting, turns: int) -> None:
    """B stays standalone until the handshake ends, so it must also send updates made after it sent its state."""
    await at.holds(at.a)
    at.pair.wire.cut()
    await at.pair.quiet()
    await at.pair.b.do(PairVerb.TAKEOVER)
    assert await at.b.out(PrOutAction.CLEAR) is GOOD
    await at.pair.wire.connect()
    for _ in range(turns):
        await asyncio.sleep(0)
    assert await at.b.register() is GOOD
    await at.pair.quiet()
    assert [each.key for each in agreed_reservations(at.pair).registrations.values()] == [0xB]
    assert await at.a.take_unit_attentions() == [0x2A05]
    assert await at.a.register() is GOOD
    assert await at.b.keys() == await at.a.keys()


# RESERVE and owners of quorum pairs


@pytest.fixture
async def quorum() -> AsyncIterator[Setting]:
    async with Pair() as pair:
        await pair.arm()
        yield Setting(pair, host(pair.a, "host-a", 0xA), host(pair.b, "host-b", 0xB))
    check_reservation_updates(pair)


async def test_an_owner_and_registrations_exclude_each_other(quorum: Setting) -> None:
    await quorum.pair.a.claim()
    await quorum.pair.until(PairState.PAIR)
    for each in (quorum.a, quorum.b):
        assert await each.register() is CONFLICT
    await quorum.pair.a.control.on_release(quorum.pair.a.nexus())
    await quorum.pair.until(PairState.PSUS)
    assert await quorum.b.register() is CONFLICT  # the key of a fenced host would keep all from winning
    winner = host(quorum.pair.b, f"host-{quorum.pair.a.name}", 0xC)
    assert await winner.register() is GOOD
    for site in (quorum.pair.a, quorum.pair.b):
        assert await refusal(site.claim()) is Refusal.RESERVED
    assert await winner.reserve() is GOOD
    assert await quorum.a.answer(write_cdb(0), bytes(512)) is CONFLICT
    assert await winner.out(PrOutAction.CLEAR) is GOOD
    assert await refusal(quorum.pair.a.claim()) is None


@pytest.mark.parametrize("turns", range(0, 55, 3))  # a claim takes up to 51 iterations
@pytest.mark.parametrize("claims", ["a", "b"])
async def test_exactly_one_of_concurrent_claim_and_registration_succeeds(
    quorum: Setting, claims: str, turns: int
) -> None:
    site, other = (quorum.pair.a, quorum.b) if claims == "a" else (quorum.pair.b, quorum.a)
    claiming = asyncio.create_task(refusal(site.claim()))
    for _ in range(turns):
        await asyncio.sleep(0)
    registered = await other.register()
    succeeded = (await claiming is None, registered is GOOD)
    await quorum.pair.quiet()
    assert sorted(succeeded) == [False, True]
    assert bool(agreed_reservations(quorum.pair).registrations) is succeeded[1]
    assert (quorum.pair.a.replica.record.committed.owner is not None) is succeeded[0]


async def test_scsi2_reserve_at_one_array_blocks_registrations_at_both(at: Setting) -> None:
    """SPC-2 5.5.1 applies across the pair. The leader must abort an update that its peer rejects."""
    for mine, other in ((at.a, at.b), (at.b, at.a)):
        assert await mine.answer(RESERVE_6) is GOOD
        for each in (mine, other):
            assert await each.register() is CONFLICT
        assert await other.keys() == (0, [])
        assert await mine.answer(RELEASE_6) is GOOD
    assert await at.b.register() is GOOD
    assert await at.a.answer(RESERVE_6) is CONFLICT
    agreed_reservations(at.pair)


async def test_scsi2_reserve_conflicts_at_leader_while_registration_is_in_doubt(at: Setting) -> None:
    """B has not voted, so it may still accept a RESERVE. The in-doubt registration is then aborted."""
    await at.pair.a.do(PairVerb.SPLIT)
    at.pair.wire.cut_at(is_type(FrameType.RESERVATION), delivered=False)
    assert await at.b.register() == NO_VOTE
    await at.pair.quiet()
    assert await at.a.answer(RESERVE_6) is CONFLICT
    other = host(at.pair.b, "other", 0xD)
    assert await other.answer(RESERVE_6) is GOOD
    await at.pair.connect()
    assert not agreed_reservations(at.pair).registrations
    assert await at.a.register() is CONFLICT


# Frames from the peer


@pytest.mark.parametrize("kind", [FrameType.RESERVE_OUT, FrameType.RESERVATION])
async def test_malformed_payload_drops_link(at: Setting, kind: FrameType) -> None:
    at.pair.wire.send("b", Frame(kind, at.pair.a.identity.ldev, payload=b"{}"))
    await at.pair.quiet()
    (error,) = at.pair.wire.errors
    assert str(error).startswith("the peer's reservation") and "missing required field" in str(error)
    at.pair.wire.errors.clear()


async def test_update_from_another_epoch_is_rejected(at: Setting) -> None:
    assert await at.a.register() is GOOD
    (first,) = [frame for frame in at.pair.wire.delivered if frame.type is FrameType.RESERVATION]
    assert await at.a.out(PrOutAction.CLEAR) is GOOD
    reply = await at.pair.a.array.link.request(
        Frame(FrameType.RESERVATION, at.pair.b.identity.ldev, epoch=9, payload=first.payload)
    )
    assert reply.flags == LinkAnswer.REFUSED
    assert not agreed_reservations(at.pair).registrations


async def test_requests_beyond_forwarding_limit_are_queued_and_succeed(at: Setting) -> None:
    hosts = [host(at.pair.b, f"h{number}", 0x100 + number) for number in range(40)]
    answers = await asyncio.gather(*(each.register() for each in hosts))
    assert set(answers) == {GOOD}
    assert len(agreed_reservations(at.pair).registrations) == 40


async def test_forwarded_request_with_receivers_own_nexus_drops_link(at: Setting) -> None:
    request = PrOutRequest(at.a.nexus, 1, PrOutAction.REGISTER, 0, bytes(24), (1,), port_offset=0)
    at.pair.wire.send("b", Frame(FrameType.RESERVE_OUT, at.pair.a.identity.ldev, payload=request.encode().encode()))
    await at.pair.quiet()
    (error,) = at.pair.wire.errors
    assert "I_T nexus of the receiving array" in str(error)
    at.pair.wire.errors.clear()
