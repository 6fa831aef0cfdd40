"""Block devices as volumes, on loop devices: what the kernel does for a file is done otherwise for them."""

import os
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.volume import AtomicVolume, DirectVolume, Extent
from target.volumes.device_volume import DeviceVolume
from target.volumes.file_volume import FileVolume
from tests.support.loop_device import LOOP_BYTES, AttachLoop

SIZE = LOOP_BYTES


@pytest.mark.parametrize("thin", [True, False])
async def test_what_is_unmapped_reads_as_zeros(attach_loop: AttachLoop, tmp_path: Path, thin: bool) -> None:
    volume = FileVolume.open(attach_loop(), thin=thin)
    assert volume.size_bytes == SIZE
    await volume.write(0, b"x" * 65536)
    await volume.write(SIZE - 512, b"e" * 512, fua=True)
    await volume.flush()
    assert (tmp_path / "disk.img").read_bytes()[:65536] == b"x" * 65536
    for offset, length in ((4096, 8192), (20480 + 512, 1024)):
        await volume.unmap(offset, length)
    await volume.flush()
    expected = bytearray(b"x" * 65536)
    expected[4096:12288], expected[20992:22016] = bytes(8192), bytes(1024)
    assert await volume.read(0, 65536) == expected == (tmp_path / "disk.img").read_bytes()[:65536]
    assert await volume.block_status(0, SIZE) == [Extent(0, SIZE, is_mapped=True)]
    await volume.close()


async def test_unmap_of_a_device_that_cannot_writes_zeros(
    attach_loop: AttachLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = FileVolume.open(attach_loop())
    monkeypatch.setattr(volume, "_can_unmap", False)
    await volume.write(0, b"x" * 8192)
    await volume.unmap(512, 4096)
    assert await volume.read(0, 8192) == b"x" * 512 + bytes(4096) + b"x" * 3584
    await volume.close()


async def test_a_device_in_use_is_refused(attach_loop: AttachLoop) -> None:
    """A mount holds the device exclusively, and so does this descriptor."""
    device = attach_loop()
    descriptor = os.open(device, os.O_RDONLY | os.O_EXCL)
    for read_only in (False, True):
        with pytest.raises(UserError, match=f"block device {device}: in use: mounted"):
            FileVolume.open(device, read_only=read_only)
    os.close(descriptor)
    volume = FileVolume.open(device)
    with pytest.raises(UserError, match="in use"):
        FileVolume.open(device)
    await volume.close()


async def test_its_size_is_the_devices_or_less(attach_loop: AttachLoop) -> None:
    device = attach_loop()
    with pytest.raises(UserError, match=f"{device}: it has {SIZE} bytes, not the {2 * SIZE} of the volume"):
        FileVolume.open(device, 2 * SIZE, create=True)
    volume = FileVolume.open(device, SIZE // 2, create=True)
    assert volume.size_bytes == SIZE // 2 and volume.file_bytes() == SIZE
    with pytest.raises(UserError, match=f"{device}: cannot grow from {SIZE} to {2 * SIZE} bytes"):
        await volume.grow(2 * SIZE)
    await volume.grow(SIZE)
    assert await volume.read(SIZE - 512, 512) == bytes(512)
    await volume.close()


async def test_its_blocks_are_not_smaller_than_the_devices(attach_loop: AttachLoop) -> None:
    device = attach_loop("--sector-size", "4096")
    with pytest.raises(UserError, match=f"{device}: its block size is 4096, not 512; set block=4096"):
        FileVolume.open(device)
    volume = FileVolume.open(device, block_length=4096)
    await volume.unmap(4096, 4096)
    await volume.close()


async def test_its_identity_lasts(attach_loop: AttachLoop) -> None:
    """Whatever number the device has today."""
    device, second = attach_loop(), attach_loop("--offset", "1048576")
    identities = []
    for path in (device, second, device):
        volume = FileVolume.open(path)
        identities.append(volume.volume_id)
        await volume.close()
    assert identities[0] == identities[2] != identities[1]
    again = FileVolume.open(attach_loop())
    assert again.path != device and again.volume_id == identities[0]
    await again.close()


async def test_it_offers_no_atomic_writes(attach_loop: AttachLoop) -> None:
    """Their log would lie beside it, in /dev, which is gone with the power."""
    stored = FileVolume.open(attach_loop())
    volume = DeviceVolume(stored)
    assert isinstance(volume, DirectVolume) and not isinstance(volume, AtomicVolume)
    await volume.write(0, b"x" * 512)
    assert await volume.read(0, 512) == b"x" * 512 and volume.size_bytes == SIZE
    await volume.close()


def test_a_device_that_is_missing_is_not_made() -> None:
    """A file in /dev would lie in memory."""
    with pytest.raises(UserError, match="block device /dev/mapper/missing-pairvol: no such device"):
        FileVolume.open("/dev/mapper/missing-pairvol", SIZE, create=True)
    assert not Path("/dev/mapper/missing-pairvol").exists()
