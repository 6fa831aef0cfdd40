"""A write to a region that the resync has yet to copy is left to the resync, unless the target needs it at once."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Side
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.link.send_window import SendWindow
from target.replication.replica.unreadable import SKIP_BYTES
from target.scsi.unit.task import ScsiTask
from tests.support.cdbs import write_cdb
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.cache_modes import in_both_cache_modes
from tests.support.two_sites.pairs import ActiveActive, Pair

pytestmark = pytest.mark.sample("one case")

PER_REGION = REGION_BYTES // BLOCK
PENDING = 2 * PER_REGION
"""The first block of the only region that is out of sync."""
IN_SYNC = PENDING + PER_REGION


def hold_copy(pair: Pair) -> asyncio.Event:
    """Stall A's copy before its first chunk, until the returned event is set."""
    resume = asyncio.Event()

    async def wait(count: int) -> None:
        await resume.wait()

    pair.a.replica.copy.wait_for_throttle = wait  # type: ignore[method-assign]  # stands in for a rate limit
    return resume


async def begin_resync(pair: Pair) -> asyncio.Event:
    """Start a stalled resync to a stale S-VOL. Return the event that lets it run."""
    await pair.arm()
    assert await pair.a.write(PENDING, "old")
    resume = hold_copy(pair)
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.COPY)
    return resume


async def end_resync(pair: Pair, resume: asyncio.Event) -> None:
    """Wait for PAIR, and check that both disks durably have the data of A."""
    resume.set()
    await pair.until(PairState.PAIR)
    expected = pair.a.disk.volume.contents()
    for site in (pair.a, pair.b):
        site.disk.volume.power_cut()
        assert site.disk.volume.contents() == expected


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    async with Pair(quorum=False).enable_write_cache(is_cached) as pair:
        yield pair


@in_both_cache_modes
async def test_batch_is_mirrored_without_its_writes_to_pending_regions(pair: Pair) -> None:
    resume = await begin_resync(pair)
    done: asyncio.Future[Exception | None] = asyncio.Future()
    writes = [(PENDING * BLOCK, block("deferred")), (IN_SYNC * BLOCK, block("mirrored"))]
    assert pair.a.volume.submit_writes(writes, done.set_result)
    assert await done is None
    assert (pair.b.stored(PENDING), pair.b.stored(IN_SYNC)) == ("", "mirrored")
    await end_resync(pair, resume)
    assert pair.b.stored(PENDING) == "deferred"


@in_both_cache_modes
async def test_write_that_extends_into_a_region_in_sync_is_mirrored(pair: Pair) -> None:
    resume = await begin_resync(pair)
    await pair.a.volume.write((IN_SYNC - 1) * BLOCK, block("both") * 2)
    assert pair.b.stored(IN_SYNC) == "both"
    await end_resync(pair, resume)


@in_both_cache_modes
async def test_write_to_a_region_that_is_being_copied_is_mirrored_afterwards(pair: Pair) -> None:
    resume = await begin_resync(pair)
    pair.b.disk.volume.hold("write")
    resume.set()
    await pair.quiet()
    writing = asyncio.create_task(pair.a.write(PENDING, "new"))
    await pair.quiet()
    assert not writing.done()
    pair.b.disk.volume.release("write")
    assert await writing and pair.b.stored(PENDING) == "new"


@pytest.mark.parametrize("victim", ["a", "b"])
@in_both_cache_modes
async def test_deferred_fua_write_reaches_the_target_after_a_power_loss(pair: Pair, victim: str) -> None:
    resume = await begin_resync(pair)
    await pair.a.volume.write(PENDING * BLOCK, block("new"), fua=True)
    assert pair.b.stored(PENDING) == ""
    await pair.lose_power(victim)
    resume.set()
    await pair.recover()
    assert pair.b.stored(PENDING) == "new"


@in_both_cache_modes
async def test_deferred_write_releases_its_share_of_the_link(pair: Pair) -> None:
    await begin_resync(pair)
    window = SendWindow()
    window.free_bytes = BLOCK
    pair.a.array.link.scheduler.set_window(window)
    for _ in range(2):
        assert (writing := submit_write(pair.a.volume, PENDING * BLOCK, block("new"))) is not None
        assert await writing


@pytest.mark.parametrize("fence", [FenceLevel.STATUS, FenceLevel.DATA])
async def test_fence_level_has_every_write_mirrored(fence: FenceLevel) -> None:
    async with Pair(fence, quorum=False) as pair:
        await begin_resync(pair)
        assert await pair.a.write(PENDING, "new") and pair.b.stored(PENDING) == "new"


@in_both_cache_modes
async def test_target_with_every_acknowledged_write_gets_new_ones_at_once(pair: Pair) -> None:
    await pair.mirror()
    await pair.disconnect()
    await pair.a.disk.volume.write(PENDING * BLOCK, block("failed"))
    await pair.a.replica.dirty.mark_out_of_sync([PENDING // PER_REGION])  # as for a write that has failed
    await pair.connect()
    hold_copy(pair)
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.COPY)
    assert await pair.a.write(PENDING, "new") and pair.b.stored(PENDING) == "new"


@in_both_cache_modes
async def test_region_with_an_unreadable_block_gets_writes_at_once_after_the_first_pass(pair: Pair) -> None:
    resume = await begin_resync(pair)
    pair.a.disk.volume.unreadable = {PENDING * BLOCK + SKIP_BYTES}
    resume.set()
    await pair.until(PairState.COPY)
    hold_copy(pair)
    assert await pair.a.write(PENDING, "new") and pair.b.stored(PENDING) == "new"


@pytest.mark.parametrize(
    ("cdb", "data", "at_target"),
    [
        pytest.param(write_cdb(PENDING), block("new"), "", id="WRITE"),
        pytest.param(
            build_command("COMPARE AND WRITE", lba=PENDING, blocks=1).cdb,
            block("old") + block("new"),
            "new",
            id="COMPARE AND WRITE",
        ),
        pytest.param(
            build_command("WRITE ATOMIC(16)", lba=PENDING, blocks=1).cdb, block("new"), "new", id="WRITE ATOMIC"
        ),
    ],
)
@pytest.mark.parametrize("name", ["a", "b"], ids=["local", "forwarded"])
async def test_only_plain_writes_are_deferred(name: str, cdb: bytes, data: bytes, at_target: str) -> None:
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, has_atomic_writes=True)
    async with pair:
        resume = await begin_resync(pair)
        site = pair.site(name)
        outcome = await site.server.execute(ScsiTask(site.nexus(), 0, 1, cdb, data))
        assert outcome.status is ScsiStatus.GOOD
        assert (pair.a.stored(PENDING), pair.b.stored(PENDING)) == ("new", at_target)
        await end_resync(pair, resume)
