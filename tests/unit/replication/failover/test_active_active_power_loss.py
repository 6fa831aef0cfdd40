"""After a power loss, an array of an active/active pair takes over only if it had no unflushed writes."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure, VolumeError
from target.replication.failover import monitor
from target.replication.replica import failover_state, local_disk
from target.replication.replica.save_state import MAX_SAVES_UNDER_LOAD
from target.testing.harness.waiting import wait_until
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.cache_modes import in_both_cache_modes, with_write_cache
from tests.support.two_sites.hosts import read, write, write_with_retry
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
def idle_seconds() -> float:
    """Return an interval so long that only hosts flush."""
    return 1e6


@pytest.fixture
async def pair(idle_seconds: float, is_cached: bool, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ActiveActive]:
    monkeypatch.setattr(monitor, "IDLE_FLUSH_SECONDS", idle_seconds)
    async with ActiveActive().enable_write_cache(is_cached) as pair:
        await pair.mirror()
        yield pair


async def power_on(pair: ActiveActive, site: Site) -> None:
    site.disk.volume.power_cut()
    await site.start(has_lost_power=True)


async def blackout(pair: ActiveActive, returning: Site) -> None:
    """Cut the power of both arrays, and start one again."""
    pair.witness.set_reachable_from()
    await asyncio.gather(pair.a.crash(), pair.b.crash())
    await power_on(pair, returning)
    pair.witness.set_reachable_from(pair.a, pair.b)


@pytest.mark.parametrize("returning", ["a", "b"])
@pytest.mark.parametrize("host", ["a", "b"])
@in_both_cache_modes
async def test_array_that_was_flushed_takes_over(pair: ActiveActive, host: str, returning: str) -> None:
    site = getattr(pair, returning)
    assert await write(getattr(pair, host), 1, "flushed")
    await getattr(pair, host).volume.flush()
    await blackout(pair, site)
    await wait_until(lambda: failover_state.is_standalone(site.replica), what="a takeover")
    assert await read(site, 1) == "flushed"


@pytest.mark.parametrize("returning", ["a", "b"])
@pytest.mark.parametrize("host", ["a", "b"])
async def test_array_without_a_cache_takes_over_although_no_host_has_flushed(
    pair: ActiveActive, host: str, returning: str
) -> None:
    site = pair.site(returning)
    assert await write(pair.site(host), 1, "acknowledged")
    await blackout(pair, site)
    await wait_until(lambda: failover_state.is_standalone(site.replica), what="a takeover")
    assert await read(site, 1) == "acknowledged"


@pytest.mark.parametrize("returning", ["a", "b"])
@pytest.mark.parametrize("host", ["a", "b"])
@with_write_cache
async def test_array_with_an_unflushed_write_is_fenced(pair: ActiveActive, host: str, returning: str) -> None:
    site = getattr(pair, returning)
    writer = getattr(pair, host)
    assert await write(writer, 1, "flushed")
    await writer.volume.flush()
    assert await write(writer, 1, "cached")
    await blackout(pair, site)
    assert site.replica.state is PairState.PSUE and await read(site, 1) is None


@pytest.mark.parametrize("idle_seconds", [1.0])
@with_write_cache
async def test_idle_pair_becomes_clean_without_a_host_flush(pair: ActiveActive) -> None:
    await write_with_retry(pair, pair.a, 1, "idle")
    await wait_until(lambda: pair.a.disk.record.is_clean and pair.b.disk.record.is_clean, what="clean replicas")
    await blackout(pair, pair.b)
    await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="a takeover")
    assert await read(pair.b, 1) == "idle"


@pytest.mark.parametrize("idle_seconds", [1.0])
@with_write_cache
async def test_only_the_first_commit_after_a_pause_marks_the_primary_as_clean(pair: ActiveActive) -> None:
    await write_with_retry(pair, pair.a, 1, "before the pause")
    await wait_until(lambda: pair.a.disk.record.is_clean, what="the flush of the idle replica")

    flags = []
    for _ in range(3):
        assert await write(pair.a, 1, "commit")
        await pair.a.volume.flush()
        flags.append(pair.a.disk.record.is_clean)
    assert flags == [True, False, False]

    await wait_until(lambda: pair.a.disk.record.is_clean, what="the flush of the idle replica")
    await blackout(pair, pair.a)
    await wait_until(lambda: failover_state.is_standalone(pair.a.replica), what="a takeover")
    assert await read(pair.a, 1) == "commit"


@with_write_cache
async def test_flush_does_not_cover_a_write_that_overlaps_it(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "before")
    for site in (pair.a, pair.b):
        site.disk.volume.hold("flush")
    flush = asyncio.create_task(pair.a.volume.flush())
    await pair.quiet()
    assert await write(pair.a, 1, "during")
    for site in (pair.a, pair.b):
        site.disk.volume.release("flush")
    await flush
    assert not pair.a.disk.record.is_clean and not pair.b.disk.record.is_clean


@with_write_cache
async def test_flush_does_not_cover_a_write_that_was_in_flight_before_it(pair: ActiveActive) -> None:
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(write(pair.a, 1, "slow"))
    await pair.b.disk.volume.until_held("write")
    await pair.a.volume.flush()
    pair.b.disk.volume.release("write")
    assert await writing and not pair.b.disk.record.is_clean


@with_write_cache
async def test_clean_array_repairs_the_peer_that_lost_writes(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "only at b")
    await local_disk.flush(pair.b.replica)
    await blackout(pair, pair.b)
    await power_on(pair, pair.a)
    await pair.connect()
    await pair.until_failover_ready()
    assert [site.stored(1) for site in (pair.a, pair.b)] == ["only at b"] * 2


@in_both_cache_modes
async def test_host_that_keeps_flushing_causes_few_metadata_writes(pair: ActiveActive) -> None:
    before = len(pair.a.disk.records), len(pair.b.disk.records)
    for _ in range(10 * MAX_SAVES_UNDER_LOAD):
        assert await write(pair.a, 1, "busy")
        await pair.a.volume.flush()
    for site, saves in zip((pair.a, pair.b), before, strict=True):
        assert len(site.disk.records) - saves <= 2 * MAX_SAVES_UNDER_LOAD


@with_write_cache
async def test_write_is_not_applied_while_the_flag_cannot_be_cleared(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "flushed")
    await pair.a.volume.flush()
    pair.a.state_dir.error = MediumFailure("EIO")
    assert not await write(pair.a, 1, "refused")
    assert pair.a.stored(1) == "flushed"


@with_write_cache
async def test_fast_paths_write_nothing_while_the_flag_is_set(pair: ActiveActive) -> None:
    pair.b.replica.volume.write_now = Mock(return_value=True)
    assert await write(pair.a, 0, "sets the dirty bit")
    await pair.a.volume.flush()
    frame = pair.a.replica.make_frame(FrameType.WRITE, 0, BLOCK, payload=block("fast"))
    assert not pair.b.control.pair.s_vol.try_apply_write(frame)
    pair.a.state_dir.error = MediumFailure("EIO")
    refused = submit_write(pair.a.volume, 0, block("fast"))
    assert refused is not None
    with pytest.raises(VolumeError):
        await refused
    assert pair.a.stored(0) == "sets the dirty bit"
    pair.a.state_dir.error = None
    assert await write(pair.a, 0, "clears the flag")
    assert pair.b.control.pair.s_vol.try_apply_write(frame)
    assert await pair.a.write(0, "fast")


@in_both_cache_modes
async def test_flag_survives_a_swap_but_not_a_split(pair: ActiveActive) -> None:
    await pair.b.do(PairVerb.SWAP_RESYNC)
    assert pair.a.disk.record.is_clean and pair.b.disk.record.is_clean
    await pair.b.do(PairVerb.SPLIT)
    assert not pair.a.disk.record.is_clean and not pair.b.disk.record.is_clean


@in_both_cache_modes
async def test_planned_stop_does_not_hand_over_to_a_peer_that_has_just_lost_power(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "acknowledged")
    group = pair.a.control.group
    assert group.tiebreak is not None
    await group.tiebreak.stop()
    pair.b.disk.volume.hold("flush")
    handover = asyncio.create_task(group.hand_over())
    await pair.b.disk.volume.until_held("flush")
    await pair.b.crash()
    assert not await handover
    pair.b.disk.volume.release("flush")
    await pair.a.crash()
    pair.witness.set_reachable_from()
    await pair.a.start()
    await power_on(pair, pair.b)
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.connect()
    await pair.until_failover_ready()
    assert [site.stored(1) for site in (pair.a, pair.b)] == ["acknowledged"] * 2
