"""When a disk of an active/active pair stalls or fails, hosts at both arrays continue on the other replica."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.pair.timeouts import DISK_FLUSH_TIMEOUT_TICKS, DISK_IO_TIMEOUT_TICKS
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure, SpaceExhausted
from target.replication.data_path.p_vol import MAX_CONCURRENT_FLUSHES
from target.replication.replica import local_disk
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.fake_disk import Call, FakeDisk
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.cache_modes import in_both_cache_modes, with_write_cache
from tests.support.two_sites.hosts import execute, read, write, write_with_retry
from tests.support.two_sites.pairs import ActiveActive, active_active_pair, refusal

pytestmark = pytest.mark.sample("one case")


def expire_watchdog(site: Site) -> None:
    """Tick the disk watchdog until it times out."""
    for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
        site.replica.watched_disk.tick()


async def hanging(pair: ActiveActive, site: Site) -> None:
    """Let pending I/O reach the site's stalled disk, then time out its watchdog."""
    await pair.quiet()
    expire_watchdog(site)
    await pair.quiet()


@pytest.mark.parametrize("host", ["a", "b"])
@in_both_cache_modes
async def test_stalled_p_vol_disk_fails_over_to_peer(pair: ActiveActive, host: str) -> None:
    """The stalled write may complete after the peer has newer data, so the resync must overwrite it."""
    assert await write(pair.a, 1, "old")
    site = {"a": pair.a, "b": pair.b}[host]
    disk = pair.a.disk.volume
    disk.hold("write")
    late = asyncio.create_task(execute(site, write_cdb(1), block("late")))
    await hanging(pair, pair.a)
    outcome = await late
    assert outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[12:14] == b"\x04\x0a"
    await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the failover to B")
    for where in (pair.a, pair.b):
        await write_with_retry(pair, where, 1, f"new at {where.name}")
    assert await read(pair.a, 1) == "new at b"
    assert pair.a.stored(1) == "old"
    disk.release("write")
    await pair.until_failover_ready()
    assert pair.a.stored(1) == pair.b.stored(1) == "new at b"


async def test_stalled_s_vol_disk_suspends_pair_and_both_sites_continue(pair: ActiveActive) -> None:
    """Only hosts at B read this disk, so only B can detect the stall."""
    assert await write(pair.a, 1, "old")
    disk = pair.b.disk.volume
    disk.hold("read")
    reading = asyncio.create_task(execute(pair.b, read_cdb(1)))
    await hanging(pair, pair.b)
    outcome = await reading
    assert outcome.status is ScsiStatus.GOOD or outcome.sense[12:14] == b"\x04\x0a"
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A alone")
    for site in (pair.a, pair.b):
        await write_with_retry(pair, site, 1, f"new at {site.name}")
        assert await read(site, 1) == f"new at {site.name}"
    disk.release("read")
    await pair.until_failover_ready()
    assert pair.a.replica.role is PairRole.P_VOL and pair.b.stored(1) == "new at b"


async def test_write_waits_while_both_disks_are_stalled(pair: ActiveActive) -> None:
    """Neither disk can replace the other, so hosts wait or retry, and no data is lost."""
    for site in (pair.a, pair.b):
        site.disk.volume.hold("write")
    writing = asyncio.create_task(write_with_retry(pair, pair.a, 1, "new"))
    await pair.quiet()
    for site in (pair.b, pair.a):
        expire_watchdog(site)
        await pair.quiet()
    assert not writing.done()
    for site in (pair.a, pair.b):
        site.disk.volume.release("write")
    await writing
    await pair.until_failover_ready()
    assert pair.a.stored(1) == pair.b.stored(1) == "new"


async def test_array_with_stalled_disk_yields_tiebreak_after_link_loss(pair: ActiveActive) -> None:
    disk = pair.a.disk.volume
    disk.hold("write")
    writing = asyncio.create_task(execute(pair.a, write_cdb(1), block("a")))
    await pair.quiet()
    pair.witness.set_reachable_from()
    pair.wire.cut()
    expire_watchdog(pair.a)
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert await write(pair.b, 1, "b")
    disk.release("write")
    await writing
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(pair.a, 1) == "b"


async def test_forced_delete_is_rejected_while_abandoned_write_is_in_flight(pair: ActiveActive) -> None:
    """Without the pair, no resync would overwrite the abandoned write."""
    disk = pair.a.disk.volume
    disk.hold("write")
    writing = asyncio.create_task(execute(pair.a, write_cdb(1), block("a")))
    await pair.quiet()
    pair.witness.set_reachable_from()
    pair.wire.cut()
    expire_watchdog(pair.a)
    assert await refusal(pair.a.do(PairVerb.DELETE, force=True)) is Refusal.BUSY
    disk.release("write")
    await writing


async def test_submit_write_returns_before_disk_is_written() -> None:
    """A write that stalls must not block other commands on the event loop."""
    pair = ActiveActive()
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        assert await write(pair.a, 1, "old")
        disk = pair.a.disk.volume
        disk.calls.clear()
        completion = submit_write(pair.a.volume, BLOCK, block("new"))
        assert completion is not None and not disk.calls_of("write")
        assert await completion and disk.calls_of("write")


