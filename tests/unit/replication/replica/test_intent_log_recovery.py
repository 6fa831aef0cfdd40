"""The regions that a resync handles after each kind of fault, and the cleaning of an idle pair's write-intent log."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState, PairVerb, Side
from target.replication.failover.tiebreak import Tiebreak
from target.replication.replica import dirty_regions
from target.replication.resync.resync import Resync
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import BLOCK, REGIONS, Site
from tests.support.two_sites.cache_modes import in_both_cache_modes
from tests.support.two_sites.pairs import ActiveActive, Pair

pytestmark = pytest.mark.sample("one case")

PER_REGION = REGION_BYTES // BLOCK


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    """A pair in PAIR, in which regions 1 and 2 were mirrored but not flushed."""
    async with Pair(quorum=False).enable_write_cache(is_cached) as pair:
        await pair.a.do(PairVerb.CREATE)
        await pair.until(PairState.PAIR)
        for region in (1, 2):
            assert await pair.a.write(region * PER_REGION, "mirrored")
        yield pair


async def resync(pair: Pair, site: Site, verb: PairVerb = PairVerb.RECOVER) -> tuple[list[int], bool]:
    """Resync, and return the regions that were out of sync at the start of the copy, and whether they were coarse."""
    found: list[tuple[list[int], bool]] = []
    start = Resync.start

    def recording_start(self: Resync, value: PairEpoch) -> None:
        if self is site.control.pair.resync:
            dirty = site.replica.dirty
            found.append((list(filter(dirty.is_out_of_sync, range(REGIONS))), dirty.has_coarse_bits))
        start(self, value)

    with patch.object(Resync, "start", recording_start):
        await site.do(verb, good_side=Side.P_VOL)
        await pair.until(PairState.PAIR)
    assert pair.a.disk.volume.contents() == pair.b.disk.volume.contents()
    assert not site.replica.dirty.bitmap and not site.replica.dirty.has_coarse_bits
    return found[0]


async def suspend_and_write(pair: Pair) -> None:
    pair.wire.cut()
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="the suspension")
    assert await pair.a.write(5 * PER_REGION, "unmirrored")


def is_stored_dirty(site: Site) -> bool:
    return any(map(any, site.disk.pages.values()))


@in_both_cache_modes
async def test_peers_power_loss_adds_the_unflushed_regions_to_one_resync(pair: Pair) -> None:
    await suspend_and_write(pair)
    await pair.lose_power("b")
    assert await resync(pair, pair.a) == ([1, 2, 5], True)
    assert await pair.a.write(PER_REGION, "mirrored again")
    await suspend_and_write(pair)
    await pair.connect()
    assert await resync(pair, pair.a) == ([5], False)


async def test_checkpoint_during_a_tiebreak_keeps_the_regions_that_the_restarted_peer_has_lost() -> None:
    """The P-VOL is still in PAIR when the peer reconnects, which has lost its cache without a reboot."""
    async with ActiveActive().enable_write_cache() as pair:
        await pair.mirror()
        assert await pair.a.write(PER_REGION, "mirrored")
        primary = pair.a.replica

        with patch.object(Tiebreak, "_resolve_with_peer", AsyncMock(return_value=False)):
            await pair.b.crash()
            pair.b.disk.volume.power_cut()
            await pair.b.start()
            await pair.connect()
            assert primary.state is PairState.PAIR and primary.group.is_partitioned
            assert await pair.a.control.pair.p_vol.checkpoint()
            assert list(primary.dirty.bitmap) == [1]

        await wait_until(lambda: not primary.group.is_partitioned, what="the end of the tiebreak")
        await pair.until(PairState.PAIR)
        assert pair.b.stored(PER_REGION) == "mirrored"


@in_both_cache_modes
async def test_writes_that_the_peer_loses_just_before_its_vote_are_resynced(pair: Pair) -> None:
    await suspend_and_write(pair)
    await pair.connect()
    pair.b.disk.volume.power_cut()
    with patch.object(pair.b.replica.disk_health, "clear_lost_writes", return_value=True):
        assert await resync(pair, pair.a) == ([1, 2, 5], True)


async def test_swap_passes_the_coarse_flag_to_the_new_p_vol(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)
    assert await pair.a.write(0, "unmirrored")
    await pair.a.crash()
    await pair.a.start()
    await pair.connect()
    assert await resync(pair, pair.b, PairVerb.SWAP_RESYNC) == (list(range(REGIONS)), True)


@pytest.mark.parametrize("is_clean_stop", [False, True])
async def test_restart_while_suspended_resyncs_active_extents_only_after_a_crash(
    pair: Pair, is_clean_stop: bool
) -> None:
    await suspend_and_write(pair)
    if is_clean_stop:
        await pair.a.control.pair.intent_cleaner.start_final_cleaning()
    await pair.a.crash()
    await pair.a.start()
    await pair.connect()
    found = await resync(pair, pair.a)
    assert found == ([1, 2, 5] if is_clean_stop else list(range(REGIONS)), True)


async def test_pair_is_flushed_and_its_log_emptied_only_after_an_idle_period(pair: Pair) -> None:
    cleaner = pair.a.control.pair.intent_cleaner
    peer_disk = pair.b.disk.volume
    peer_disk.calls.clear()
    cleaner.end_period()
    await pair.quiet()
    assert is_stored_dirty(pair.a) and not peer_disk.calls_of("flush")
    cleaner.end_period()
    await wait_until(lambda: not is_stored_dirty(pair.a), what="an empty log")
    assert peer_disk.calls_of("flush")


async def test_shutdown_empties_the_log(pair: Pair) -> None:
    await pair.a.control.pair.intent_cleaner.start_final_cleaning()
    assert not is_stored_dirty(pair.a)


async def test_split_empties_the_log(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)
    assert not is_stored_dirty(pair.a)


async def test_write_does_not_wait_for_the_checkpoint_that_it_starts(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dirty_regions, "MAX_UNFLUSHED_PAGES", 0)
    peer_disk = pair.b.disk.volume
    peer_disk.hold("flush")
    assert await asyncio.wait_for(pair.a.write(0, "starts a checkpoint"), 5)
    await peer_disk.until_held("flush")
    assert pair.a.replica.host_gate.in_flight, "a pair change must wait for the checkpoint"
    peer_disk.release("flush")
    await wait_until(lambda: not pair.a.replica.dirty.bitmap, what="the checkpoint")
