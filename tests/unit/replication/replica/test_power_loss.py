"""An array loses its page cache in a power failure: the peer's data must never be replaced by older data."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import CheckCondition
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Refusal, Side
from storage_model.volume import MediumFailure, NotReady, ReplicationRefused, VolumeError
from tests.support.cdbs import write_cdb
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.cache_modes import in_both_cache_modes, with_write_cache
from tests.support.two_sites.pairs import Group, Pair, refusal
from tests.support.two_sites.reserving_hosts import GOOD, host

pytestmark = pytest.mark.sample("one case")

WRITE_SAME_UNMAP = build_command("WRITE SAME(10)", blocks=1, unmap=True).cdb
PER_REGION = REGION_BYTES // BLOCK
FETCHED = 0
LEFT = 5 * PER_REGION
"""An LBA in a region that is fetched, and one in a region that the throttle holds back."""


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    async with Pair(quorum=False).enable_write_cache(is_cached) as pair:
        yield pair


@pytest.fixture
async def group(is_cached: bool) -> AsyncIterator[Group]:
    group = Group({"data": False, "log": False}).enable_write_cache(is_cached)
    yield group
    await group.stop()


def stall_copy(site: Site) -> asyncio.Event:
    """Stall the site's copy until the returned event is set."""
    resume = asyncio.Event()

    async def wait_for_throttle(count: int) -> None:
        await resume.wait()

    site.replica.copy.wait_for_throttle = wait_for_throttle  # type: ignore[method-assign]  # a hook in the copy
    return resume


async def swap_that_still_fetches(pair: Pair) -> asyncio.Event:
    """Swap the P-VOL to B with the copy stalled, so that B fetches A's changes only on host access."""
    await pair.arm()
    assert await pair.a.write(FETCHED, "old")
    await pair.a.volume.flush()
    assert await pair.a.write(LEFT, "left")
    resume = stall_copy(pair.b)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.COPY)
    return resume


async def fetch_the_rest(pair: Pair, resume: asyncio.Event) -> None:
    """Resync out of PSUE from the former P-VOL, which is the only consistent replica."""
    assert pair.b.replica.state is PairState.PSUE
    resume.set()
    assert await refusal(pair.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)) is Refusal.INCONSISTENT
    await pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    await pair.until(PairState.PAIR)


async def check_equal(pair: Pair) -> None:
    assert pair.a.disk.volume.contents() == pair.b.disk.volume.contents()


@pytest.mark.parametrize("turns", [0, 50])
@pytest.mark.parametrize("victims", ["a", "b", "ab"])
@in_both_cache_modes
async def test_write_acknowledged_while_a_swap_fetches_survives(pair: Pair, victims: str, turns: int) -> None:
    resume = await swap_that_still_fetches(pair)
    assert await pair.b.read(FETCHED) == "old"
    assert await pair.b.write(FETCHED, "acknowledged")
    assert await pair.b.write(3 * PER_REGION, "where nothing differed")
    for _ in range(turns):
        await asyncio.sleep(0)
    for victim in victims:
        await pair.lose_power(victim)
    await fetch_the_rest(pair, resume)
    assert await pair.b.read(FETCHED) == "acknowledged"
    assert await pair.b.read(3 * PER_REGION) == "where nothing differed"
    await check_equal(pair)


@in_both_cache_modes
async def test_hole_acknowledged_while_a_swap_fetches_survives_the_sources_loss_of_power(pair: Pair) -> None:
    resume = await swap_that_still_fetches(pair)
    await pair.b.volume.unmap(0, REGION_BYTES)
    await pair.lose_power("a")
    await fetch_the_rest(pair, resume)
    assert await pair.b.read(FETCHED) == ""
    await check_equal(pair)


@in_both_cache_modes
async def test_data_read_after_swap_survives_power_loss_at_source(pair: Pair) -> None:
    """A host has already read the data at the new P-VOL, which has not failed."""
    resume = await swap_that_still_fetches(pair)
    assert await pair.b.read(LEFT) == "left"  # never flushed by a host
    await pair.lose_power("a")
    assert await pair.b.read(LEFT) == "left"
    await fetch_the_rest(pair, resume)
    assert await pair.b.read(LEFT) == "left"


@in_both_cache_modes
async def test_flush_fails_while_acknowledged_data_is_only_at_unreachable_peer(
    pair: Pair,
) -> None:
    """The data is in the peer's page cache, or already lost."""
    resume = await swap_that_still_fetches(pair)
    await pair.b.volume.flush()
    await pair.disconnect()
    assert pair.b.replica.state is PairState.PSUE
    with pytest.raises(NotReady, match="resync the pair first"):
        await pair.b.volume.flush()
    await pair.connect()
    await fetch_the_rest(pair, resume)
    await pair.b.volume.flush()


