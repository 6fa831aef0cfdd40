"""A copy skips the blocks that its source cannot read, reports them at both arrays, and retries them."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import MAX_EXTENTS
from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.protocol.pair_status import PairStatus
from storage_model.volume import MediumFailure, NotReady
from target.replication.replica.unreadable import SKIP_BYTES
from target.testing.harness.waiting import wait_until
from tests.support.health import health_text
from tests.support.two_sites.array import BLOCK, REGIONS, Site
from tests.support.two_sites.pairs import ActiveActive, Pair, refusal

pytestmark = pytest.mark.sample("one case")

SIZE = REGIONS * REGION_BYTES
BAD = REGION_BYTES + 5 * SKIP_BYTES
NEW = b"n" * SIZE
COPIES = pytest.mark.parametrize("is_fetch", [False, True], ids=["to the S-VOL", "to the P-VOL"])


@pytest.fixture(params=[False, True], ids=["active/passive", "active_active"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[Pair]:
    """A split pair in which array A has rewritten the whole volume, and cannot read one block."""
    pair = ActiveActive() if request.param else Pair(quorum=False)
    async with pair:
        await pair.mirror()
        await pair.a.do(PairVerb.SPLIT)
        await pair.a.volume.write(0, NEW)
        pair.a.disk.volume.unreadable = {BAD}
        yield pair


async def start_copy(pair: Pair, is_fetch: bool) -> Site:
    """Start a copy from A to B, and return the array of the P-VOL once the first pass has ended."""
    await (pair.b.do(PairVerb.SWAP_RESYNC) if is_fetch else pair.a.do(PairVerb.RESYNC))
    await until_reported(pair)
    return pair.p_vol


async def until_reported(pair: Pair) -> None:
    await wait_until(lambda: all(each.control.status().unreadable for each in (pair.a, pair.b)), what="the report")


async def until_equal(pair: Pair) -> None:
    await wait_until(lambda: pair.a.replica.state is pair.b.replica.state is PairState.PAIR, what="PAIR")
    assert bytes(await pair.a.disk.volume.read(0, SIZE)) == bytes(await pair.b.disk.volume.read(0, SIZE))
    assert not pair.a.control.status().unreadable and not pair.b.control.status().unreadable


@COPIES
async def test_all_other_blocks_are_copied_and_both_arrays_name_the_bad_one(pair: Pair, is_fetch: bool) -> None:
    await start_copy(pair, is_fetch)
    assert bytes(await pair.b.disk.volume.read(0, SIZE)) == NEW[:BAD] + bytes(SKIP_BYTES) + NEW[BAD + SKIP_BYTES :]
    for site in (pair.a, pair.b):
        status = PairStatus.decode(site.control.status().encode())
        assert (status.state, status.differing_bytes) == (PairState.COPY, REGION_BYTES)
        assert f"4096 bytes at offset {BAD};" in health_text(status)


@COPIES
async def test_only_the_bad_block_fails_for_hosts(pair: Pair, is_fetch: bool) -> None:
    p_vol = await start_copy(pair, is_fetch)
    for start in (BAD - BLOCK, BAD + SKIP_BYTES):
        assert bytes(await p_vol.volume.read(start, BLOCK)) == NEW[:BLOCK]
    for start in (BAD, BAD + SKIP_BYTES - BLOCK):
        with pytest.raises(MediumFailure):
            await p_vol.volume.read(start, BLOCK)
    if is_fetch:
        await pair.disconnect()
        with pytest.raises(NotReady):
            await p_vol.volume.read(BAD, BLOCK)


@COPIES
@pytest.mark.parametrize("repair", ["host write", "unmap", "disk repair"])
async def test_copy_finishes_once_the_block_is_readable(pair: Pair, is_fetch: bool, repair: str) -> None:
    p_vol = await start_copy(pair, is_fetch)
    if repair == "host write":
        await p_vol.volume.write(BAD, b"r" * SKIP_BYTES)
    else:
        if repair == "unmap":
            await p_vol.volume.unmap(REGION_BYTES, REGION_BYTES)
        pair.a.disk.volume.unreadable.clear()
    await until_equal(pair)


@COPIES
async def test_restart_resumes_with_the_region_of_the_bad_block(pair: Pair, is_fetch: bool) -> None:
    p_vol = await start_copy(pair, is_fetch)
    await pair.quiet()
    await p_vol.crash()
    await p_vol.start()
    await pair.connect()
    if not isinstance(pair, ActiveActive):
        await p_vol.do(PairVerb.RECOVER, good_side=Side.S_VOL if is_fetch else Side.P_VOL)
    await until_reported(pair)
    assert p_vol.replica.copy.progress is not None and p_vol.replica.copy.progress.total_regions == 1


async def test_split_is_rejected_while_the_s_vol_lacks_a_block(pair: Pair) -> None:
    await start_copy(pair, is_fetch=False)
    assert await refusal(pair.b.do(PairVerb.SPLIT)) is Refusal.COPYING


async def test_list_is_bounded_and_the_copy_still_completes(pair: Pair) -> None:
    pair.a.disk.volume.unreadable = set(range(0, SIZE, 2 * SKIP_BYTES))
    await start_copy(pair, is_fetch=False)
    assert len(pair.b.control.status().unreadable) == MAX_EXTENTS
    assert bytes(await pair.b.disk.volume.read(SIZE - SKIP_BYTES, SKIP_BYTES)) == NEW[:SKIP_BYTES]
    pair.a.disk.volume.unreadable.clear()
    await until_equal(pair)


async def test_disk_without_a_readable_block_suspends_the_pair(pair: Pair) -> None:
    pair.a.disk.volume.unreadable = set(range(0, SIZE, SKIP_BYTES))
    await pair.a.do(PairVerb.RESYNC)
    copy = pair.a.control.pair.resync.task
    assert copy is not None
    await asyncio.wait([copy], timeout=60)
    assert any(record.state is PairState.PSUE for record in pair.a.disk.records)


@pytest.mark.parametrize("doubt", ["", "unmirrored write", "S-VOL restart", "snapshot"])
async def test_block_is_repaired_after_a_restart_only_if_the_s_vol_is_known_to_be_current(doubt: str) -> None:
    async with Pair(quorum=False) as pair:
        await pair.a.disk.volume.write(0, NEW)
        await pair.mirror()
        await pair.a.volume.write(0, NEW[:BLOCK])  # activates the extent of the bad block
        for site in (pair.a, pair.b) if doubt == "S-VOL restart" else (pair.a,):
            await site.array.restart_cleanly()
        await pair.connect()
        if doubt == "unmirrored write":
            await pair.a.volume.write(BAD, b"u" * SKIP_BYTES)
        elif doubt == "snapshot":
            name = pair.a.identity.volume_name
            await pair.a.array.snapshots.create([name], name, "nightly")
        pair.a.disk.volume.unreadable = {BAD}
        await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
        if doubt:
            await until_reported(pair)
            assert pair.a.replica.state is PairState.COPY and pair.a.disk.volume.unreadable
        else:
            await until_equal(pair)
            assert pair.a.disk.volume.contents() == NEW
