"""A bad block of an active/passive replica is repaired from the peer, by a host's read and by a verify."""

from collections.abc import AsyncIterator

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure
from target.replication.replica import record_changes
from tests.support.two_sites.array import BLOCK, REGIONS, block
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

PAGE_BYTES = 4096
BAD_OFFSET = REGION_BYTES + PAGE_BYTES
LAST_OFFSET = (REGIONS - 1) * REGION_BYTES


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        assert await pair.a.write(BAD_OFFSET // BLOCK, "good")
        yield pair


@pytest.mark.parametrize("name", ["a", "b"])
async def test_host_gets_a_bad_block_from_the_peer(pair: Pair, name: str) -> None:
    site = pair.site(name)
    site.disk.volume.unreadable.add(BAD_OFFSET)
    assert bytes(await site.volume.read(BAD_OFFSET, PAGE_BYTES)).startswith(b"good")
    assert not site.disk.volume.unreadable


@pytest.mark.parametrize("cause", ["split", "link loss", "mismatch"])
async def test_host_gets_no_block_from_a_peer_that_may_differ(pair: Pair, cause: str) -> None:
    if cause == "split":
        await pair.split()
    elif cause == "link loss":
        pair.wire.cut_at(lambda frame: frame.type is FrameType.READ, delivered=False)
    else:
        await record_changes.save_mismatches(pair.a.replica, lambda record: ((REGION_BYTES, 2 * REGION_BYTES),))
    pair.a.disk.volume.unreadable.add(BAD_OFFSET)
    with pytest.raises(MediumFailure):
        await pair.a.volume.read(BAD_OFFSET, PAGE_BYTES)


@pytest.mark.parametrize("name", ["a", "b"])
async def test_verify_repairs_a_bad_block_but_not_the_difference_beside_it(pair: Pair, name: str) -> None:
    site = pair.site(name)
    site.disk.volume.unreadable.add(BAD_OFFSET)
    await site.disk.volume.write(REGION_BYTES, block("other"))
    progress = pair.a.control.verify()
    await pair.quiet()
    assert (progress.abort_reason, progress.compared, progress.differing) == ("", REGIONS, 1)
    assert not site.disk.volume.unreadable
    assert [site.stored(offset // BLOCK) for offset in (BAD_OFFSET, REGION_BYTES)] == ["good", "other"]


async def test_verify_continues_after_a_block_that_is_bad_at_both_sites(pair: Pair) -> None:
    for site in (pair.a, pair.b):
        site.disk.volume.unreadable.add(BAD_OFFSET)
    await pair.b.disk.volume.write(LAST_OFFSET, block("other"))
    progress = pair.a.control.verify()
    await pair.quiet()
    assert f"at offset {REGION_BYTES}" in progress.abort_reason
    assert progress.compared == REGIONS - 1
    assert pair.a.replica.record.mismatches == ((LAST_OFFSET, LAST_OFFSET + REGION_BYTES),)


@pytest.mark.parametrize("name", ["a", "b"])
async def test_verify_keeps_the_snapshot_of_the_bad_blocks_that_it_repairs(pair: Pair, name: str) -> None:
    site = pair.site(name)
    volume = site.identity.volume_name
    number = await site.array.snapshots.create([volume], volume, "before")
    site.disk.volume.unreadable.update((BAD_OFFSET, BAD_OFFSET + 2 * PAGE_BYTES))
    pair.a.control.verify()
    await pair.quiet()
    assert not site.disk.volume.unreadable
    assert bytes(await site.array.snapshots.get_snapshots(volume).read(number, BAD_OFFSET, BLOCK)) == block("good")
