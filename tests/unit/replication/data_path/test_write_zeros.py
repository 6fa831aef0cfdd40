"""WRITE SAME with zeros and without UNMAP: the blocks take space on both replicas, but no data crosses the link."""

from collections.abc import AsyncIterator
from typing import cast

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairVerb
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Extent
from target.scsi.commands import provisioning
from target.snapshots.snapshot_volume import SnapshotVolume
from tests.support.two_sites.array import BLOCK, REGIONS, Site
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

SIZE_BYTES = REGIONS * REGION_BYTES
OLD = b"o" * REGION_BYTES
ZEROED = OLD[:BLOCK].ljust(SIZE_BYTES, b"\0")


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setattr(provisioning, "UNMAP_PIECE_BYTES", 5 * REGION_BYTES)
    async with Pair(quorum=False) as pair:
        await pair.a.disk.volume.write(0, OLD)
        yield pair


async def zero(site: Site) -> None:
    """Zero all blocks but the first."""
    cdb = build_command("WRITE SAME(16)", lba=1, blocks=SIZE_BYTES // BLOCK - 1).cdb
    assert (await execute(site, cdb, bytes(BLOCK))).status is ScsiStatus.GOOD


async def check_zeroed(*sites: Site) -> None:
    for site in sites:
        assert site.disk.volume.contents() == ZEROED
        assert await site.disk.volume.block_status(0, SIZE_BYTES) == [Extent(0, SIZE_BYTES, True)]


async def test_zeros_are_mirrored_without_data(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.delivered.clear()
    await zero(pair.a)
    await check_zeroed(pair.a, pair.b)
    assert sum(len(frame.payload) for frame in pair.wire.delivered) < BLOCK


async def test_zeros_are_written_to_an_unpaired_volume(pair: Pair) -> None:
    await zero(pair.a)
    await check_zeroed(pair.a)


async def test_snapshots_keep_the_old_data(pair: Pair) -> None:
    await pair.mirror()
    sites = (pair.a, pair.b)
    name = pair.a.identity.volume_name
    numbers = [await site.array.snapshots.create([name], name, "nightly") for site in sites]
    await zero(pair.a)
    await check_zeroed(*sites)
    for site, number in zip(sites, numbers, strict=True):
        assert await cast(SnapshotVolume, site.replica.volume).chain.read(number, 0, len(OLD)) == OLD


@pytest.mark.parametrize("name", ["a", "b"])
async def test_zeros_written_to_a_split_pair_are_marked_out_of_sync(pair: Pair, name: str) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.quiet()
    await zero(site := pair.site(name))
    await check_zeroed(site)
    assert len(site.replica.dirty) == REGIONS
