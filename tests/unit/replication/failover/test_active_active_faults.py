"""Badly timed faults that could cause a split brain or an outage of an active/active pair."""

import asyncio
from dataclasses import replace
from functools import partial

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state, record_changes
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import execute, read, write, write_with_retry
from tests.support.two_sites.link import Condition, answers_proposal
from tests.support.two_sites.pairs import ActiveActive, active_active_pair, refusal
from tests.support.two_sites.reserving_hosts import GOOD, NOT_CURRENT, host

_SWAP_5 = build_command("COMPARE AND WRITE", lba=5, blocks=1).cdb


def _is_write(frame: Frame) -> bool:
    return frame.type in (FrameType.WRITE, FrameType.WRITES)


def _next_answer(pair: ActiveActive, fragment: bytes = b"") -> Condition:
    """Return a condition that matches the ANSWER to the next PROPOSE whose payload contains ``fragment``."""
    wire = pair.wire
    answers = answers_proposal(pair.wire)
    before = len(wire.delivered)

    def condition(frame: Frame) -> bool:
        proposals = [each for each in wire.delivered[before:] if each.type is FrameType.PROPOSE]
        return bool(proposals) and fragment in bytes(proposals[-1].payload) and answers(frame)

    return condition


async def _write_that_only_one_has(pair: ActiveActive) -> asyncio.Task[bool]:
    """Start a write that reaches only A, because the link fails at its frame."""
    assert await write(pair.a, 1, "old")
    pair.wire.cut_at(_is_write, delivered=False)
    writing = asyncio.create_task(write(pair.a, 1, "new"))
    await wait_until(lambda: not pair.wire.up, what="the cut")
    return writing


async def test_only_one_array_takes_over_while_first_arbiter_is_in_doubt() -> None:
    """B already relies on the witness register, so A must not take over without a tiebreak there."""
    async with active_active_pair(mirror=False) as pair:
        pair.wire.cut_at(_next_answer(pair, b"register-"), delivered=False)
        await pair.a.do(PairVerb.CREATE)
        await wait_until(lambda: not pair.wire.up, what="the cut")
        assert await write(pair.a, 1, "a") is not await write(pair.b, 1, "b")


async def test_p_vol_waits_for_witness_while_switch_to_witness_is_in_doubt(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "old")
    await pair.lose_witness()
    answer = _next_answer(pair, b"register-")

    def has_witness_arbiter(frame: Frame) -> bool:
        if lost := answer(frame):
            pair.witness.set_reachable_from(pair.b)
        return lost

    pair.wire.cut_at(has_witness_arbiter, delivered=False)
    pair.witness.set_reachable_from(pair.a, pair.b)
    await wait_until(lambda: not pair.wire.up, what="the cut")
    assert await write(pair.b, 1, "new")
    reading = asyncio.create_task(read(pair.a, 1))
    await pair.quiet()
    assert not reading.done()  # under the previous arbiter, A would have taken over at once
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert await reading is None


async def test_link_flap_exposes_no_write_held_by_one_replica(pair: ActiveActive) -> None:
    writing = await _write_that_only_one_has(pair)
    await pair.wire.connect()
    seen = [await wait_until(partial(read, site, 1), what="the end") for site in (pair.a, pair.b, pair.a)]
    assert seen in (["new"] * 3, ["old"] * 3)
    writing.cancel()


async def test_replicas_converge_after_crash_with_unmirrored_write(pair: ActiveActive) -> None:
    """The witness is lost too. Committing a new arbiter must not mark differing replicas as in sync."""
    writing = await _write_that_only_one_has(pair)
    pair.witness.set_reachable_from()
    await pair.a.crash()
    writing.cancel()
    await pair.a.start()
    await pair.connect()
    assert await read(pair.a, 1) == await read(pair.b, 1)
    await pair.until_p_vol_is_arbiter()
    assert pair.a.stored(1) == pair.b.stored(1)


async def test_mismatches_survive_arbiter_change(pair: ActiveActive) -> None:
    await pair.b.disk.volume.write(512, block("rotten"))
    pair.a.control.verify()
    await wait_until(lambda: pair.b.replica.record.mismatches, what="a mismatch")
    await pair.lose_witness()
    assert pair.a.replica.record.mismatches == pair.b.replica.record.mismatches == ((0, 1 << 16),)


async def test_compare_and_write_at_tiebreak_loser_does_not_miscompare_on_stale_data(pair: ActiveActive) -> None:
    """Both commands have passed the access check; the second waits for the first one's range lock."""
    assert await write(pair.a, 5, "old")
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    assert await write(pair.b, 5, "new")
    swaps = [asyncio.create_task(execute(pair.a, _SWAP_5, block("new") + block(text))) for text in ("1", "2")]
    await pair.quiet()
    pair.witness.set_reachable_from(pair.a, pair.b)
    for outcome in await asyncio.gather(*swaps):
        assert outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0x0F != 0x0E


