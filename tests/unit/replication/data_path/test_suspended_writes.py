"""The fast path of a suspended pair, at the replica that serves hosts alone."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairVerb
from storage_model.volume import VolumeError
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, Site, block, has_locked_range
from tests.support.two_sites.cache_modes import in_both_cache_modes
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

OFFSETS = REGION_BYTES, 5 * REGION_BYTES


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    pair = Pair(quorum=False).enable_write_cache(is_cached)
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        yield pair


async def split(pair: Pair) -> Site:
    await pair.split()
    return pair.a


async def link_loss(pair: Pair) -> Site:
    await pair.disconnect()
    return pair.a


async def takeover(pair: Pair) -> Site:
    await pair.disconnect()
    await pair.b.do(PairVerb.TAKEOVER)
    pair.has_split_brain = True
    return pair.b


async def writable_split(pair: Pair) -> Site:
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.quiet()
    return pair.b


@pytest.mark.parametrize("suspend", [split, link_loss, takeover, writable_split])
@in_both_cache_modes
async def test_batch_is_written_and_stays_out_of_sync_after_a_power_loss(
    pair: Pair, suspend: Callable[[Pair], Awaitable[Site]]
) -> None:
    site = await suspend(pair)
    assert await site.write(0, "first")
    unit = site.server.fast_path_unit(site.nexus(), 0)
    assert unit is not None and unit.is_writable
    done: asyncio.Future[Exception | None] = asyncio.Future()
    assert site.volume.submit_writes([(offset, block("new")) for offset in OFFSETS], done.set_result, fua=True)
    assert await done is None
    assert not site.replica.host_gate.in_flight and not has_locked_range(site.replica)
    assert all(site.replica.dirty.is_out_of_sync(offset // REGION_BYTES) for offset in OFFSETS)
    await site.crash()
    site.disk.volume.power_cut()
    await site.start()
    for offset in OFFSETS:
        assert site.stored(offset // BLOCK) == "new" and site.replica.dirty.is_out_of_sync(offset // REGION_BYTES)


async def test_read_only_s_vol_refuses_the_fast_path(pair: Pair) -> None:
    await pair.split()
    assert await pair.a.write(0, "first")
    assert submit_write(pair.b.volume, 0, block("new")) is None


async def test_write_that_the_fence_level_blocks_does_not_open_the_fast_path() -> None:
    async with Pair(FenceLevel.DATA, quorum=False) as pair:
        await pair.mirror()
        await pair.disconnect()
        with pytest.raises(VolumeError):
            await pair.a.write(0, "first")
        assert submit_write(pair.a.volume, 0, block("new")) is None
