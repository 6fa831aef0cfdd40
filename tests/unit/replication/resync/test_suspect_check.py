"""A replica whose store was missing serves no host, and is no resync source, until it has proved equal to its peer."""

from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import fence_record
from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.snapshot import SnapshotState
from storage_model.volume import NotReady
from target.harness.waiting import wait_until
from target.replication.resync.images import describe_inconsistency
from tests.support.two_sites.array import BLOCK, REGIONS, Site, block, no_delay
from tests.support.two_sites.pairs import Pair, refusal

LBA = 3 * REGION_BYTES // BLOCK


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        assert await pair.a.write(LBA, "good")
        await pair.a.control.pair.p_vol.checkpoint()
        await pair.a.replica.dirty.save_exact()
        yield pair


async def return_late(site: Site, text: str) -> None:
    """Restart ``site`` with a suspect replica that has ``text`` at ``LBA``."""
    await site.crash()
    await site.disk.volume.write(LBA * BLOCK, block(text))
    site.disk.put(replace(site.disk.record, is_suspect=True))
    site.array.enable_auto_resync(no_delay)
    await site.start()


async def test_equal_p_vol_serves_and_resyncs_only_after_the_comparison(pair: Pair) -> None:
    await pair.disconnect()
    assert await pair.a.write(0, "unmirrored")
    await pair.a.replica.dirty.save_exact()
    await return_late(pair.a, "good")
    pair.b.disk.volume.hold("read")
    await pair.connect()
    with pytest.raises(NotReady):
        await pair.a.read(LBA)
    assert pair.a.replica.state is PairState.PSUE
    pair.b.disk.volume.release()
    await pair.until(PairState.PAIR)
    assert (await pair.a.read(LBA), pair.b.stored(0)) == ("good", "unmirrored")


@pytest.mark.parametrize("text", ["older", ""])
async def test_differing_p_vol_waits_for_an_operator(pair: Pair, text: str) -> None:
    await return_late(pair.a, text)
    await pair.connect()
    await pair.quiet()
    assert pair.a.replica.peer.differing_offset == LBA * BLOCK
    with pytest.raises(NotReady):
        await pair.a.read(LBA)
    assert await refusal(pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)) is Refusal.SUSPECT
    await pair.a.control.suspect_check.clear("accepted")
    await pair.until(PairState.PAIR)


async def test_split_s_vol_serves_only_after_the_comparison(pair: Pair) -> None:
    await pair.split()
    assert await pair.a.write(0, "since the split")
    await return_late(pair.b, "good")
    with pytest.raises(NotReady):
        await pair.b.read(LBA)
    await pair.connect()
    await pair.quiet()
    assert await pair.b.read(LBA) == "good"


@pytest.mark.parametrize(("text", "state"), [("good", PairState.PAIR), ("older", PairState.PSUE)])
async def test_fenced_p_vol_fetches_only_from_an_equal_s_vol(pair: Pair, text: str, state: PairState) -> None:
    await pair.a.crash()
    pair.a.disk.put(fence_record(pair.a.disk.record, pair.b.identity.serial))
    pair.a.array.enable_auto_resync(no_delay)
    await pair.a.start()
    await return_late(pair.b, text)
    await pair.connect()
    await pair.quiet()
    assert pair.a.replica.state is state


