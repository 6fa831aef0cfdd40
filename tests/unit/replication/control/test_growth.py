"""Growth of a pair: hosts see the smaller size until both volumes have grown, and the size never decreases."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType, WriteFlag
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Extent
from target.replication.control import growth
from target.replication.replica import divergence, failover_state
from target.testing.harness.waiting import wait_until
from target.volume import Volume
from tests.support.two_sites.array import BLOCK, REGIONS, Site, block
from tests.support.two_sites.hosts import read, reserve, write
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import ActiveActive, Pair, active_active_pair, refusal

pytestmark = pytest.mark.sample("one case")

OLD = REGIONS * REGION_BYTES
NEW = OLD + 40 * REGION_BYTES + BLOCK
LAST = NEW // BLOCK - 1


@pytest.fixture
async def active_active() -> AsyncIterator[ActiveActive]:
    async with active_active_pair() as pair:
        yield pair


def served(site: Site) -> int:
    return site.lu.block_count * BLOCK


async def grow_both(pair: Pair, size_bytes: int = NEW) -> None:
    for site in (pair.a, pair.b):
        await site.grow(size_bytes)


async def until_served(pair: Pair, size_bytes: int) -> None:
    await wait_until(lambda: served(pair.a) == served(pair.b) == size_bytes, what="the pair to grow")


async def are_equal(pair: Pair) -> bool:
    return await pair.a.disk.volume.read(0, NEW) == await pair.b.disk.volume.read(0, NEW)


@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_pair_grows_to_its_smaller_volume_and_stays_failover_ready(
    active_active: ActiveActive, order: str
) -> None:
    first, second = (getattr(active_active, name) for name in order)
    arbiter = first.replica.record.committed.arbiter
    records = len(active_active.a.disk.records)
    for site in (first, second):
        site.server.nexus_established(site.nexus())
    await first.grow(2 * NEW)
    await active_active.quiet()
    assert served(first) == served(second) == OLD
    assert await write(first, 1, "one") and await read(second, 1) == "one"
    assert await reserve(second)
    active_active.wire.delivered.clear()
    await second.grow(NEW)
    await until_served(active_active, NEW)
    assert not any(frame.type is FrameType.WRITE for frame in active_active.wire.delivered)
    for site in (first, second):
        assert site.lu.unit_attentions.take(site.nexus()) == AscAscq.CAPACITY_DATA_HAS_CHANGED
    assert not await write(first, LAST, "conflict")
    assert await write(second, LAST, "last") and first.stored(LAST) == "last"
    kept = {(each.state, each.committed.arbiter) for each in active_active.a.disk.records[records:]}
    assert kept == {(PairState.PAIR, arbiter)}


async def test_old_content_of_the_added_range_is_equal_before_hosts_see_it(active_active: ActiveActive) -> None:
    a = active_active.a
    b = active_active.b
    await grow_both(active_active)
    await a.disk.volume.write(OLD, block("kept") + bytes(3 * REGION_BYTES))
    await b.disk.volume.write(OLD, b"x" * (NEW - OLD))
    b.disk.volume.hold("write")
    await b.disk.volume.until_held("write")
    assert served(a) == served(b) == OLD
    b.disk.volume.release("write")
    await until_served(active_active, NEW)
    assert await are_equal(active_active) and await read(b, OLD // BLOCK) == "kept"
    sent = [frame for frame in active_active.wire.delivered if frame.flags & WriteFlag.GROWTH]
    assert sum(len(frame.payload) for frame in sent if frame.type is FrameType.WRITE) == REGION_BYTES


@pytest.mark.parametrize("limited", ["a", "b", "ab"])
async def test_empty_range_is_not_copied_if_a_store_examines_only_the_start_of_each_query(
    active_active: ActiveActive, monkeypatch: pytest.MonkeyPatch, limited: str
) -> None:
    def limit_queries(volume: Volume) -> None:
        query = volume.block_status

        async def block_status(offset_bytes: int, length_bytes: int, limit: int = 0) -> Sequence[Extent]:
            examined = min(length_bytes, 8 * REGION_BYTES)  # like an RBD image
            rest = [Extent(offset_bytes + examined, length_bytes - examined, is_mapped=True)]
            return [*await query(offset_bytes, examined), *(each for each in rest if each.length_bytes)]

        monkeypatch.setattr(volume, "block_status", block_status)

    monkeypatch.setattr(growth, "SEARCH_BYTES", 2 * REGION_BYTES)
    for name in limited:
        limit_queries(getattr(active_active, name).replica.volume)
    size_bytes = OLD + 41 * REGION_BYTES
    await active_active.a.grow(size_bytes)
    await active_active.a.disk.volume.write(OLD + 16 * REGION_BYTES, b"x" * 5 * REGION_BYTES)
    active_active.wire.delivered.clear()
    await active_active.b.grow(size_bytes)
    await until_served(active_active, size_bytes)
    assert await are_equal(active_active)
    sent = [frame for frame in active_active.wire.delivered if frame.type is FrameType.WRITE]
    assert 5 * REGION_BYTES <= sum(frame.length_bytes for frame in sent) <= 7 * REGION_BYTES


async def test_failed_copy_of_the_added_range_is_retried_without_suspending_the_pair(
    active_active: ActiveActive,
) -> None:
    a = active_active.a
    b = active_active.b
    await grow_both(active_active)
    await a.disk.volume.write(OLD, block("kept"))
    b.disk.volume.fail("write", at=OLD)
    await wait_until(lambda: "medium failure" in a.control.growth.problem, what="the failure")
    assert served(a) == OLD and await write(b, 0, "still mirrored") and a.replica.is_failover_ready
    b.disk.volume.repair()
    await until_served(active_active, NEW)
    assert await are_equal(active_active)


async def test_growth_overtaken_by_another_epoch_is_retried_without_a_warning(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    await pair.mirror()
    with pair.wire.delay_frames_from(pair.b.name, once=lambda: pair.b.replica.state is PairState.PSUS):
        splitting = asyncio.create_task(pair.a.do(PairVerb.SPLIT))
        await pair.until_proposed()
        await grow_both(pair)
        await pair.quiet()
    await splitting
    await until_served(pair, NEW)
    assert "cannot grow" not in caplog.text


@pytest.mark.parametrize("victim", ["a", "b"])
@pytest.mark.parametrize("lost", ["flush", "proposal", "vote"])
async def test_size_never_decreases_when_an_array_dies_during_growth(
    active_active: ActiveActive, victim: str, lost: str
) -> None:
    dead, survivor = (active_active.a, active_active.b) if victim == "a" else (active_active.b, active_active.a)
    conditions = {"flush": is_type(FrameType.FLUSH), "proposal": is_type(FrameType.PROPOSE)}
    active_active.wire.cut_at(conditions.get(lost) or answers_proposal(active_active.wire), delivered=False)
    await grow_both(active_active)
    await active_active.quiet()
    assert not active_active.wire.up
    seen = max(served(dead), served(survivor))
    assert seen == (NEW if lost == "vote" else OLD)
    await dead.crash()
    await wait_until(
        lambda: failover_state.is_standalone(survivor.replica) and not survivor.replica.is_in_doubt, what="the takeover"
    )
    assert served(survivor) >= seen and await write(survivor, seen // BLOCK - 1, "alone")
    await dead.start()
    await active_active.connect()
    await until_served(active_active, NEW)
    await active_active.until_failover_ready()
    assert await are_equal(active_active) and await read(dead, seen // BLOCK - 1) == "alone"


async def test_write_forwarded_to_the_added_range_waits_for_the_leaders_commit(active_active: ActiveActive) -> None:
    a = active_active.a
    b = active_active.b
    await grow_both(active_active)
    await active_active.until_proposed()
    a.state_dir.running.clear()
    await wait_until(lambda: served(b) == NEW, what="the commit at the S-VOL")
    writing = asyncio.create_task(write(b, LAST, "early"))
    await active_active.quiet()
    assert served(a) == OLD
    a.state_dir.running.set()
    assert await writing and a.stored(LAST) == "early"


async def test_armed_quorum_pair_grows_and_stays_split(pair: Pair) -> None:
    await pair.arm()
    assert await pair.a.write(0, "since the split")
    await grow_both(pair)
    await until_served(pair, NEW)
    await pair.until(PairState.PSUS)
    assert await pair.a.write(LAST, "last")
    await pair.b.claim()
    await pair.until(PairState.PAIR)
    assert await are_equal(pair) and await pair.b.read(LAST) == "last"


async def test_suspended_pair_grows_after_its_resync(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut()
    await grow_both(pair)
    await pair.connect()
    assert pair.a.replica.state is PairState.PSUE and served(pair.a) == served(pair.b) == OLD
    await pair.recover()
    await until_served(pair, NEW)


async def test_only_volumes_of_equal_size_are_paired_and_a_delete_serves_the_whole_volume(pair: Pair) -> None:
    await pair.a.grow(NEW)
    assert served(pair.a) == NEW and await refusal(pair.a.do(PairVerb.CREATE)) is Refusal.VOLUMES_DIFFER
    await pair.b.grow(NEW)
    await pair.mirror()
    await pair.b.grow(2 * NEW)
    assert served(pair.b) == NEW
    await pair.a.do(PairVerb.DELETE)
    assert (served(pair.a), served(pair.b)) == (NEW, 2 * NEW)


async def test_growth_of_a_split_pair_starts_again_after_the_peer_has_lost_power(pair: Pair) -> None:
    a = pair.a
    b = pair.b
    await pair.arm()
    await grow_both(pair)
    await a.disk.volume.write(OLD, b"x" * (NEW - OLD))
    b.disk.volume.hold("write")
    await b.disk.volume.until_held("write")
    a.disk.volume.hold("read")
    b.disk.volume.release("write")
    await wait_until(lambda: a.control.growth.copied_to > OLD, what="the first chunk")
    pair.wire.cut()
    await b.disk.volume.unmap(OLD, NEW - OLD)  # it was not flushed
    await pair.connect()
    a.disk.volume.release("read")
    await until_served(pair, NEW)
    assert await are_equal(pair)


async def grow_alone(site: Site) -> None:
    await site.grow(NEW)
    await site.control.growth.grow_alone(NEW)


@pytest.mark.parametrize("victim", ["a", "b"])
async def test_survivor_grows_alone_and_the_peer_serves_only_with_the_new_size(
    active_active: ActiveActive, victim: str
) -> None:
    dead, survivor = (active_active.a, active_active.b) if victim == "a" else (active_active.b, active_active.a)
    await dead.crash()
    await wait_until(lambda: survivor.control.growth.can_grow_alone, what="the takeover")
    await grow_alone(survivor)
    await survivor.crash()
    await survivor.start()
    assert served(survivor) == NEW
    await dead.start()
    await active_active.connect()
    await wait_until(lambda: dead.replica.record.may_lack_data(dead.identity.serial), what="the handshake")
    assert not (dead.replica.is_connected or survivor.replica.is_connected)
    assert await write(survivor, LAST, "alone")
    await dead.grow(NEW)
    await dead.disk.volume.write(OLD, b"x" * (NEW - OLD))
    await active_active.until_failover_ready()
    assert served(dead) == NEW and await are_equal(active_active) and await read(dead, LAST) == "alone"


async def test_s_vol_does_not_grow_alone(pair: Pair) -> None:
    await pair.mirror()
    await pair.disconnect()
    await grow_alone(pair.b)
    assert served(pair.b) == OLD


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
async def test_growth_alone_does_not_outrank_a_takeover_at_the_partitioned_peer(pair: Pair, source: Side) -> None:
    a = pair.a
    b = pair.b
    await pair.mirror()
    await pair.disconnect()
    await b.do(PairVerb.TAKEOVER)
    await grow_alone(a)
    assert await a.write(LAST, "at a") and await b.write(0, "at b")
    await pair.connect()
    assert a.replica.role is PairRole.S_VOL and divergence.is_split_brain(b.replica) and served(b) == OLD
    await b.grow(NEW)
    await until_served(pair, NEW)
    await pair.quiet()
    await b.do(PairVerb.RECOVER, good_side=source, force=True)
    await pair.until(PairState.PAIR)
    assert await are_equal(pair) and (b.stored(LAST) == "at a") is (source is Side.S_VOL)


async def test_split_pair_that_has_grown_alone_grows_again_and_copies_both_ranges(pair: Pair) -> None:
    await pair.arm()
    await pair.disconnect()
    await grow_alone(pair.a)
    await pair.b.grow(NEW)
    await pair.b.disk.volume.write(OLD, b"x" * (NEW - OLD))
    await pair.connect()
    await grow_both(pair, 2 * NEW)
    await until_served(pair, 2 * NEW)
    await pair.b.claim()
    await pair.until(PairState.PAIR)
    assert await are_equal(pair)
