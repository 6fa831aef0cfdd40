"""A long UNMAP of a pair that has a block device at one site."""

from collections.abc import Callable

import pytest

from pairvol.testing import ActiveActivePair
from storage_model.volume import UNMAP_PIECE_BYTES
from target.snapshots.snapshot_volume import SnapshotVolume
from target.volumes.file_volume import FileVolume

VOLUME_BYTES = 8 * UNMAP_PIECE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("slow_site", ["a", "b"])
def test_slow_store_at_either_site_gets_one_piece_at_a_time(
    active_active_pair_factory: Callable[..., ActiveActivePair], monkeypatch: pytest.MonkeyPatch, slow_site: str
) -> None:
    """The watchdog and the link time each unmap of the store."""
    sites = active_active_pair_factory(size=str(VOLUME_BYTES))
    volume = getattr(sites, slow_site).pairs[0].replica.volume
    assert isinstance(volume, SnapshotVolume) and isinstance(volume.backing, FileVolume)
    volume.backing._zeroing.is_unmap_proportional = True

    lengths = []
    unmap = volume.backing.unmap

    async def record(offset_bytes: int, length_bytes: int) -> None:
        lengths.append(length_bytes)
        await unmap(offset_bytes, length_bytes)

    monkeypatch.setattr(volume.backing, "unmap", record)
    host = sites.a.device()
    for lba in range(0, VOLUME_BYTES // 512, UNMAP_PIECE_BYTES // 512):
        host.write(lba, b"x" * 512)

    host.unmap(0, VOLUME_BYTES // 512)
    assert lengths == [UNMAP_PIECE_BYTES] * 8
