"""If only one replica has had a foreign write, hosts get the other replica's version of each mismatch."""

from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairState, PairVerb
from storage_model.protocol.copy_frames import StoreReport
from storage_model.volume import MediumFailure
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.hosts import read, write
from tests.support.two_sites.pairs import Pair, active_active_pair

pytestmark = pytest.mark.sample("one case")

BAD_LBA = 2 * REGION_BYTES // BLOCK


def passive_pair():
    pair = Pair(FenceLevel.NEVER, quorum=False)
    pair.enable_fast_path()
    return pair


async def verify(pair, *changed):
    """Run a verify while the stores of the sites ``changed`` report a foreign write."""
    with patch.object(type(pair.a.replica.store), "is_doubted", lambda store: store in stores):
        stores = [site.replica.store for site in changed]
        pair.a.control.verify()
        await pair.quiet()


async def damage(pair, site):
    await pair.quiet()
    assert await write(pair.a, BAD_LBA - 1, "before")
    assert await write(pair.a, BAD_LBA, "good")
    await site.disk.volume.write(BAD_LBA * BLOCK, block("foreign"))


async def change_p_vol(pair):
    await pair.mirror()
    await damage(pair, pair.a)
    await verify(pair, pair.a)


async def assert_read_fails(site):
    with pytest.raises(MediumFailure, match="another program"):
        await site.volume.read(BAD_LBA * BLOCK, BLOCK)
    assert await read(site, BAD_LBA - 1) == "before"


@pytest.mark.parametrize("changed", ["a", "b"])
async def test_both_active_sites_return_the_data_of_the_unchanged_replica(changed):
    async with active_active_pair() as pair:
        await damage(pair, pair.site(changed))
        await verify(pair, pair.site(changed))
        assert [await read(site, BAD_LBA) for site in (pair.a, pair.b)] == ["good", "good"]


@pytest.mark.parametrize("changed", ["", "ab"], ids=["neither", "both"])
async def test_p_vol_counts_unless_only_one_replica_was_changed(changed):
    async with active_active_pair() as pair:
        await damage(pair, pair.b)
        await verify(pair, *map(pair.site, changed))
        assert [await read(site, BAD_LBA) for site in (pair.a, pair.b)] == ["good", "good"]
        assert not pair.a.replica.current.changed_serial


async def test_p_vol_counts_if_the_peer_has_the_previous_release():
    class NoReport:
        CHANGED = UNCHANGED = UNKNOWN = StoreReport.UNKNOWN

    async with passive_pair() as pair:
        with patch("target.replication.data_path.comparison.StoreReport", NoReport):
            await change_p_vol(pair)
        assert pair.a.replica.record.mismatches and not pair.a.replica.current.withheld


async def test_foreign_write_of_equal_data_is_not_blamed_for_a_later_mismatch():
    async with passive_pair() as pair:
        await pair.mirror()
        await verify(pair, pair.a)
        await damage(pair, pair.b)
        await verify(pair)
        assert await read(pair.a, BAD_LBA) == "good"


async def test_changed_p_vol_combines_its_data_with_the_peers_and_reports_no_hole():
    async with passive_pair() as pair:
        await pair.mirror()
        await damage(pair, pair.a)
        await pair.a.disk.volume.unmap(BAD_LBA * BLOCK, REGION_BYTES)
        await verify(pair, pair.a)

        volume = pair.a.volume
        assert bytes(await volume.read((BAD_LBA - 1) * BLOCK, 2 * BLOCK)) == block("before") + block("good")
        assert volume.read_now(BAD_LBA * BLOCK, BLOCK) is None
        assert not volume.submit_reads([(BAD_LBA * BLOCK, BLOCK)], print)
        assert (await volume.block_status(BAD_LBA * BLOCK, BLOCK))[0].is_mapped
        assert await read(pair.b, BAD_LBA) == "good"

        assert await write(pair.a, BAD_LBA + 1, "new")
        assert [await read(pair.a, lba) for lba in (BAD_LBA, BAD_LBA + 1)] == ["good", "new"]


async def test_mismatch_stays_withheld_after_another_verify_and_a_restart():
    async with passive_pair() as pair:
        await change_p_vol(pair)
        await verify(pair)
        await pair.a.crash()
        await pair.a.start()
        await pair.connect()
        await pair.recover()
        assert await read(pair.a, BAD_LBA) == "good"


async def test_changed_p_vol_fails_only_the_mismatch_without_its_peer():
    async with passive_pair() as pair:
        await change_p_vol(pair)
        await pair.disconnect()
        await assert_read_fails(pair.a)


async def test_changed_s_vol_fails_only_the_mismatch_after_its_takeover():
    async with passive_pair() as pair:
        await pair.mirror()
        await damage(pair, pair.b)
        await verify(pair, pair.b)
        await pair.disconnect()
        await pair.b.do(PairVerb.TAKEOVER)
        await assert_read_fails(pair.b)


async def test_split_s_vol_supplies_a_mismatch_until_it_misses_a_write_there():
    async with passive_pair() as pair:
        await change_p_vol(pair)
        await pair.split()
        assert await write(pair.a, BAD_LBA - 1, "before")
        assert await read(pair.a, BAD_LBA) == "good"
        assert await write(pair.a, BAD_LBA, "new")
        await assert_read_fails(pair.a)


async def test_split_s_vol_does_not_supply_its_own_writes():
    async with passive_pair() as pair:
        await change_p_vol(pair)
        await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
        assert await write(pair.b, BAD_LBA, "test")
        await assert_read_fails(pair.a)


@pytest.mark.parametrize("is_repaired", [True, False], ids=["repair", "verify"])
async def test_end_of_the_mismatch_ends_the_blame(is_repaired):
    async with passive_pair() as pair:
        await change_p_vol(pair)
        if is_repaired:
            await pair.split()
            await pair.a.do(PairVerb.RESYNC, is_repair=True)
            await pair.until(PairState.PAIR)
        else:
            assert await write(pair.a, BAD_LBA, "new")
            await verify(pair)
        await pair.quiet()
        assert not any(each.record.changed_stores or each.current.withheld for each in pair.replicas)