@pytest.mark.parametrize("cause", ["bad block here", "bad block at the peer", "mismatch"])
async def test_region_that_cannot_be_compared_is_no_difference_but_keeps_the_doubt(
    pair: Pair, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pair.disconnect()
    assert await pair.a.write(0, "unmirrored")
    await pair.a.replica.dirty.save_exact()
    await return_late(pair.a, "good")
    if cause == "mismatch":
        await pair.b.disk.volume.write(LBA * BLOCK, block("other"))
        await pair.a.replica.save_mismatches(lambda record: ((LBA * BLOCK, LBA * BLOCK + REGION_BYTES),))
    else:
        (pair.a if cause == "bad block here" else pair.b).disk.volume.unreadable.add(LBA * BLOCK)
    monkeypatch.setattr(pair.a.replica, "hooks", replace(pair.a.replica.hooks, end_doubt=(end_doubt := AsyncMock())))
    await pair.connect()
    await pair.quiet()
    assert (await pair.a.read(0), pair.b.stored(0)) == ("unmirrored", "unmirrored")
    end_doubt.assert_not_called()


async def test_bad_block_hides_no_difference_in_the_next_region(pair: Pair) -> None:
    assert await pair.a.write(LBA - 8, "bad")  # the last page of the previous region
    await pair.a.control.pair.p_vol.checkpoint()
    await pair.a.replica.dirty.save_exact()
    await return_late(pair.a, "older")
    pair.b.disk.volume.unreadable.add((LBA - 8) * BLOCK)
    await pair.connect()
    await pair.quiet()
    assert pair.a.replica.peer.differing_offset == LBA * BLOCK


async def test_unreadable_peer_does_not_clear_a_suspect_replica(pair: Pair) -> None:
    offsets = range(0, REGIONS * REGION_BYTES, REGION_BYTES)
    for offset in offsets:
        assert await pair.a.write(offset // BLOCK, "good")
    await pair.a.control.pair.p_vol.checkpoint()
    await pair.a.replica.dirty.save_exact()
    await return_late(pair.a, "older")
    pair.b.disk.volume.unreadable.update(offsets)
    await pair.connect()
    await pair.quiet()
    assert pair.a.replica.record.is_suspect
    assert pair.a.replica.peer.differing_offset is None


@pytest.mark.parametrize("name", ["a", "b"])
async def test_delete_that_leaves_the_wwid_to_a_suspect_replica_needs_force(pair: Pair, name: str) -> None:
    await return_late(pair.a, "older")
    await pair.connect()
    await pair.quiet()
    assert await refusal(pair.site(name).do(PairVerb.DELETE)) is Refusal.SUSPECT
    await pair.site(name).do(PairVerb.DELETE, force=True)
    assert await pair.a.read(LBA) == "older"


@pytest.mark.parametrize(("source", "state"), [(Side.S_VOL, SnapshotState.INVALID), (Side.P_VOL, SnapshotState.VALID)])
async def test_resync_to_a_differing_replica_invalidates_its_snapshots(
    pair: Pair, source: Side, state: SnapshotState
) -> None:
    volume = pair.a.identity.volume_name
    await pair.a.array.snapshots.create([volume], volume, "before")
    await return_late(pair.a, "older")
    assert "was missing" in describe_inconsistency(pair.a.replica)
    await pair.connect()
    await pair.quiet()
    await pair.a.do(PairVerb.RECOVER, good_side=source, is_repair=True)
    await pair.until(PairState.PAIR)
    await pair.quiet()
    assert [each.state for each in pair.a.array.snapshots.table.list_records()] == [state]
    assert not describe_inconsistency(pair.a.replica)


@pytest.mark.parametrize("is_compared", [False, True])
async def test_resync_that_precedes_the_comparison_marks_the_snapshots(pair: Pair, is_compared: bool) -> None:
    volume = pair.b.identity.volume_name
    await pair.b.array.snapshots.create([volume], volume, "before")
    await pair.split()
    await return_late(pair.b, "good")
    if not is_compared:
        pair.b.disk.volume.hold("read")
    await pair.connect()
    await pair.quiet()
    await pair.a.do(PairVerb.RESYNC)
    pair.b.disk.volume.release()
    await pair.until(PairState.PAIR)
    await pair.quiet()
    (record,) = pair.b.array.catalog.records.values()
    assert (record.state, record.is_suspect) == (SnapshotState.VALID, not is_compared)


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize(("written_lba", "kept"), [(LBA + 1, [block("right")]), (0, [])])
async def test_claim_that_overwrites_a_mismatch_keeps_it_in_a_snapshot(
    claimant: str, written_lba: int, kept: list[bytes]
) -> None:
    async with Pair() as pair:
        await pair.arm()
        await pair.b.disk.volume.write(LBA * BLOCK, block("right"))
        for replica in pair.replicas:
            await replica.save_mismatches(lambda record: ((LBA * BLOCK, LBA * BLOCK + REGION_BYTES),))
        assert await pair.a.write(written_lba, "since the split")
        await pair.site(claimant).claim()
        await pair.until(PairState.PAIR)
        await pair.quiet()
        assert pair.b.stored(LBA) == ("" if kept else "right")
        snapshots = pair.b.array.snapshots
        chain = snapshots.get_snapshots(pair.b.identity.volume_name)
        assert [await chain.read(each.number, LBA * BLOCK, BLOCK) for each in snapshots.table.list_records()] == kept


@pytest.mark.parametrize("is_delivered", [False, True])
@pytest.mark.parametrize(("text", "state"), [("good", PairState.PAIR), ("older", PairState.PSUE)])
async def test_resync_that_was_in_doubt_does_not_clear_a_suspect_source(
    pair: Pair, is_delivered: bool, text: str, state: PairState
) -> None:
    await pair.split()
    pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=is_delivered)
    assert await refusal(pair.a.do(PairVerb.RESYNC)) is not None
    await return_late(pair.a, text)
    await pair.connect()
    await wait_until(
        lambda: pair.a.replica.has_proved_different or not pair.a.replica.record.is_suspect, what="the end"
    )
    await pair.quiet()
    assert [each.state for each in pair.replicas] == [state, state]
    assert pair.a.replica.record.is_suspect is (text == "older")


@pytest.mark.parametrize("confirmation", ["is_repair", "force"])
@pytest.mark.parametrize(("name", "side"), [("a", Side.P_VOL), ("b", Side.S_VOL)])
async def test_confirmation_from_before_the_store_went_missing_does_not_clear_a_suspect_source(
    pair: Pair, name: str, side: Side, confirmation: str
) -> None:
    source = pair.site(name)
    resync = partial(pair.a.do, PairVerb.RESYNC, good_side=side, **{confirmation: True})
    await pair.split()
    pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=False)
    assert await refusal(resync()) is not None
    await return_late(source, "older")
    await pair.connect()
    await pair.quiet()
    assert source.replica.record.is_suspect
    assert [each.state for each in pair.replicas] == [PairState.PSUE, PairState.PSUE]
    await pair.a.do(PairVerb.RECOVER, good_side=side, **{confirmation: True})
    await pair.until(PairState.PAIR)


