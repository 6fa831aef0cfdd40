"""The resync after a crash: it compares the dirty regions by checksum, and copies only the blocks that differ."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest

from storage_model.pair.digests import BLOCK_BYTES, DIGEST_BYTES
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, PairVerb, Side
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.volume import Buffer, NotReady
from target.replication.control.store_change import locked_for_store_change, start_rebuild
from target.replication.replica import record_changes, throttle
from target.replication.replica.throttle import CopyProgress
from target.replication.resync import copy_task
from tests.support.fake_disk import FakeDisk
from tests.support.two_sites.array import BLOCK, REGIONS, Site, sleep
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

SIZE = REGIONS * REGION_BYTES
SCATTERED = (0, 3 * REGION_BYTES + BLOCK_BYTES, 3 * REGION_BYTES + 9 * BLOCK_BYTES, SIZE - BLOCK_BYTES)
HOLE = 5 * REGION_BYTES
NEW = b"n" * BLOCK_BYTES


class PhantomDisk(FakeDisk):
    """A disk with ``phantoms``: blocks that reads return and flushes skip, after a failed writeback."""

    def __init__(self) -> None:
        super().__init__(SIZE)
        self.phantoms: dict[int, bytes] = {}

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data = bytearray(await super().read(offset_bytes, length_bytes))
        for offset, block in self.phantoms.items():
            if 0 <= offset - offset_bytes < length_bytes:
                data[offset - offset_bytes : offset - offset_bytes + len(block)] = block
        return data

    async def read_allocated(
        self, extents: Sequence[tuple[int, int]], *, is_uncached: bool
    ) -> Sequence[tuple[int, Buffer]]:
        for start, end in extents if is_uncached else ():
            self.phantoms = {offset: block for offset, block in self.phantoms.items() if not start <= offset < end}
        return [(start, await self.read(start, end - start)) for start, end in extents]


class CrashedPair(Pair):
    """A pair with its P-VOL at A, which crashes while every region is dirty. ``good`` is the source of the resync."""

    def __init__(self, good: Side) -> None:
        super().__init__(quorum=False)
        self.good = good
        self.source, self.target = (self.a, self.b) if good is Side.P_VOL else (self.b, self.a)

    async def fill(self) -> None:
        await self.start()
        for start in range(0, SIZE, REGION_BYTES):
            if start != HOLE:
                await self.a.disk.volume.write(start, bytes([1 + start // REGION_BYTES]) * REGION_BYTES)
        await self.mirror()

    async def crash(self, differing: Sequence[int] = SCATTERED) -> None:
        """Kill A. Only the source has the last writes, to the blocks at ``differing``."""
        await self.a.replica.dirty.mark_out_of_sync(range(REGIONS))
        await self.restart(self.a)
        for offset in differing:
            await self.source.disk.volume.write(offset, NEW)

    async def restart(self, site: Site) -> None:
        await site.crash()
        await site.start()
        await self.connect()

    async def begin_resync(self) -> None:
        self.wire.delivered.clear()
        await self.a.do(PairVerb.RECOVER, good_side=self.good)
        await self.quiet()

    async def end_resync(self) -> CopyProgress:
        """Wait for PAIR, and check that both disks durably have the data of the source."""
        await self.quiet()
        await self.until(PairState.PAIR)
        expected = self.source.disk.volume.contents()
        for volume in (self.a.disk.volume, self.b.disk.volume):
            volume.power_cut()
            assert volume.contents() == expected
        assert self.a.replica.copy.progress is not None
        return self.a.replica.copy.progress

    async def resync(self) -> CopyProgress:
        await self.begin_resync()
        return await self.end_resync()

    def hold_copy(self) -> asyncio.Event:
        """Stall the background copy until the returned event is set."""
        resume = asyncio.Event()

        async def wait(count: int) -> None:
            await resume.wait()

        self.a.replica.copy.wait_for_throttle = wait  # type: ignore[method-assign]  # stands in for a rate limit
        return resume


@pytest.fixture(params=[Side.P_VOL, Side.S_VOL], ids=["send", "fetch"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[CrashedPair]:
    pair = CrashedPair(request.param)
    await pair.fill()
    yield pair
    await pair.stop()


def copied_bytes(progress: CopyProgress) -> int:
    return progress.sent_bytes + progress.fetched_bytes


async def test_only_differing_blocks_and_checksums_cross_the_link(
    pair: CrashedPair, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    await pair.crash()
    progress = await pair.resync()
    digest_bytes = (REGIONS + 3 * REGION_BYTES // BLOCK_BYTES) * DIGEST_BYTES
    assert (copied_bytes(progress), progress.digest_bytes) == (len(SCATTERED) * BLOCK_BYTES, digest_bytes)
    assert sum(len(frame.payload) for frame in pair.wire.delivered) < 1.2 * len(SCATTERED) * BLOCK_BYTES
    assert "for 3 regions (0 were empty)" in caplog.text
    assert f"compared {SIZE} bytes by {digest_bytes} bytes of checksums" in caplog.text


async def test_hole_equals_written_zeros_and_replaces_data(pair: CrashedPair) -> None:
    await pair.crash(())
    await pair.source.disk.volume.write(HOLE, bytes(REGION_BYTES))
    await pair.source.disk.volume.unmap(BLOCK_BYTES, BLOCK_BYTES)
    await pair.begin_resync()
    for offset in (HOLE, BLOCK_BYTES):
        assert not any(each.is_mapped for each in await pair.target.disk.volume.block_status(offset, BLOCK_BYTES))
    progress = await pair.end_resync()
    assert (progress.copied_regions, copied_bytes(progress)) == (1, 0)


async def test_holes_are_not_read(pair: CrashedPair) -> None:
    await pair.crash(())
    for site in (pair.a, pair.b):
        site.disk.volume.unreadable.add(HOLE)
    await pair.begin_resync()
    for site in (pair.a, pair.b):
        site.disk.volume.unreadable.clear()
    assert (await pair.end_resync()).copied_regions == 0


async def test_chunk_limit_holds_if_regions_suddenly_differ_entirely(
    pair: CrashedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "INITIAL_WINDOW_REGIONS", 1024)
    monkeypatch.setattr(copy_task, "CHUNK_REGIONS", 1)
    differing = [*range(0, 3 * REGION_BYTES, REGION_BYTES), *range(3 * REGION_BYTES, SIZE, BLOCK_BYTES)]
    await pair.crash(differing)
    await pair.begin_resync()
    await pair.quiet()
    assert copied_bytes(await pair.end_resync()) == len(differing) * BLOCK_BYTES
    assert max(len(frame.payload) for frame in pair.wire.delivered) == REGION_BYTES


async def test_rate_limit_counts_only_bytes_on_the_link(pair: CrashedPair) -> None:
    await pair.crash()
    charged = []

    async def charge(count: int) -> None:
        charged.append(count)

    pair.a.replica.copy.wait_for_throttle = charge  # type: ignore[method-assign]  # stands in for a rate limit
    progress = await pair.resync()
    assert sum(charged) == copied_bytes(progress) + progress.digest_bytes


async def test_equal_data_stays_dirty_until_both_disks_are_flushed(pair: CrashedPair) -> None:
    await pair.crash()
    source = pair.site(pair.source.name).disk.volume
    resume = pair.hold_copy()
    await pair.begin_resync()
    if pair.good is Side.S_VOL:
        await pair.a.read(0)  # the first comparison flushes the S-VOL
    source.hold("flush")
    resume.set()
    await pair.quiet()
    assert (len(pair.a.replica.dirty), len(pair.a.replica.dirty.bitmap)) == (0, REGIONS)
    assert pair.a.replica.state is PairState.COPY
    source.release("flush")
    await pair.end_resync()


async def test_target_is_flushed_before_it_is_compared(pair: CrashedPair) -> None:
    await pair.crash()
    target = pair.site(pair.target.name).disk.volume
    target.hold("flush")
    await pair.begin_resync()
    assert len(pair.a.replica.dirty) == REGIONS
    target.release("flush")
    await pair.end_resync()


async def test_host_write_waits_for_the_comparison_of_its_region(pair: CrashedPair) -> None:
    await pair.crash()
    pair.b.disk.volume.hold("read")
    await pair.begin_resync()
    write = asyncio.create_task(pair.a.write(1, "racing"))
    await pair.quiet()
    assert not write.done()
    pair.b.disk.volume.release("read")
    assert await write
    await pair.end_resync()
    assert pair.b.stored(1) == "racing"


@pytest.mark.parametrize("delivered", [False, True])
@pytest.mark.parametrize("requests", [1, 2, 4])
async def test_link_loss_leaves_uncompared_regions_out_of_sync(
    pair: CrashedPair, requests: int, delivered: bool
) -> None:
    await pair.crash()
    is_digest = is_type(FrameType.DIGEST)
    seen = iter(range(1, 100))
    pair.wire.cut_at(lambda frame: is_digest(frame) and next(seen) == requests, delivered=delivered)
    await pair.begin_resync()
    assert pair.a.replica.state is PairState.PSUE
    assert pair.a.replica.dirty.is_out_of_sync(REGIONS - 1)
    await pair.connect()
    assert 0 < copied_bytes(await pair.resync()) <= len(SCATTERED) * BLOCK_BYTES


@pytest.mark.parametrize("pair", [Side.S_VOL], indirect=True)
async def test_host_read_fetches_only_the_differing_blocks_of_its_region(pair: CrashedPair) -> None:
    await pair.crash()
    resume = pair.hold_copy()
    await pair.begin_resync()
    assert await pair.a.read(SCATTERED[1] // BLOCK) == "n" * BLOCK
    assert await pair.a.read(REGION_BYTES // BLOCK) == "\2" * BLOCK
    progress = pair.a.replica.copy.progress
    assert progress is not None and (progress.compared_regions, progress.fetched_bytes) == (2, 2 * BLOCK_BYTES)
    pair.wire.cut_at(is_type(FrameType.DIGEST), delivered=True)
    with pytest.raises(NotReady):
        await pair.a.read(0)
    resume.set()
    await pair.connect()
    await pair.resync()


async def test_unreadable_block_of_the_target_is_rewritten(pair: CrashedPair) -> None:
    await pair.crash(())
    pair.target.disk.volume.unreadable.add(REGION_BYTES)
    await pair.resync()
    assert not pair.target.disk.volume.unreadable


async def test_block_that_neither_replica_can_read_is_not_equal(pair: CrashedPair) -> None:
    await pair.crash(())
    for site in (pair.a, pair.b):
        site.disk.volume.unreadable.add(REGION_BYTES)
    await pair.begin_resync()
    await pair.quiet()
    assert (pair.a.replica.state, len(pair.a.replica.dirty)) == (PairState.COPY, 1)
    assert pair.a.replica.copy.unreadable.extents == ((REGION_BYTES, REGION_BYTES + BLOCK_BYTES),)
    for site in (pair.a, pair.b):
        site.disk.volume.unreadable.clear()
    assert pair.a.control.pair.resync.task is not None
    await asyncio.wait_for(pair.a.control.pair.resync.task, 10)
    await pair.end_resync()
    assert not pair.a.replica.copy.unreadable.extents


@pytest.mark.parametrize("good", [Side.P_VOL, Side.S_VOL])
async def test_data_that_only_the_page_cache_of_the_target_has_is_copied(good: Side) -> None:
    pair = CrashedPair(good)
    pair.site(pair.target.name).disk.volume = pair.target.disk.volume = target = PhantomDisk()
    await pair.fill()
    await pair.crash()
    target.phantoms = dict.fromkeys(SCATTERED, NEW)  # the crash came before the failed flush was recorded
    if good is Side.S_VOL:
        resume = pair.hold_copy()
        await pair.begin_resync()
        await pair.a.read(0)
        resume.set()
    else:
        await pair.begin_resync()
    assert copied_bytes(await pair.end_resync()) == len(SCATTERED) * BLOCK_BYTES
    await pair.stop()


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_target_that_has_lost_writes_gets_every_region(pair: CrashedPair, is_interrupted: bool) -> None:
    await pair.crash()
    await record_changes.save_lost_writes(pair.target.replica, [pair.target.serial])
    if is_interrupted:
        pair.hold_copy()
        await pair.begin_resync()
        await pair.restart(pair.b)
        await pair.restart(pair.a)
    assert copied_bytes(await pair.resync()) == SIZE - REGION_BYTES
    assert not pair.target.disk.record.needs_rewrite


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_new_store_is_copied_without_comparison(pair: CrashedPair, is_interrupted: bool) -> None:
    await pair.crash()
    async with locked_for_store_change(pair.target.control, force=True):
        await pair.target.disk.volume.unmap(0, SIZE)
    await pair.restart(pair.target)
    if is_interrupted:
        pair.hold_copy()
    await start_rebuild(pair.target.control, sleep, force=False)
    if is_interrupted:
        await pair.restart(pair.b)
        await pair.restart(pair.a)
        await pair.begin_resync()
    progress = await pair.end_resync()
    assert (progress.digest_bytes, copied_bytes(progress)) == (0, SIZE - REGION_BYTES)
    await pair.crash([BLOCK_BYTES])
    assert copied_bytes(await pair.resync()) == BLOCK_BYTES, "a later resync must compare again"


async def test_interrupted_initial_copy_continues_without_comparison() -> None:
    async with CrashedPair(Side.P_VOL) as pair:
        await pair.a.disk.volume.write(0, NEW)
        pair.hold_copy()
        await pair.a.do(PairVerb.CREATE)
        await pair.restart(pair.a)
        progress = await pair.resync()
        assert (progress.digest_bytes, copied_bytes(progress)) == (0, REGION_BYTES)


@pytest.mark.parametrize(
    ("offset", "mask"), [(0, b""), (0, bytes(8)), (REGION_BYTES, (1).to_bytes(8)), (0, (1 << REGIONS).to_bytes(8))]
)
@pytest.mark.parametrize("pair", [Side.P_VOL], indirect=True)
async def test_malformed_digest_request_fails(pair: CrashedPair, offset: int, mask: bytes) -> None:
    request: Frame = pair.a.replica.make_frame(FrameType.DIGEST, offset, payload=mask)
    assert (await pair.a.replica.link.request(request)).flags == Answer.MEDIUM_FAILURE


async def test_cancelled_wait_for_a_store_change_leaves_the_pair_unlocked(pair: CrashedPair) -> None:
    control = pair.target.control
    lock = control.replica.change_lock

    async with lock:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), locked_for_store_change(control, force=True):
                pytest.fail("the store was changed during another change of the pair")

    async with locked_for_store_change(control, force=True):
        assert lock.locked()
