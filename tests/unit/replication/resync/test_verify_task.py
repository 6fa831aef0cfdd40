"""Online verification: differing regions are counted and stored for a repair; regions being written are not."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents
from storage_model.pair.record import PairRecord, PairRefused
from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import VerifyState
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Extent, MediumFailure
from target.replication.replica import record_changes
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Throttle
from target.replication.resync.copy_task import CHUNK_REGIONS, MAX_COMPARISONS_IN_FLIGHT
from target.replication.resync.verify_task import PIECE_REGIONS
from tests.support.two_sites import array
from tests.support.two_sites.array import BLOCK, REGIONS, Site, block, no_delay
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

PER_REGION = REGION_BYTES // BLOCK
LARGE_REGIONS = (1 << 20) + 3


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair() as pair:
        await pair.mirror()
        yield pair


@pytest.fixture
async def large(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setattr(array, "REGIONS", LARGE_REGIONS)
    async with Pair() as pair:
        await pair.mirror()
        yield pair


async def fill(pair: Pair, regions: int) -> None:
    """Allocate one block in each of the first ``regions`` on both replicas."""
    for site in (pair.a, pair.b):
        for region in range(regions):
            await site.disk.volume.write(region * REGION_BYTES, block("data"))


def count_digest_requests(pair: Pair) -> int:
    return sum(frame.type is FrameType.DIGEST for frame in pair.wire.delivered)


async def corrupt_s_vol(pair: Pair, *regions: int) -> None:
    for region in regions:
        await pair.b.disk.volume.write(region * REGION_BYTES + 7 * BLOCK, block("rot"))


async def test_equal_replicas_have_no_differences(pair: Pair) -> None:
    await pair.a.write(5, "mirrored")
    progress = pair.a.control.verify()
    await pair.quiet()
    assert progress.is_done and not progress.abort_reason
    assert (progress.compared, progress.differing, progress.busy) == (REGIONS, 0, 0)
    assert len(pair.a.replica.dirty) == 0
    assert pair.a.replica.state is PairState.PAIR


def mismatches(site: Site) -> list[int]:
    """Return the regions that the site has durably recorded as differing."""
    extents = site.disk.record.mismatches
    assert site.control.status().mismatches == extents
    return [region for start, end in extents for region in range(start // REGION_BYTES, end // REGION_BYTES)]


async def find_mismatch(pair: Pair, region: int = 3) -> None:
    await corrupt_s_vol(pair, region)
    pair.a.control.verify()
    await pair.quiet()


async def resync(pair: Pair, site: Site, action: PairOut, options: PairOption = PairOption.NONE) -> None:
    """Split the pair, and send an operator's resync command."""
    await site.do(PairVerb.SPLIT)
    assert (await execute(site, PairControlOut(action, options).encode())).status is ScsiStatus.GOOD
    await pair.until(PairState.PAIR)


@pytest.mark.parametrize(
    ("options", "kept"), [(PairOption.NONE, ""), (PairOption.GOOD_P_VOL, ""), (PairOption.GOOD_S_VOL, "rot")]
)
async def test_mismatches_are_repaired_from_the_operators_source(pair: Pair, options: PairOption, kept: str) -> None:
    await corrupt_s_vol(pair, 0, 7, REGIONS - 1)
    progress = pair.a.control.verify()
    await pair.quiet()
    assert (progress.compared, progress.differing) == (REGIONS, 3)
    assert mismatches(pair.a) == mismatches(pair.b) == [0, 7, REGIONS - 1]
    assert pair.a.control.status().differing_bytes == pair.b.control.status().differing_bytes == 3 * REGION_BYTES
    await resync(pair, pair.a, PairOut.RESYNC, options)
    for region in (0, 7, REGIONS - 1):
        assert pair.b.stored(region * PER_REGION + 7) == pair.a.stored(region * PER_REGION + 7) == kept
    assert mismatches(pair.a) == mismatches(pair.b) == []

    await pair.quiet()
    source, target = (pair.b, pair.a) if kept else (pair.a, pair.b)
    (snapshot,) = target.array.snapshots.table.list_records()
    overwritten = await target.array.snapshots.get_snapshots(snapshot.volume).read(snapshot.number, 7 * BLOCK, BLOCK)
    assert overwritten == (bytes(BLOCK) if kept else block("rot"))
    assert snapshot.name.startswith("mismatch-") and not source.array.snapshots.table.list_records()