def cannot_read(disk: FakeDisk, lba: int) -> None:
    """Make reads of ``lba`` fail until the block is rewritten."""

    def repair_on_write(call: Call) -> None:
        if call.operation == "write" and 0 <= lba * BLOCK - call.offset_bytes < call.length_bytes:
            disk.repair()

    disk.fail("read", MediumFailure("EIO", offset_bytes=lba * BLOCK), at=lba * BLOCK)
    disk.on_call = repair_on_write


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_unreadable_block_is_read_from_peer_and_repaired(bad: str, caplog: pytest.LogCaptureFixture) -> None:
    async with active_active_pair() as pair:
        assert await write(pair.a, 9, "data")
        site = {"a": pair.a, "b": pair.b}[bad]
        cannot_read(site.disk.volume, 9)
        caplog.set_level(logging.ERROR)
        for _ in range(2):
            assert await read(site, 9) == "data"
        (line,) = caplog.messages
        assert "cannot read 512 bytes at 4608 (EIO)" in line
        page = await execute(site, read_cdb(8, 8))
        assert bytes(page.data_in)[BLOCK : BLOCK + 4] == b"data"
        assert site.stored(9) == "data", "the block must be rewritten"
        assert pair.a.replica.state is pair.b.replica.state is PairState.PAIR


async def test_block_unreadable_at_both_replicas_returns_medium_error(pair: ActiveActive) -> None:
    for site in (pair.a, pair.b):
        cannot_read(site.disk.volume, 9)
    for site in (pair.a, pair.b):
        outcome = await execute(site, read_cdb(9))
        assert outcome.sense[2] & 0x0F == 3 and outcome.sense[12:14] == b"\x11\x00"


@pytest.mark.parametrize("site_of", [lambda pair: pair.a, lambda pair: pair.b])
@in_both_cache_modes
async def test_flush_error_of_one_disk_is_hidden_from_hosts(
    site_of: Callable[[ActiveActive], Site], is_cached: bool
) -> None:
    """A file system that gets a flush error remounts read-only."""

    async with active_active_pair(is_cached=is_cached) as pair:
        site = site_of(pair)
        site.disk.volume.fail("flush")
        host: Callable[[], Awaitable[bool]] = partial(_flushed, pair.a)
        await wait_until(host, what="a flush")
        await wait_until(partial(_flushed, pair.b), what="a flush")


@with_write_cache
async def test_suspended_p_vol_accepts_flush_from_s_vol_still_in_pair_state(pair: ActiveActive) -> None:
    """Every resync of a disk that cannot flush ends in this state. Otherwise B's hosts would retry forever."""
    await pair.a.control.group.replicas.stop_mirroring(pair.a.replica, "the other disk cannot flush")
    assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUE, PairState.PAIR)
    assert await _flushed(pair.b)


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_resync_to_full_disk_waits_until_space_is_available(bad: str) -> None:
    tries: list[tuple[PairState, float]] = []

    def note_write(call: Call) -> None:
        if call.operation == "write":
            tries.append((site.replica.state, asyncio.get_running_loop().time()))

    async with active_active_pair() as pair:
        site = {"a": pair.a, "b": pair.b}[bad]
        site.disk.volume.fail("write", SpaceExhausted("ENOSPC"))
        site.disk.volume.on_call = note_write
        await write_with_retry(pair, pair.a, 1, "new")
        await wait_until(lambda: len(tries) >= 7, what="seven failed writes")
        assert {state for state, _ in tries[-3:]} == {PairState.PSUE}, "test writes, which hosts do not wait for"
        assert tries[-1][1] - tries[-3][1] > 0.035, "two pauses of 2 s of simulated time"
        await wait_until(
            lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="one state at both"
        )
        site.disk.volume.repair()
        await pair.until_failover_ready()
        assert pair.a.stored(1) == pair.b.stored(1) == "new"


async def test_end_of_earlier_resync_keeps_disk_failed_flag(pair: ActiveActive) -> None:
    """Otherwise the failing disk could become the resync source, and the only copy of some data would be lost."""
    pair.a.control.group.start_auto_resync()
    await local_disk.handle_disk_error(pair.a.replica, MediumFailure("EIO"))
    await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the failover to B")


async def _flushed(site: Site) -> bool:
    outcome = await execute(site, SYNCHRONIZE_CACHE)
    assert outcome.status is ScsiStatus.GOOD or outcome.sense[12:14] == b"\x04\x0a"
    return outcome.status is ScsiStatus.GOOD


@with_write_cache
async def test_stalled_flush_also_fails_the_flushes_that_are_queued_behind_it(pair: ActiveActive) -> None:
    pair.a.disk.volume.hold("flush")
    flushes = []
    for _ in range(MAX_CONCURRENT_FLUSHES + 2):
        flushes.append(asyncio.create_task(execute(pair.a, SYNCHRONIZE_CACHE)))
        await pair.quiet()
    for _ in range(DISK_FLUSH_TIMEOUT_TICKS + 1):
        pair.a.replica.watched_disk.tick()
    assert {outcome.sense[12:14] for outcome in await asyncio.gather(*flushes)} == {b"\x04\x0a"}
    await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the failover to B")
    pair.a.disk.volume.release()
