"""Resyncs that could overwrite the better data."""

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, Refusal
from storage_model.protocol.link_frames import PeerStatusFlag
from target.replication.control.pair import find_resync_objection
from target.replication.replica import record_changes
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.pairs import Pair

LBA = 3 * REGION_BYTES // BLOCK


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize(("written_lba", "kept"), [(LBA + 1, [block("right")]), (0, [])])
async def test_claim_that_overwrites_a_mismatch_keeps_it_in_a_snapshot(
    claimant: str, written_lba: int, kept: list[bytes]
) -> None:
    async with Pair() as pair:
        await pair.arm()
        await pair.b.disk.volume.write(LBA * BLOCK, block("right"))
        for replica in pair.replicas:
            await record_changes.save_mismatches(replica, lambda record: ((LBA * BLOCK, LBA * BLOCK + REGION_BYTES),))
        assert await pair.a.write(written_lba, "since the split")
        await pair.site(claimant).claim()
        await pair.until(PairState.PAIR)
        await pair.quiet()
        assert pair.b.stored(LBA) == ("" if kept else "right")
        snapshots = pair.b.array.snapshots
        chain = snapshots.get_snapshots(pair.b.identity.volume_name)
        assert [await chain.read(each.number, LBA * BLOCK, BLOCK) for each in snapshots.table.list_records()] == kept


async def test_replica_that_a_peer_on_0_2_0_distrusts_is_no_source() -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        pair.a.replica.peer.objections = PeerStatusFlag.SUSPECT
        assert find_resync_objection(pair.a.replica, is_source=False) is Refusal.SUSPECT
        assert find_resync_objection(pair.a.replica, is_source=True) is None