@pytest.mark.parametrize("requester", ["a", "b"])
@pytest.mark.parametrize("source", [PairOption.GOOD_P_VOL, PairOption.GOOD_S_VOL])
@pytest.mark.parametrize("error", [MediumFailure("disk error"), TimeoutError()])
async def test_repair_is_refused_while_the_snapshot_of_its_target_fails(
    pair: Pair, requester: str, source: PairOption, error: Exception
) -> None:
    await find_mismatch(pair)
    await pair.a.do(PairVerb.SPLIT)
    kept, target = (pair.a, pair.b) if source is PairOption.GOOD_P_VOL else (pair.b, pair.a)
    repair = PairControlOut(PairOut.RESYNC, source).encode()

    with patch.object(target.array.snapshots, "create", side_effect=error):
        assert (await execute(pair.site(requester), repair)).status is ScsiStatus.CHECK_CONDITION
    await pair.quiet()
    assert [site.stored(3 * PER_REGION + 7) for site in (pair.a, pair.b)] == ["", "rot"]
    assert mismatches(pair.a) == mismatches(pair.b) == [3]

    with patch.object(kept.array.snapshots, "create", side_effect=error):
        assert (await execute(pair.site(requester), repair)).status is ScsiStatus.GOOD
    await pair.until(PairState.PAIR)


async def test_claim_that_overtakes_a_repair_shares_its_snapshot(pair: Pair) -> None:
    await find_mismatch(pair)
    images = pair.b.control.group.replicas.images
    assert images is not None

    assert all(await asyncio.gather(images.keep_mismatch(pair.b.replica), images.keep_mismatch(pair.b.replica)))
    assert len(pair.b.array.snapshots.table.list_records()) == 1


@pytest.mark.parametrize("event", ["link loss", "restart", "swap"])
async def test_resync_without_an_operators_source_leaves_a_mismatch_alone(pair: Pair, event: str) -> None:
    await pair.a.write(3 * PER_REGION, "leaves a write intent")
    await find_mismatch(pair)
    if event == "swap":
        await resync(pair, pair.b, PairOut.SWAP_RESYNC)
    else:
        pair.wire.cut()
        if event == "restart":
            await pair.a.crash()
            await pair.a.start()
        pair.a.array.enable_auto_resync(no_delay)
        await pair.connect()
        await pair.until(PairState.PAIR)
    assert [site.stored(3 * PER_REGION + 7) for site in (pair.a, pair.b)] == ["", "rot"]
    assert mismatches(pair.a) == mismatches(pair.b) == [3]
    await resync(pair, pair.p_vol, PairOut.RESYNC, PairOption.GOOD_P_VOL)
    assert pair.a.stored(3 * PER_REGION + 7) == pair.b.stored(3 * PER_REGION + 7)


@pytest.mark.parametrize("is_peer_dirty", [False, True])
async def test_resync_of_a_mismatch_that_a_host_has_written_needs_an_operator(is_peer_dirty: bool) -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await find_mismatch(pair)
        await pair.disconnect()
        if is_peer_dirty:  # as at a former P-VOL
            await pair.b.replica.dirty.mark_out_of_sync([3])
        else:
            assert await pair.a.write(3 * PER_REGION, "beside the mismatch")
        pair.a.array.enable_auto_resync(no_delay)
        await pair.connect()
        await pair.until(PairState.PSUE)
        with pytest.raises(PairRefused, match="a verify has found different data"):
            await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
        assert pair.b.stored(3 * PER_REGION + 7) == "rot"
        await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL, is_repair=True)
        await pair.until(PairState.PAIR)


