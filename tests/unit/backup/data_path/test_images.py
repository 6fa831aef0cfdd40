"""The search for the data of an image."""

from hypothesis import given
from hypothesis import strategies as st

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.backup.data_path.images import VolumeImage
from target.volumes.memory_volume import MemoryVolume

REGIONS = 200
SIZE_BYTES = REGIONS * REGION_BYTES - 512


class Store(MemoryVolume):
    """A store that returns ``count`` extents, whatever the caller needs."""

    count = 1

    async def block_status(self, offset_bytes, length_bytes, limit):
        return await super().block_status(offset_bytes, length_bytes, self.count)


@given(st.lists(st.integers(0, SIZE_BYTES // 512 - 2), max_size=12), st.sampled_from([1, 2, 3, 100]))
async def test_scan_finds_all_data_and_skips_long_holes(blocks, count):
    store = Store(SIZE_BYTES)
    store.count = count
    for block in blocks:
        await store.write(block * 512, b"x" * 1024)

    runs = await VolumeImage(SIZE_BYTES, store).scan(range(REGIONS))

    found = [region for first, end in runs for region in range(first, end)]
    assert found == sorted(set(found))
    assert set(found) >= {each * 512 // REGION_BYTES for block in blocks for each in (block, block + 1)}
    assert len(found) <= 16 * len(blocks) + 1
