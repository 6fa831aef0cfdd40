"""The search for data is exact in a sparse volume, and bounded in a device."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from storage_model.volume import MAX_STATUS_EXTENTS, Extent
from target.replication.resync.data_scan import MAX_SCAN_BYTES, Content, has_data, scan_content
from target.volumes.file_volume import FileVolume
from tests.support.fake_disk import FakeDisk

pytestmark = pytest.mark.sample("one case")

SIZE = 1 << 40
BETWEEN_SAMPLES = (8 << 20) + (128 << 10)


class Device(FakeDisk):
    """A volume that reports no holes."""

    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return [Extent(offset_bytes, length_bytes, is_mapped=True)]


async def test_one_block_anywhere_in_a_sparse_file_is_found_and_zeros_are_not_data(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "disk", SIZE, create=True)
    try:
        await volume.write(4096, bytes(1 << 20))
        assert not await has_data(volume)
        await volume.write(SIZE // 4096 // 3 * 4096, b"\1".rjust(512, b"\0"))
        assert await has_data(volume)
    finally:
        await volume.close()


@pytest.mark.parametrize("offset", [None, 1 << 20, (1 << 30) - 512])
async def test_device_is_sampled_at_both_ends(offset: int | None) -> None:
    device = Device(1 << 30, 512)
    if offset is not None:
        await device.write(offset, b"\1" * 512)
    assert await has_data(device) is (offset is not None)
    assert sum(call.length_bytes for call in device.calls_of("read")) <= 20 << 20


@pytest.mark.parametrize(
    ("size_bytes", "offset", "expected"),
    [
        (64 << 20, None, Content.EMPTY),
        (64 << 20, BETWEEN_SAMPLES, Content.DATA),
        (2 * MAX_SCAN_BYTES, BETWEEN_SAMPLES, Content.UNKNOWN),
        (2 * MAX_SCAN_BYTES, 0, Content.DATA),
    ],
)
async def test_device_is_empty_only_if_all_of_it_was_read(
    size_bytes: int, offset: int | None, expected: Content
) -> None:
    device = Device(size_bytes, 512)
    if offset is not None:
        await device.write(offset, b"\1" * 512)
    assert await scan_content(device) is expected


@pytest.mark.parametrize(("offset", "expected"), [(None, Content.UNKNOWN), ((64 << 20) - 512, Content.DATA)])
async def test_device_that_is_too_slow_to_read_completely_is_only_sampled(
    offset: int | None, expected: Content
) -> None:
    device = Device(64 << 20, 512)
    if offset is not None:
        await device.write(offset, b"\1" * 512)
    assert await scan_content(device, is_overdue=lambda: len(device.calls_of("read")) >= 2) is expected
    assert sum(call.length_bytes for call in device.calls_of("read")) <= 22 << 20