async def test_crash_after_a_verify_under_load_leaves_the_mismatch_alone(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_mismatches = record_changes.save_mismatches

    async def write_and_save(replica: Replica, compute: Callable[[PairRecord], Extents], **options: bool) -> None:
        if replica is pair.a.replica:
            assert await pair.a.write(PIECE_REGIONS * PER_REGION, "activates the extent")
        await save_mismatches(replica, compute, **options)

    monkeypatch.setattr(record_changes, "save_mismatches", write_and_save)
    await find_mismatch(pair)
    await pair.a.crash()
    await pair.a.start()
    assert mismatches(pair.a) == [3] and not pair.a.replica.dirty.is_out_of_sync(3)


async def test_peer_learns_of_a_mismatch_after_a_lost_report(pair: Pair) -> None:
    pair.wire.cut_at(lambda frame: frame.type is FrameType.COPY_REPORT, delivered=False)
    await find_mismatch(pair)
    assert mismatches(pair.b) == []
    await pair.connect()
    assert mismatches(pair.b) == [3]


async def test_verify_clears_a_mismatch_that_a_host_has_overwritten(pair: Pair) -> None:
    await find_mismatch(pair)
    await pair.a.write(3 * PER_REGION + 7, "new")
    pair.a.control.verify()
    await pair.quiet()
    assert mismatches(pair.a) == mismatches(pair.b) == []


async def test_region_with_write_in_flight_counts_as_busy_not_differing(large: Pair) -> None:
    pair = large
    await fill(pair, 128)
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(pair.a.write(100 * PER_REGION, "at the P-VOL, not yet at the S-VOL"))
    await pair.quiet()
    progress = pair.a.control.verify()
    await pair.quiet()
    assert progress.is_done
    assert (progress.compared, progress.busy, progress.differing) == (LARGE_REGIONS - PIECE_REGIONS, PIECE_REGIONS, 0)
    pair.b.disk.volume.release("write")
    assert await writing


async def test_busy_region_is_tried_again(pair: Pair) -> None:
    await pair.a.write(PIECE_REGIONS * PER_REGION, "holes are not read")
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(pair.a.write(0, "slow"))
    await pair.quiet()
    pair.b.disk.volume.hold("read")
    progress = pair.a.control.verify()
    await pair.quiet()
    assert not progress.is_done
    pair.b.disk.volume.release("write")
    assert await writing
    pair.b.disk.volume.release("read")
    await pair.quiet()
    assert (progress.compared, progress.busy, progress.differing) == (REGIONS, 0, 0)


async def test_verify_blocks_host_writes_only_in_current_chunk(pair: Pair) -> None:
    await pair.a.write(1, "holes are not read")
    pair.b.disk.volume.hold("read")
    progress = pair.a.control.verify()
    await pair.quiet()
    assert await asyncio.wait_for(pair.a.write(PIECE_REGIONS * PER_REGION, "elsewhere"), 5)
    held = asyncio.create_task(pair.a.write(0, "where it looks"))
    await pair.quiet()
    assert not held.done()
    pair.b.disk.volume.release("read")
    assert await held
    await pair.quiet()
    assert (progress.compared, progress.differing) == (REGIONS, 0)


async def test_verify_requires_p_vol_in_pair_state_and_no_running_verify(pair: Pair) -> None:
    assert refusal(pair.b) is Refusal.IS_S_VOL
    pair.a.control.verify()
    assert refusal(pair.a) is Refusal.BUSY
    await pair.quiet()
    pair.a.control.verify()
    await pair.quiet()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    assert refusal(pair.a) is Refusal.ALREADY_SUSPENDED
    await pair.a.do(PairVerb.DELETE)
    assert refusal(pair.a) is Refusal.NOT_PAIRED


def refusal(site: Site) -> Refusal:
    with pytest.raises(PairRefused) as refused:
        site.control.verify()
    return refused.value.refusal


async def test_status_reports_verify_progress(pair: Pair) -> None:
    assert pair.a.control.status().verify is VerifyState.NONE
    await corrupt_s_vol(pair, 3)
    pair.b.disk.volume.hold("read")
    pair.a.control.verify()
    await pair.quiet()
    assert pair.a.control.status().verify is VerifyState.RUNNING
    pair.b.disk.volume.release("read")
    await pair.quiet()
    status = pair.a.control.status()
    assert (status.verify, status.verified_bytes) == (VerifyState.ENDED, status.size_bytes)
    assert (status.verify_differing_bytes, status.verify_busy_bytes) == (REGION_BYTES, 0)
    assert pair.b.control.status().verify is VerifyState.NONE
    pair.wire.cut_at(lambda frame: frame.type is FrameType.DIGEST, delivered=True)
    pair.a.control.verify()
    await pair.quiet()
    assert pair.a.control.status().verify is VerifyState.ABORTED


async def test_copy_rate_change_applies_to_running_verify(pair: Pair) -> None:
    now = [100.0]

    async def sleep(seconds: float) -> None:
        now[0] += seconds
        if now[0] >= 105 and pair.a.replica.copy.throttle is shared:
            pair.a.control.set_copy_rate(4 * REGION_BYTES)
        await asyncio.sleep(0)

    shared = Throttle(REGION_BYTES // 100, lambda: now[0], sleep)
    pair.a.replica.copy.set_throttle(shared)
    progress = pair.a.control.verify()
    await pair.quiet()
    assert progress.is_done and progress.compared == REGIONS
    assert now[0] < 110, "the wait at the old rate must be abandoned"
    assert pair.a.control.status().copy_rate == 4 * REGION_BYTES
    assert shared.bytes_per_second == REGION_BYTES // 100, "other pairs may share this throttle"


@pytest.mark.parametrize("cause", ["link", "split"])
async def test_verify_aborts_on_link_loss_or_split(pair: Pair, cause: str) -> None:
    if cause == "link":
        pair.wire.cut_at(lambda frame: frame.type is FrameType.DIGEST, delivered=True)
    progress = pair.a.control.verify()
    if cause == "split":
        await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()
    assert progress.is_done and progress.abort_reason
    assert progress.compared < REGIONS and progress.differing == 0


async def test_common_holes_are_skipped_and_data_opposite_a_hole_is_found(large: Pair) -> None:
    await large.a.disk.volume.write(70_000 * REGION_BYTES, block("rot"))
    await corrupt_s_vol(large, 5000, LARGE_REGIONS - 1)
    progress = large.a.control.verify()
    await large.quiet()
    assert count_digest_requests(large) < 3 * CHUNK_REGIONS
    assert (progress.is_done, progress.compared, progress.differing) == (True, LARGE_REGIONS, 3)
    assert mismatches(large.a) == [5000, 70_000, LARGE_REGIONS - 1]


async def test_mismatch_that_has_become_a_hole_is_cleared(large: Pair) -> None:
    await find_mismatch(large, 5000)
    assert mismatches(large.a) == [5000]
    await large.a.lu.volume.unmap(5000 * REGION_BYTES, REGION_BYTES)
    large.a.control.verify()
    await large.quiet()
    assert mismatches(large.a) == mismatches(large.b) == []


async def test_search_for_holes_continues_in_a_fragmented_volume(large: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    regions = list(range(37, 2000, 37))
    await corrupt_s_vol(large, *regions)
    block_status = large.b.replica.volume.block_status

    async def first_extent(offset_bytes: int, length_bytes: int, limit: int = 1) -> Sequence[Extent]:
        return (await block_status(offset_bytes, length_bytes))[:1]

    monkeypatch.setattr(large.b.replica.volume, "block_status", first_extent)
    progress = large.a.control.verify()
    await large.quiet()
    assert progress.compared == LARGE_REGIONS and mismatches(large.a) == regions


async def test_several_chunks_are_in_flight(large: Pair) -> None:
    await fill(large, 1024)
    large.wire.delivered.clear()
    with large.wire.delay_frames_from("b", once=lambda: count_digest_requests(large) > 32):
        progress = large.a.control.verify()
        await large.quiet()
        bounds = large.a.replica.range_lock._bounds
        locked_bytes = sum(bounds[1::2]) - sum(bounds[::2])
        assert locked_bytes > MAX_COMPARISONS_IN_FLIGHT // 2 * CHUNK_REGIONS * REGION_BYTES
    await large.quiet()
    assert (progress.compared, progress.differing) == (LARGE_REGIONS, 0)