@pytest.mark.parametrize(
    ("name", "side", "is_delivered"), [("a", Side.P_VOL, False), ("a", Side.P_VOL, True), ("b", Side.S_VOL, False)]
)
async def test_accepted_source_stays_suspect_if_it_goes_missing_again_while_the_resync_is_in_doubt(
    pair: Pair, name: str, side: Side, is_delivered: bool
) -> None:
    source = pair.site(name)
    await pair.split()
    await return_late(source, "accepted")
    await pair.connect()
    await wait_until(lambda: source.replica.has_proved_different, what="the comparison")
    pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=is_delivered)
    assert await refusal(pair.a.do(PairVerb.RESYNC, good_side=side, force=True)) is Refusal.NO_VOTE
    await return_late(source, "never accepted")
    await pair.connect()
    await pair.quiet()
    assert source.replica.record.is_suspect
    assert [each.state for each in pair.replicas] == [PairState.PSUE, PairState.PSUE]
    await pair.a.do(PairVerb.RECOVER, good_side=side, force=True)
    await pair.until(PairState.PAIR)


@pytest.mark.parametrize("cause", ["doubted", "rolled back"])
@pytest.mark.parametrize(("names", "side"), [("ab", Side.P_VOL), ("ba", Side.S_VOL)])
async def test_comparison_does_not_clear_a_source_whose_resync_has_marked_everything_dirty(
    pair: Pair, names: str, side: Side, cause: str
) -> None:
    source, target = map(pair.site, names)
    await pair.split()
    pair.a.array.enable_auto_resync(no_delay)
    if cause == "doubted":
        target.replica.hooks = replace(target.replica.hooks, is_doubted=lambda: True)
    else:
        await target.replica.save_rolled_back({target.serial})
        await target.replica.dirty.reset(marked=True)
    pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=False)
    assert await refusal(pair.a.do(PairVerb.RESYNC, good_side=side, force=True)) is Refusal.NO_VOTE
    await return_late(source, "older")
    await pair.connect()
    await pair.quiet()
    await source.control.suspect_check.run()
    assert source.replica.record.is_suspect
    assert "interrupted resync" in source.replica.peer.comparison_obstacle
    assert target.stored(LBA) == "good"


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize("has_clean_holes", [False, True])
async def test_source_of_an_interrupted_claim_needs_an_operator_only_if_its_holes_are_dirty_too(
    claimant: str, has_clean_holes: bool
) -> None:
    async with Pair() as pair:
        await pair.arm()
        assert await pair.a.write(LBA, "good")
        if has_clean_holes:  # otherwise the crash marks the active extent, which is the whole disk
            await pair.a.replica.dirty.save_exact()
        pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=False)
        assert await refusal(pair.site(claimant).claim()) is not None
        await return_late(pair.a, "good")
        await pair.connect()
        replica = pair.a.replica
        await wait_until(lambda: replica.peer.comparison_obstacle or not replica.record.is_suspect, what="the result")
        assert replica.record.is_suspect is not has_clean_holes


async def test_source_of_an_unfinished_first_copy_needs_no_operator() -> None:
    async with Pair(quorum=False) as pair:
        await pair.a.disk.volume.write(LBA * BLOCK, block("good"))
        pair.wire.cut_at(lambda frame: frame.type is FrameType.WRITE, delivered=False)
        await pair.a.do(PairVerb.CREATE)
        await pair.until(PairState.PSUE)
        await return_late(pair.a, "good")
        await pair.connect()
        await pair.until(PairState.PAIR)
        assert pair.b.stored(LBA) == "good"


async def test_comparison_that_skips_a_dirty_region_marks_the_snapshots(pair: Pair) -> None:
    volume = pair.b.identity.volume_name
    await pair.b.array.snapshots.create([volume], volume, "before")
    await pair.split()
    assert await pair.a.write(LBA, "newer")
    await return_late(pair.b, "older")
    await pair.connect()
    await wait_until(lambda: not pair.b.replica.record.is_suspect, what="the comparison")
    (record,) = pair.b.array.catalog.records.values()
    assert (record.state, record.is_suspect) == (SnapshotState.VALID, True)