async def test_write_during_hand_over_survives_at_peer(pair: ActiveActive) -> None:
    pair.witness.set_reachable_from(pair.b)
    await pair.a.control.group.hand_over()
    pair.wire.cut_at(_is_write, delivered=False)
    writing = asyncio.create_task(write(pair.b, 1, "b"))
    await pair.quiet()
    await pair.a.crash()
    assert await writing
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.a.start()
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(pair.a, 1) == "b"


async def test_array_takes_over_if_link_is_up_but_peer_lacks_pair(pair: ActiveActive) -> None:
    pair.wire.cut()
    pair.b.array.advertised_pairs = dict  # type: ignore[method-assign]  # B reconnects without the pair
    await pair.wire.connect()
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A takes over")
    assert await write(pair.a, 1, "a")


async def test_lease_grants_for_other_pairs_do_not_delay_takeover() -> None:
    """Heartbeats renew the leases as long as the link is up, even if this pair's handshake has failed."""
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, uses_leases=True)
    async with pair:
        await pair.mirror()
        pair.wire.cut()
        pair.b.array.advertised_pairs = dict  # type: ignore[method-assign]  # the peer has no pairs
        await pair.wire.connect()

        def has_taken_over() -> bool:
            assert pair.a.replica.peer.heartbeat is not None and pair.a.replica.peer.heartbeat.last_received
            pair.a.replica.peer.heartbeat.next_sequence()
            return pair.a.replica.state is PairState.PSUE

        await wait_until(has_taken_over, within=5, what="A takes over")
        assert await write(pair.a, 1, "a")


async def test_in_doubt_delete_is_completed_not_reverted(pair: ActiveActive) -> None:
    """B has already committed the delete, and its volume may have been written as an independent disk."""
    pair.wire.cut_at(_next_answer(pair), delivered=False)
    assert await refusal(pair.a.do(PairVerb.DELETE))
    await wait_until(lambda: pair.a.replica.role is PairRole.SMPL, what="the deletion")
    assert await write(pair.b, 1, "b") and await write(pair.a, 1, "a")
    await pair.connect()
    assert (await read(pair.a, 1), await read(pair.b, 1)) == ("a", "b")


async def test_failed_p_vol_disk_fails_over_to_peer(pair: ActiveActive) -> None:
    """Hosts get only a retryable NOT READY, ALUA transition (2/04/0A)."""
    assert await write(pair.a, 1, "old")
    pair.a.disk.volume.fail("write")
    await write_with_retry(pair, pair.a, 1, "a")
    await write_with_retry(pair, pair.b, 2, "b")
    assert pair.b.replica.role is PairRole.P_VOL
    assert (await read(pair.a, 2), await read(pair.b, 1)) == ("b", "a")


async def test_bad_block_at_p_vol_fails_over_despite_concurrent_writes() -> None:
    """Writes to other blocks must not keep making the failing disk the only current replica, and must not be lost."""
    acknowledged: list[int] = []
    moved = asyncio.Event()

    async def keep_writing(site: Site, lbas: range) -> None:
        for lba in lbas:
            if moved.is_set():
                return
            await write_with_retry(pair, site, lba, str(lba))
            acknowledged.append(lba)

    async with active_active_pair() as pair:
        pair.a.disk.volume.fail("write", at=BLOCK)
        hosts = [((pair.a, pair.b)[first % 2], range(first, 1500, 20)) for first in range(2, 22)]
        others = [asyncio.create_task(keep_writing(*host)) for host in hosts]
        await write_with_retry(pair, pair.a, 1, "a")
        assert pair.b.replica.role is PairRole.P_VOL
        moved.set()
        await asyncio.gather(*others)
        assert [lba for lba in acknowledged if await read(pair.b, lba) != str(lba)] == []


async def test_failed_p_vol_disk_is_not_resync_source_while_swap_is_blocked(pair: ActiveActive) -> None:
    pair.a.replica.store.is_busy = lambda: True
    pair.a.disk.volume.fail("write")
    before = len(pair.a.disk.records)
    writing = asyncio.create_task(write_with_retry(pair, pair.a, 1, "a"))
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="the fault")
    writing.cancel()
    await pair.quiet()
    pair.a.replica.store.is_busy = lambda: False
    await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the P-VOL at the disk that is good")
    copies = [record.committed for record in pair.a.disk.records[before:] if record.state is PairState.COPY]
    assert {value.p_serial for value in copies} <= {pair.b.serial}, "nothing is copied from a disk that fails"


async def test_replica_with_lost_writes_yields_tiebreak(pair: ActiveActive) -> None:
    pair.wire.cut()
    await record_changes.save_lost_writes(pair.b.replica, [pair.b.serial])
    pair.witness.set_reachable_from(pair.b)
    await wait_until(lambda: pair.b.replica.state is PairState.PSUE, what="B self-fences")
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert await write(pair.a, 1, "a")


async def test_fenced_array_rejects_registrations(pair: ActiveActive) -> None:
    """Otherwise hosts at both arrays could each obtain an exclusive reservation."""
    here = host(pair.a, "a", 0xA)
    there = host(pair.b, "b", 0xB)
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="B takes over")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await wait_until(lambda: pair.a.replica.is_fenced, what="A self-fences")
    assert await here.register() == NOT_CURRENT
    assert await there.register() is GOOD and await there.reserve() is GOOD
