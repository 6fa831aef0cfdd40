"""The snapshots of a replica get a bad block from the peer, but never data that is newer than they are."""

from collections.abc import AsyncIterator

import pytest

from storage_model.pair.states import PairState
from target.replication.replica import record_changes
from target.snapshots.interfaces import RegionLost
from tests.support.cdbs import read_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import Pair, active_active_pair

pytestmark = pytest.mark.sample("one case")

BAD_LBA = 8


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        yield pair


async def break_block_of_snapshot(pair: Pair, site: Site) -> int:
    """Take a snapshot at ``site``, whose disk then cannot read the block with "old". Return its number."""
    assert await pair.a.write(BAD_LBA, "old")
    name = site.identity.volume_name
    number = await site.array.snapshots.create([name], name, "s")
    site.disk.volume.fail("read", at=BAD_LBA * BLOCK)
    return number


async def read_snapshot(site: Site, number: int) -> bytes:
    chain = site.array.snapshots.get_snapshots(site.identity.volume_name)
    return bytes(await chain.read(number, BAD_LBA * BLOCK, BLOCK))[:3]


@pytest.mark.parametrize("name", ["a", "b"])
async def test_snapshot_reads_a_bad_block_from_the_peer(pair: Pair, name: str) -> None:
    number = await break_block_of_snapshot(pair, site := pair.site(name))
    assert await read_snapshot(site, number) == b"old"


@pytest.mark.parametrize(("name", "lba"), [("a", BAD_LBA), ("a", 0), ("b", 0)])
async def test_write_first_copies_a_bad_block_from_the_peer(pair: Pair, name: str, lba: int) -> None:
    number = await break_block_of_snapshot(pair, site := pair.site(name))
    assert await pair.a.write(lba, "new")
    await pair.split()
    assert await read_snapshot(site, number) == b"old"


async def test_s_vol_loses_a_bad_block_that_the_p_vol_has_already_overwritten(pair: Pair) -> None:
    number = await break_block_of_snapshot(pair, pair.b)
    assert await pair.a.write(BAD_LBA, "new")
    with pytest.raises(RegionLost):
        await read_snapshot(pair.b, number)
    assert pair.b.replica.state is PairState.PAIR


async def test_peer_that_may_differ_is_not_read(pair: Pair) -> None:
    number = await break_block_of_snapshot(pair, pair.a)
    await record_changes.save_mismatches(pair.a.replica, lambda record: ((0, 1 << 16),))
    with pytest.raises(RegionLost):
        await read_snapshot(pair.a, number)


async def test_hung_disk_of_the_peer_does_not_hold_the_write(pair: Pair) -> None:
    await break_block_of_snapshot(pair, pair.a)
    pair.b.disk.volume.hold("read")
    assert await pair.a.write(0, "new")
    pair.b.disk.volume.release()


@pytest.mark.parametrize("name", ["a", "b"])
async def test_read_repair_keeps_the_snapshot(name: str) -> None:
    async with active_active_pair() as pair:
        number = await break_block_of_snapshot(pair, site := pair.site(name))
        assert bytes((await execute(site, read_cdb(8, 8))).data_in)[:3] == b"old"
        await pair.split()
        assert await read_snapshot(site, number) == b"old"
