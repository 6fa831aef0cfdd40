"""Reads of an active/active pair complete after the peer confirms them, or at once under a lease."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

import pytest

from storage_model.pair.states import PairState
from storage_model.pair.timeouts import LEASE_GRANT_SECONDS
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import Buffer
from target.replication.data_path.confirmed_reads import ConfirmedReads
from target.replication.replica import failover_state
from target.runtime.completion import Completion
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")


async def _started(*, leased: bool) -> ActiveActive:
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.disk.volume.enable_fast_path()
        site.identity = replace(site.identity, uses_leases=leased)
    await pair.start()
    await pair.mirror()
    assert (await execute(pair.a, write_cdb(1), block("old"))).status == 0
    return pair


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    pair = await _started(leased=False)
    yield pair
    await pair.stop()


@pytest.fixture
async def leased() -> AsyncIterator[ActiveActive]:
    pair = await _started(leased=True)
    yield pair
    await pair.stop()


def record_confirms(pair: ActiveActive) -> list[int]:
    """Return a list that collects the payload length of every CONFIRM frame from now on."""
    seen: list[int] = []

    def note(frame: object) -> bool:
        if getattr(frame, "type", None) is FrameType.CONFIRM:
            seen.append(len(getattr(frame, "payload", b"")))
        return False

    pair.wire.cut_at(note, delivered=True)
    return seen


def submit_read(site: Site, lba: int) -> Completion[str] | None:
    completion: Completion[str] = Completion()

    def on_read(result: Sequence[Buffer] | Exception) -> None:
        completion.complete(result if isinstance(result, Exception) else bytes(result[0]).rstrip(b"\0").decode())

    return completion if site.volume.submit_reads([(lba * BLOCK, BLOCK)], on_read) else None


async def text(completion: Completion[str] | None) -> str:
    assert completion is not None
    return await completion


async def texts(*reads: Completion[str] | None) -> list[str]:
    return await asyncio.wait_for(asyncio.gather(*map(text, reads)), 10)


@pytest.mark.parametrize("name", ["a", "b"])
async def test_reads_of_one_loop_iteration_share_one_confirm_frame(pair: ActiveActive, name: str) -> None:
    site = getattr(pair, name)
    confirms = record_confirms(pair)
    assert await texts(*(submit_read(site, 1) for _ in range(5))) == ["old"] * 5
    assert confirms == [0 if name == "a" else 5 * 16], "only the P-VOL's array tracks in-flight writes"


async def test_read_does_not_overlap_write_in_flight_at_p_vol(pair: ActiveActive) -> None:
    held = await pair.a.replica.range_lock.acquire(BLOCK, BLOCK)
    assert submit_read(pair.a, 1) is None and submit_read(pair.a, 2) is not None
    reading = asyncio.create_task(text(submit_read(pair.b, 1)))
    await pair.quiet()
    assert not reading.done()
    pair.a.replica.range_lock.release(held)
    assert await reading == "old"


@pytest.mark.parametrize("name", ["a", "b"])
async def test_unconfirmed_read_is_repeated_after_takeover(pair: ActiveActive, name: str) -> None:
    site = getattr(pair, name)
    pair.witness.set_reachable_from(site)
    pair.wire.cut_at(lambda frame: frame.type is FrameType.CONFIRM, delivered=False)
    reading = asyncio.create_task(text(submit_read(site, 1)))
    assert await asyncio.wait_for(reading, 10) == "old"
    assert site.replica.state is PairState.PSUE


async def test_read_under_lease_needs_no_confirm_frame(leased: ActiveActive) -> None:
    confirms = record_confirms(leased)
    for site in (leased.a, leased.b):
        assert site.replica.peer.heartbeat is not None and site.volume.read_now(BLOCK, BLOCK) is None, (
            "no lease has been granted yet"
        )
        site.replica.peer.heartbeat.on_ack(site.replica.peer.heartbeat.next_sequence())
        assert site.volume.read_now(BLOCK, BLOCK) == block("old")
    assert not confirms
    held = await leased.a.replica.range_lock.acquire(BLOCK, BLOCK)
    assert leased.a.volume.read_now(BLOCK, BLOCK) is None, "the S-VOL may not have the write yet"
    assert leased.b.volume.read_now(BLOCK, BLOCK) == block("old"), "the S-VOL is never ahead of the P-VOL"
    leased.a.replica.range_lock.release(held)


async def test_takeover_waits_until_granted_lease_expires(leased: ActiveActive) -> None:
    leased.witness.set_reachable_from(leased.a)
    leased.wire.cut()
    await asyncio.sleep(LEASE_GRANT_SECONDS / 2)  # the tiebreak's own delays are 100 times shorter
    assert leased.a.replica.is_failover_ready and not failover_state.accepts_unmirrored_writes(leased.a.replica)
    await wait_until(lambda: leased.a.replica.state is PairState.PSUE, what="the takeover by A")


async def test_range_above_4_gib_is_confirmed(pair: ActiveActive) -> None:
    """GET LBA STATUS covers the rest of the volume, and QEMU sends it when it opens one."""

    async def block_status(offset_bytes: int, length_bytes: int) -> str:
        return "holes"

    reads = ConfirmedReads(pair.b.replica)
    assert await asyncio.wait_for(reads.read(block_status, 0, 100 << 30), 10) == "holes"


async def test_block_beyond_the_end_is_not_rejected_during_a_tiebreak(pair: ActiveActive) -> None:
    """The peer may have taken over and grown the volume, and hosts try no other path after ILLEGAL REQUEST."""
    beyond = read_cdb(0xFFFFFF00)
    assert (await execute(pair.b, beyond)).sense[12:14] == b"\x21\x00"
    pair.witness.set_reachable_from()
    await pair.disconnect()
    assert (await execute(pair.b, beyond)).sense[12:14] == b"\x04\x0a"
