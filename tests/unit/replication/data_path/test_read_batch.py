"""Batches of reads on an active/active pair whose data must first come from the disk."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import pytest

from storage_model.pair.states import PairState
from storage_model.pair.timeouts import DISK_IO_TIMEOUT_TICKS
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import Buffer, InTransition, MediumFailure, NotStarted
from tests.support.fake_disk import FakeDisk
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import write
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")


class ColdDisk(FakeDisk):
    """A disk whose odd blocks are not cached. The test completes their reads."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.enable_fast_path()
        self.has_batch_io = True
        self.pending: list[tuple[Sequence[tuple[int, int]], Callable[[Any], None]]] = []
        self.during_miss: Callable[[], object] = lambda: None
        """The work that another thread does while a read of an odd block is blocked."""

    def _read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        if offset_bytes // BLOCK % 2:
            self.during_miss()
            return None
        return super()._read_now(offset_bytes, length_bytes)

    def submit_reads(self, extents: Sequence[tuple[int, int]], done: Callable[[Any], None]) -> bool:
        self.pending.append((extents, done))
        return True


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.disk.volume = ColdDisk(site.disk.volume.size_bytes)
    async with pair:
        await pair.mirror()
        for lba, text in enumerate(("zero", "one", "two", "three")):
            assert await write(pair.a, lba, text)
        yield pair


async def submit(site: Site, *lbas: int) -> asyncio.Future[Any]:
    result = asyncio.get_running_loop().create_future()
    assert site.volume.submit_reads([(lba * BLOCK, BLOCK) for lba in lbas], result.set_result)
    await asyncio.sleep(0)  # the batch starts in the next iteration
    return result


def get_disk(site: Site) -> ColdDisk:
    assert isinstance(site.disk.volume, ColdDisk)
    return site.disk.volume


def complete_disk_read(site: Site, result: Sequence[bytes] | Exception | None = None) -> None:
    volume = get_disk(site)
    ((extents, done),) = volume.pending
    done(result or [volume.contents(offset, length) for offset, length in extents])


def count_confirms(pair: ActiveActive) -> int:
    return sum(frame.type is FrameType.CONFIRM for frame in pair.wire.delivered)


@pytest.mark.parametrize("name", ["a", "b"])
async def test_batch_is_confirmed_once_after_the_disk_has_read_it(pair: ActiveActive, name: str) -> None:
    site = getattr(pair, name)
    before = count_confirms(pair)
    reading = await submit(site, 3, 0, 1, 1)
    await pair.quiet()
    assert count_confirms(pair) == before
    complete_disk_read(site)
    assert await reading == [block("three"), block("zero"), block("one"), block("one")]
    assert count_confirms(pair) == before + 1


async def test_write_to_p_vol_waits_for_an_overlapping_disk_read(pair: ActiveActive) -> None:
    reading = await submit(pair.a, 0, 1)
    writing = asyncio.create_task(write(pair.a, 1, "new"))
    assert await write(pair.a, 0, "new")
    await pair.quiet()
    assert not writing.done()
    complete_disk_read(pair.a)
    assert await reading == [block("zero"), block("one")] and await writing


async def test_data_from_before_a_takeover_is_read_again(pair: ActiveActive) -> None:
    reading = await submit(pair.b, 0, 1)
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    assert await write(pair.b, 1, "new") and pair.b.replica.state is PairState.PSUE
    complete_disk_read(pair.b, [block("one")])
    assert await reading == [block("zero"), block("new")]


async def test_batch_with_a_medium_error_is_read_again(pair: ActiveActive) -> None:
    reading = await submit(pair.a, 0, 1)
    complete_disk_read(pair.a, MediumFailure("bad sector"))
    assert await reading == [block("zero"), block("one")]


async def test_batch_that_the_disk_gives_up_is_returned_for_individual_retries(pair: ActiveActive) -> None:
    reading = await submit(pair.a, 1, 3)
    complete_disk_read(pair.a, NotStarted())
    assert isinstance(await reading, NotStarted)
    assert pair.a.replica.range_lock.is_free([(0, 4 * BLOCK)])


async def test_disk_watchdog_ends_a_stalled_read(pair: ActiveActive) -> None:
    reading = await submit(pair.a, 1)
    watchdog = pair.a.replica.watched_disk
    for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
        watchdog.tick()
    result = await asyncio.wait_for(reading, 10)
    assert watchdog.is_stalled and (isinstance(result, InTransition) or result == [block("one")])
    complete_disk_read(pair.a)
    assert not watchdog.is_stalled and pair.a.replica.range_lock.is_free([(BLOCK, BLOCK)])


async def test_submit_leaves_the_disk_to_a_later_callback(pair: ActiveActive) -> None:
    """The fast path cannot continue in another thread while it submits a batch."""
    get_disk(pair.a).during_miss = pytest.fail
    assert pair.a.volume.submit_reads([(BLOCK, BLOCK)], lambda result: None)

    get_disk(pair.a).during_miss = lambda: None
    await pair.quiet()
    complete_disk_read(pair.a)


async def test_disk_watchdog_ends_a_read_that_blocks_on_the_event_loop(pair: ActiveActive) -> None:
    watchdog = pair.a.replica.watched_disk
    stalled = []

    def pass_timeout() -> None:
        for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
            watchdog.tick()
        stalled.append(watchdog.is_stalled)

    get_disk(pair.a).during_miss = pass_timeout
    result = await (await submit(pair.a, 1))
    assert stalled == [True] and not get_disk(pair.a).pending
    assert isinstance(result, InTransition) or result == [block("one")]


async def test_batch_is_returned_if_a_write_starts_while_a_read_blocks(pair: ActiveActive) -> None:
    """The later reads of the batch may have seen data that the peer lacks."""
    lock = pair.a.replica.range_lock
    written = [(2 * BLOCK, BLOCK)]
    get_disk(pair.a).during_miss = lambda: lock.try_acquire(written)

    reading = await submit(pair.a, 1, 2)
    assert reading.done() and isinstance(reading.result(), NotStarted)
    lock.release(written)