@in_both_cache_modes
async def test_create_without_copy_flushes_both_replicas(pair: Pair) -> None:
    for site in (pair.a, pair.b):
        assert await site.write(FETCHED, "the same")
    await pair.a.do(PairVerb.CREATE, no_copy=True)
    await pair.until(PairState.PAIR)
    await pair.lose_power("b")
    await pair.recover()
    assert await pair.b.read(FETCHED) == await pair.a.read(FETCHED) == "the same"
    await check_equal(pair)


@in_both_cache_modes
async def test_flush_at_s_vol_also_flushes_p_vol(pair: Pair) -> None:
    """A multipath host may write through one array and flush through the other."""
    pair.b.replica.unit.has_peer_paths = lambda: True
    await pair.mirror()
    assert await pair.a.write(FETCHED, "flushed at B")
    await pair.b.volume.flush()
    pair.a.disk.volume.power_cut()
    assert pair.a.stored(FETCHED) == "flushed at B"  # before a resync from B could restore it

    pair.a.array.enable_auto_resync()  # which ends the fence after an unclean stop
    await pair.lose_power("a")
    await pair.until(PairState.PAIR)
    assert await pair.a.read(FETCHED) == "flushed at B"


@with_write_cache
async def test_flush_at_s_vol_does_not_deadlock_with_split(pair: Pair) -> None:
    pair.b.replica.unit.has_peer_paths = lambda: True
    await pair.mirror()
    pair.b.disk.volume.hold("flush")
    flushes = [asyncio.create_task(site.volume.flush()) for site in (pair.b, pair.a, pair.b)]
    await pair.quiet()
    splits = [asyncio.create_task(site.do(PairVerb.SPLIT)) for site in (pair.a, pair.b)]
    await pair.quiet()
    late = asyncio.create_task(pair.b.volume.flush())
    await pair.quiet()
    pair.b.disk.volume.release("flush")
    async with asyncio.timeout(5):
        await asyncio.gather(*flushes, *splits, late, return_exceptions=True)
    assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUS, PairState.PSUS)
    with pytest.raises(CheckCondition):  # B can no longer flush A's cache
        await pair.b.volume.flush()


@in_both_cache_modes
async def test_flush_missed_by_peer_fails_until_resync_at_fence_level_data(is_cached: bool) -> None:
    """Otherwise acknowledged data would be missing from the S-VOL, which another host may take over."""
    async with Pair(FenceLevel.DATA, quorum=False).enable_write_cache(is_cached) as pair:
        await pair.mirror()
        assert await pair.a.write(FETCHED, "acknowledged")
        await pair.lose_power("b")
        for _ in range(2):
            with pytest.raises(ReplicationRefused):
                await pair.a.volume.flush()
        await pair.recover()
        await pair.a.volume.flush()
        await pair.lose_power("b")
        assert pair.b.stored(FETCHED) == "acknowledged"


@with_write_cache
async def test_local_flush_that_fails_once_keeps_dirty_bits(pair: Pair) -> None:
    """The kernel reports a writeback error once and drops the data, so the next flush succeeds without it."""

    await pair.mirror()
    assert await pair.a.write(FETCHED, "acknowledged")
    for disk in (pair.a.disk.volume, pair.b.disk.volume):
        disk.fail("flush", times=1)
    with pytest.raises(MediumFailure):
        await pair.a.volume.flush()
    await pair.a.volume.flush()
    assert pair.a.replica.state is PairState.PSUE and 0 in pair.a.replica.dirty.bitmap


@pytest.mark.parametrize("victim", "ab")
async def test_a_hole_that_is_written_through_survives_a_loss_of_power(pair: Pair, victim: str) -> None:
    await pair.mirror()
    hosts = host(pair.a, "host", 1)
    assert await hosts.answer(write_cdb(0), block("old")) is GOOD
    assert await hosts.answer(WRITE_SAME_UNMAP, bytes(BLOCK)) is GOOD
    await pair.lose_power(victim)
    await pair.recover()
    assert await pair.a.read(0) == await pair.b.read(0) == ""


@in_both_cache_modes
async def test_source_flushes_once_before_it_is_fetched_from(pair: Pair) -> None:
    await pair.arm()
    for region in range(4):
        assert await pair.a.write(region * PER_REGION, f"region {region}")
    volume = pair.a.disk.volume
    volume.hold("flush")
    stall_copy(pair.b)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    reads = [asyncio.create_task(pair.b.read(region * PER_REGION)) for region in range(4)]
    await pair.quiet()
    assert volume.held("flush") and not any(read.done() for read in reads)
    volume.release("flush")
    assert await asyncio.gather(*reads) == [f"region {region}" for region in range(4)]
    volume.hold("flush")
    assert await asyncio.wait_for(pair.b.read(0), 5) == "region 0"


