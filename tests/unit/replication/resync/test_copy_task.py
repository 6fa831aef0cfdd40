"""The copy task: it sends only dirty regions, merges adjacent ones, preserves holes and resumes after a crash."""

import asyncio
import re
from unittest.mock import AsyncMock

import pytest

from storage_model.pair.digests import BLOCK_BYTES
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import FrameType, WriteFlag
from storage_model.volume import NotReady
from target.replication.data_path import p_vol, s_vol
from target.replication.replica import throttle
from target.replication.resync import copy_task
from tests.support.two_sites.array import BLOCK, REGIONS, Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

PER_REGION = REGION_BYTES // BLOCK


def data_sent(pair: Pair) -> int:
    """Return the bytes of volume data sent over the link in either direction."""
    kinds = (FrameType.WRITE, FrameType.ANSWER)
    return sum(len(frame.payload) for frame in pair.wire.delivered if frame.type in kinds and len(frame.payload) > 512)


async def write_regions(site: Site, *regions: int) -> None:
    for region in regions:
        assert await site.write(region * PER_REGION, f"region {region}")


def stop_after(chunks: int, site: Site) -> asyncio.Event:
    """Stall the site's copy after ``chunks`` chunks, until the returned event is set."""
    turns = iter(range(chunks))
    resume = asyncio.Event()

    async def wait_for_throttle(count: int) -> None:
        if next(turns, None) is None:
            await resume.wait()

    site.replica.copy.wait_for_throttle = wait_for_throttle  # type: ignore[method-assign]  # a hook in the copy
    return resume


async def equal(pair: Pair) -> bool:
    a, b = [await site.disk.volume.read(0, REGIONS * REGION_BYTES) for site in (pair.a, pair.b)]
    return bytes(a) == bytes(b)


@pytest.mark.parametrize("direction", [PairVerb.RESYNC, PairVerb.SWAP_RESYNC])
@pytest.mark.parametrize("regions", [(), (5,), (0, 3, 11), tuple(range(REGIONS))])
async def test_resync_transfers_only_dirty_regions(pair: Pair, direction: PairVerb, regions: tuple[int, ...]) -> None:
    await pair.arm()
    await write_regions(pair.a, *regions)
    pair.wire.delivered.clear()
    await (pair.b if direction is PairVerb.SWAP_RESYNC else pair.a).do(direction)
    await pair.until(PairState.PAIR)
    assert data_sent(pair) == len(regions) * REGION_BYTES
    assert await equal(pair)
    progress = pair.p_vol.replica.copy.progress
    assert progress is not None
    assert progress.copied_regions == len(regions)
    assert progress.sent_bytes + progress.fetched_bytes == len(regions) * REGION_BYTES