@in_both_cache_modes
async def test_write_in_flight_while_last_region_is_fetched_survives(pair: Pair) -> None:
    """The write starts during the fetch and may complete in PAIR, when B must be a valid resync source."""
    resume = await swap_that_still_fetches(pair)
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(pair.b.write(3 * PER_REGION, "acknowledged"))
    await pair.quiet()
    pair.b.disk.volume.release("write")
    resume.set()
    assert await writing
    await pair.until(PairState.PAIR)
    assert await pair.b.write(4 * PER_REGION, "mirrored")
    await pair.lose_power("a")
    await pair.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(3 * PER_REGION) == "acknowledged"
    assert await pair.b.read(4 * PER_REGION) == "mirrored"
    await check_equal(pair)


@in_both_cache_modes
async def test_write_that_the_source_missed_is_not_acknowledged(pair: Pair) -> None:
    resume = await swap_that_still_fetches(pair)
    pair.a.disk.volume.hold("write")
    writing = asyncio.create_task(pair.b.write(FETCHED, "in doubt"))
    await pair.a.disk.volume.until_held("write")
    await pair.lose_power("a")
    with pytest.raises((CheckCondition, VolumeError)):
        await writing
    pair.a.disk.volume.release("write")
    await fetch_the_rest(pair, resume)
    await check_equal(pair)


async def split_before_the_last_flush(pair: Pair) -> None:
    """Split at the end of a copy, with one write still unflushed, and then lose that write at B in a power failure."""
    await pair.arm()
    assert await pair.a.write(FETCHED, "old")
    pair.b.disk.volume.hold("flush")
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    assert pair.a.replica.state is PairState.COPY and not len(pair.a.replica.dirty)
    assert await pair.a.write(FETCHED, "acknowledged")
    splitting = asyncio.create_task(pair.a.do(PairVerb.SPLIT, s_vol_writable=True))
    await pair.quiet()
    pair.b.disk.volume.release("flush")
    await splitting
    await pair.until(PairState.PSUS)
    assert len(pair.a.replica.dirty) == 0 and len(pair.a.replica.dirty.bitmap) == 1
    await pair.lose_power("b")
    assert pair.b.stored(FETCHED) == "old"


@with_write_cache
async def test_swap_after_a_split_out_of_copy_does_not_discard_what_the_s_vol_has_lost(pair: Pair) -> None:
    await split_before_the_last_flush(pair)
    assert await pair.b.write(LEFT, "elsewhere")
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.BOTH_WRITTEN
    assert await refusal(pair.b.do(PairVerb.SWAP_RECOVER, good_side=Side.S_VOL)) is Refusal.INCONSISTENT
    await pair.b.do(PairVerb.SWAP_RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(FETCHED) == "acknowledged"
    await check_equal(pair)


@with_write_cache
async def test_swap_after_a_split_out_of_copy_fetches_what_the_s_vol_has_lost(pair: Pair) -> None:
    await split_before_the_last_flush(pair)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(FETCHED) == "acknowledged"
    await check_equal(pair)


@in_both_cache_modes
async def test_swap_after_split_in_pair_state_keeps_s_vol_writes(pair: Pair) -> None:
    await pair.mirror()
    assert await pair.a.write(FETCHED, "mirrored")
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    await pair.lose_power("b")
    assert await pair.b.write(FETCHED, "by the S-VOL")
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(FETCHED) == "by the S-VOL"
    await check_equal(pair)


@in_both_cache_modes
async def test_group_swap_after_split_out_of_copy_is_rejected_as_both_written(group: Group) -> None:
    a = group.a.members["data"]
    b = group.b.members["data"]
    volume = b.disk.volume
    await group.start()
    await group.suspend()
    assert await a.write(FETCHED, "old")
    volume.hold("flush")
    await a.do(PairVerb.RESYNC)
    await group.quiet()
    assert a.replica.state is PairState.COPY and not len(a.replica.dirty)
    assert await a.write(FETCHED, "acknowledged")
    splitting = asyncio.create_task(group.a.do(PairVerb.SPLIT, s_vol_writable=True))
    await group.quiet()
    volume.release("flush")
    await splitting
    assert len(a.replica.dirty) == 0
    assert await b.write(LEFT, "elsewhere")
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.BOTH_WRITTEN