async def test_adjacent_regions_share_a_frame_and_holes_have_no_payload(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "INITIAL_WINDOW_REGIONS", 64)
    await write_regions(pair.a, 2, 3, 4, 9)
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    sent = [frame for frame in pair.wire.delivered if frame.type is FrameType.WRITE]
    sent.sort(key=lambda frame: frame.offset_bytes)
    runs = {(f.offset_bytes // REGION_BYTES, f.length_bytes // REGION_BYTES): f for f in sent}
    assert list(runs) == [(0, 2), (2, 3), (5, 4), (9, 1), (10, 2)]
    assert [run for run, frame in runs.items() if frame.flags & WriteFlag.ZEROS] == [(0, 2), (5, 4), (10, 2)]
    assert [run for run, frame in runs.items() if len(frame.payload)] == [(2, 3), (9, 1)]
    assert pair.a.replica.copy.progress is not None and pair.a.replica.copy.progress.hole_regions == 8
    assert await equal(pair)


async def make_fragmented(pair: Pair, pieces: int, stride: int) -> range:
    """Give the P-VOL one region of data in every ``stride``, and return these regions."""
    for site in (pair.a, pair.b):
        await site.grow(pieces * stride * REGION_BYTES)
    regions = range(0, pieces * stride, stride)
    await write_regions(pair.a, *regions)
    return regions


@pytest.mark.parametrize(("stride", "max_round_trips"), [(1, 20), (4, 25), (50, 25), (1000, 65)])
async def test_fragmented_volume_is_copied_in_few_round_trips(pair: Pair, stride: int, max_round_trips: int) -> None:
    regions = await make_fragmented(pair, 160, stride)
    await write_regions(pair.b, stride - 1)
    creating = asyncio.ensure_future(pair.a.do(PairVerb.CREATE))

    for _ in range(max_round_trips):
        with pair.wire.delay_frames_from(pair.b.name):
            await pair.quiet()
    assert creating.done() and pair.a.replica.state is PairState.PAIR
    assert data_sent(pair) == len(regions) * REGION_BYTES
    assert all(pair.b.stored(region * PER_REGION) == f"region {region}" for region in regions)
    assert stride == 1 or pair.b.stored((stride - 1) * PER_REGION) == ""


async def test_rate_limit_does_not_count_the_holes_of_a_chunk(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    regions = await make_fragmented(pair, 40, 4)
    monkeypatch.setattr(pair.a.replica.copy, "wait_for_throttle", wait := AsyncMock())
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    assert sum(call.args[0] for call in wait.await_args_list) == len(regions) * REGION_BYTES


async def test_initial_copy_replaces_s_vol_data_with_p_vol_holes(pair: Pair) -> None:
    await write_regions(pair.b, 0, 7)
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    assert await equal(pair) and pair.b.stored(0) == ""


async def test_hole_at_the_s_vol_is_fetched_as_a_hole(pair: Pair) -> None:
    await pair.arm()
    await write_regions(pair.a, 4)
    await pair.a.volume.unmap(4 * REGION_BYTES, REGION_BYTES)
    pair.wire.delivered.clear()
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert data_sent(pair) == 0 and await equal(pair)


@pytest.mark.parametrize("direction", [PairVerb.RESYNC, PairVerb.SWAP_RESYNC])
async def test_allocated_regions_of_zeros_are_copied_as_holes(pair: Pair, direction: PairVerb) -> None:
    await write_regions(pair.a, *range(REGIONS))
    await pair.arm()
    await pair.a.volume.write(0, bytes(REGIONS * REGION_BYTES))
    await write_regions(pair.a, 3, 4, 9)
    pair.wire.delivered.clear()
    await (pair.b if direction is PairVerb.SWAP_RESYNC else pair.a).do(direction)
    await pair.until(PairState.PAIR)
    extents = await pair.b.disk.volume.block_status(0, REGIONS * REGION_BYTES)
    assert data_sent(pair) == sum(each.length_bytes for each in extents if each.is_mapped) == 3 * REGION_BYTES
    assert await equal(pair)


@pytest.mark.parametrize("direction", [PairVerb.RESYNC, PairVerb.SWAP_RESYNC])
async def test_common_holes_of_a_10_tib_pair_take_a_few_frames(pair: Pair, direction: PairVerb) -> None:
    size = 10 << 40
    lbas = [3, (1 << 40) // BLOCK + 1, (10 << 40) // BLOCK - 1]
    for site in (pair.a, pair.b):
        await site.grow(size)
    for lba in lbas:
        assert await pair.a.write(lba, "data")
    assert await pair.b.write(1 << 33, "old")
    await pair.a.do(PairVerb.CREATE)
    if direction is PairVerb.SWAP_RESYNC:
        await pair.until(PairState.PAIR)
        await pair.a.do(PairVerb.SPLIT)
        await pair.a.replica.dirty.reset(marked=True)
        await pair.b.disk.volume.write(1 << 42, b"x" * BLOCK)
        await pair.b.do(direction)
    await pair.until(PairState.PAIR)
    assert [pair.b.stored(lba) for lba in (*lbas, 1 << 33)] == ["data"] * 3 + [""]
    assert len(pair.wire.delivered) < 150 and not len(pair.p_vol.replica.dirty.bitmap)


async def test_read_from_peer_is_split_into_frames_of_bounded_length(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer also rejects a READ frame that exceeds the limit."""
    turn = asyncio.Event()

    async def wait_for_throttle(count: int) -> None:
        await turn.wait()

    pair.b.replica.copy.wait_for_throttle = wait_for_throttle  # type: ignore[method-assign]  # a hook in the copy
    for module in (p_vol, s_vol):
        monkeypatch.setattr(module, "MAX_READ_LENGTH", 2 * REGION_BYTES)
    await pair.arm()
    await write_regions(pair.a, *range(8))
    await pair.b.do(PairVerb.SWAP_RESYNC)
    pair.wire.delivered.clear()
    assert await pair.b.volume.read(0, 5 * REGION_BYTES) == await pair.a.disk.volume.read(0, 5 * REGION_BYTES)
    reads = [frame.length_bytes // REGION_BYTES for frame in pair.wire.delivered if frame.type is FrameType.READ]
    assert reads == [2, 2, 1]
    monkeypatch.setattr(s_vol, "MAX_READ_LENGTH", REGION_BYTES)
    with pytest.raises(NotReady):
        await pair.b.volume.read(5 * REGION_BYTES, 2 * REGION_BYTES)
    turn.set()


async def test_hole_written_during_copy_is_not_sent_as_a_hole(pair: Pair) -> None:
    """A host writes after the copy has scanned for holes. The copy must not unmap the new data at the S-VOL."""
    pair.a.replica.copy.throttle.bytes_per_second = 1
    turn = asyncio.Event()

    async def wait_for_throttle(count: int) -> None:
        await turn.wait()

    pair.a.replica.copy.wait_for_throttle = wait_for_throttle  # type: ignore[method-assign]  # a hook in the copy
    await write_regions(pair.a, 0)
    await pair.a.do(PairVerb.CREATE)
    await pair.quiet()
    assert pair.a.replica.state is PairState.COPY
    await write_regions(pair.a, 5)
    turn.set()
    await pair.until(PairState.PAIR)
    assert pair.b.stored(5 * PER_REGION) == "region 5" and await equal(pair)


async def test_data_in_a_former_hole_counts_towards_the_rate_limit(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    counts = []

    async def wait_for_throttle(count: int) -> None:
        counts.append(count)
        await pair.a.disk.volume.write(5 * REGION_BYTES, b"x" * 2 * REGION_BYTES)

    monkeypatch.setattr(pair.a.replica.copy, "wait_for_throttle", wait_for_throttle)
    await write_regions(pair.a, 0)
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    assert sum(counts) == data_sent(pair) == 3 * REGION_BYTES and await equal(pair)


@pytest.mark.parametrize("victim", ["a", "b"])
async def test_resync_after_crash_copies_only_remaining_regions(
    pair: Pair, victim: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_task, "CHECKPOINT_SECONDS", 0.0)
    await pair.arm()
    changed = range(0, REGIONS, 2)  # not adjacent, so one frame each
    await write_regions(pair.a, *changed)
    never = stop_after(4, pair.a)
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    pair.wire.cut()
    never.set()
    await pair.quiet()
    assert pair.a.replica.state is PairState.PSUE
    left = len(pair.a.replica.dirty)
    assert 2 <= left < len(changed)
    assert len(pair.b.replica.dirty) == 0
    left = len(pair.a.replica.dirty.bitmap)
    assert left < len(changed)
    site = pair.a if victim == "a" else pair.b
    await site.crash()
    await site.start()
    await pair.connect()
    pair.wire.delivered.clear()
    await pair.recover()
    assert data_sent(pair) == left * (BLOCK_BYTES if victim == "a" else REGION_BYTES)
    assert await equal(pair)


async def test_host_writes_do_not_wait_for_copy_throttle(pair: Pair) -> None:
    await pair.arm()
    await write_regions(pair.a, *range(REGIONS))
    stop_after(0, pair.a)
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    await asyncio.wait_for(write_regions(pair.a, 0, 5, 11), 5)
    await asyncio.wait_for(pair.a.do(PairVerb.SPLIT), 5)
    assert pair.a.replica.state is PairState.PSUS


async def test_uncopied_region_is_fetched_on_read_while_copy_is_throttled(pair: Pair) -> None:
    await pair.arm()
    await write_regions(pair.a, *range(REGIONS))
    never = stop_after(0, pair.b)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.quiet()
    assert await asyncio.wait_for(pair.b.read(7 * PER_REGION), 5) == "region 7"
    assert is_type(FrameType.READ)(pair.wire.delivered[-2])
    never.set()
    await pair.until(PairState.PAIR)
    assert await equal(pair)


async def test_completed_copy_logs_regions_bytes_and_duration(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    await pair.arm()
    await write_regions(pair.a, 3)
    caplog.clear()
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PAIR)
    assert re.search(
        r"pair quorum0: copy ended: 65536 bytes sent, 0 fetched, in 0\.0\d\d s, for 1 regions", caplog.text
    )


@pytest.mark.parametrize("turns", [4, 6, 9, 12])
async def test_final_flush_overtaken_by_state_change_does_not_suspend_pair(pair: Pair, turns: int) -> None:
    """The peer rejects the flush as stale, because it has already voted for the change that ends the copy."""
    await pair.arm()
    await write_regions(pair.a, 3)
    primary = pair.b.control.pair.p_vol
    checkpoint = primary.checkpoint
    begun = asyncio.Event()

    async def checkpoint_late() -> bool:
        begun.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        return await checkpoint()

    primary.checkpoint = checkpoint_late  # type: ignore[method-assign]  # delays the checkpoint
    await pair.b.claim()
    await begun.wait()
    pair.wire.delivered.clear()
    await pair.b.control.on_release(pair.b.nexus())
    await pair.until(PairState.PSUS)
    assert PairState.PSUE not in [record.state for site in (pair.a, pair.b) for record in site.disk.records]


async def test_copy_flushes_periodically_but_clears_dirty_bits_only_at_checkpoint(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy takes under a second, so the S-VOL is flushed but no checkpoint occurs before the end."""
    monkeypatch.setattr(copy_task, "FLUSH_REGIONS", 2)
    await pair.arm()
    changed = range(0, REGIONS, 2)  # not adjacent, so one chunk each
    await write_regions(pair.a, *changed)
    never = stop_after(4, pair.a)
    pair.wire.delivered.clear()
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    assert len([frame for frame in pair.wire.delivered if frame.type is FrameType.FLUSH]) >= 1
    assert len(pair.a.replica.dirty) == len(changed) - 4
    assert len(pair.a.replica.dirty.bitmap) == len(changed)
    never.set()
    await pair.until(PairState.PAIR)
    assert len(pair.a.replica.dirty.bitmap) == 0 and await equal(pair)


@pytest.mark.parametrize("ends", ["flushed", "cut"])
async def test_copy_pauses_while_flush_is_stalled(pair: Pair, ends: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unflushed data is limited so that the next flush does not exceed the link's request timeout."""
    monkeypatch.setattr(copy_task, "MAX_UNFLUSHED_REGIONS", 1)
    monkeypatch.setattr(copy_task, "CHUNK_REGIONS", 1)
    monkeypatch.setattr(copy_task, "MAX_CHUNKS_IN_FLIGHT", 1)
    await pair.arm()
    await write_regions(pair.a, *range(REGIONS))
    pair.b.disk.volume.hold("flush")
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    assert REGIONS - 2 <= len(pair.a.replica.dirty) < REGIONS
    if ends == "cut":
        pair.wire.cut()
    pair.b.disk.volume.release()
    await pair.until(PairState.PAIR if ends == "flushed" else PairState.PSUE)
    assert pair.a.control.pair.resync.task is not None and pair.a.control.pair.resync.task.done()
