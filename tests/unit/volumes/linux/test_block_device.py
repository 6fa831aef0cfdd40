"""Volumes backed by block devices, tested on loop devices."""

import asyncio
import os
import threading
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.volume import Extent
from target.snapshots.chain import SnapshotChain
from target.snapshots.memory_store import MemorySideFiles
from target.snapshots.snapshot_volume import SnapshotVolume
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from tests.support.loop_device import LOOP_BYTES, AttachLoop, MakeDevice, memory_devices  # noqa: F401 - a fixture

SIZE = LOOP_BYTES


@pytest.mark.parametrize("is_thin", [True, False])
async def test_unmapped_blocks_read_as_zeros(attach_loop: AttachLoop, tmp_path: Path, is_thin: bool) -> None:
    volume = FileVolume.open(attach_loop(), is_thin=is_thin)
    assert volume.size_bytes == SIZE
    await volume.write(0, b"x" * 65536)
    await volume.write(SIZE - 512, b"e" * 512, fua=True)
    await volume.flush()
    assert (tmp_path / "disk.img").read_bytes()[:65536] == b"x" * 65536
    for offset, length in ((4096, 8192), (20480 + 512, 1024)):
        await volume.unmap(offset, length)
    await volume.flush()
    expected = bytearray(b"x" * 65536)
    expected[4096:12288] = bytes(8192)
    expected[20992:22016] = bytes(1024)
    assert await volume.read(0, 65536) == expected == (tmp_path / "disk.img").read_bytes()[:65536]
    assert await volume.block_status(0, SIZE) == [Extent(0, SIZE, is_mapped=True)]
    await volume.close()


async def test_unmap_writes_zeros_if_the_device_cannot_discard(
    attach_loop: AttachLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = FileVolume.open(attach_loop())
    monkeypatch.setattr(volume._zeroing, "_can_unmap", False)
    await volume.write(0, b"x" * 8192)
    await volume.unmap(512, 4096)
    assert await volume.read(0, 8192) == b"x" * 512 + bytes(4096) + b"x" * 3584
    await volume.close()


async def test_a_device_in_use_is_refused(attach_loop: AttachLoop) -> None:
    """O_EXCL claims the device in the same way as a mount."""
    device = attach_loop()
    descriptor = os.open(device, os.O_RDONLY | os.O_EXCL)
    for read_only in (False, True):
        with pytest.raises(UserError, match=f"block device {device}: in use by a program"):
            FileVolume.open(device, read_only=read_only)
    os.close(descriptor)
    volume = FileVolume.open(device)
    with pytest.raises(UserError, match="in use"):
        FileVolume.open(device)
    await volume.close()


async def test_volume_cannot_be_larger_than_the_device(attach_loop: AttachLoop) -> None:
    device = attach_loop()
    with pytest.raises(UserError, match=f"{device}: it has {SIZE} bytes, not the {2 * SIZE} of the volume"):
        FileVolume.open(device, 2 * SIZE, create=True)
    volume = FileVolume.open(device, SIZE // 2, create=True)
    assert volume.size_bytes == SIZE // 2 and volume.file.file_bytes() == SIZE
    with pytest.raises(UserError, match=f"{device}: cannot grow from {SIZE} to {2 * SIZE} bytes"):
        await volume.grow(2 * SIZE)
    await volume.grow(SIZE)
    assert await volume.read(SIZE - 512, 512) == bytes(512)
    await volume.close()


async def test_block_length_cannot_be_smaller_than_the_sector_size(attach_loop: AttachLoop) -> None:
    device = attach_loop("--sector-size", "4096")
    with pytest.raises(UserError, match=f"{device}: its block size is 4096, not 512; add the volume with --block 4096"):
        FileVolume.open(device)
    volume = FileVolume.open(device, block_length=4096)
    await volume.unmap(4096, 4096)
    await volume.close()


async def test_volume_id_does_not_depend_on_the_device_number(attach_loop: AttachLoop) -> None:
    device = attach_loop()
    second = attach_loop("--offset", "1048576")
    identities = []
    for path in (device, second, device):
        volume = FileVolume.open(path)
        identities.append(volume.volume_id)
        await volume.close()
    assert identities[0] == identities[2] != identities[1]
    again = FileVolume.open(attach_loop())
    assert again.path != device and again.volume_id == identities[0]
    await again.close()


async def test_device_does_not_support_atomic_writes(attach_loop: AttachLoop) -> None:
    """The log would be next to the device in /dev, which does not survive a power failure."""
    stored = FileVolume.open(attach_loop())
    chain = SnapshotChain("device", stored, MemorySideFiles())
    volume = SnapshotVolume(stored, chain)
    assert volume.has_fast_path and not volume.has_atomic_writes
    await volume.write(0, b"x" * 512)
    assert await volume.read(0, 512) == b"x" * 512 and volume.size_bytes == SIZE
    await volume.close()


def test_missing_device_is_not_created_as_a_file() -> None:
    """A file in /dev would be in memory."""
    with pytest.raises(UserError, match="block device /dev/mapper/missing-pairvol: no such device"):
        FileVolume.open("/dev/mapper/missing-pairvol", SIZE, create=True)
    assert not Path("/dev/mapper/missing-pairvol").exists()


async def test_no_io_runs_on_the_event_loop_during_a_discard(
    attach_loop: AttachLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the device hangs, even a read with RWF_NOWAIT would wait for the discard, and so freeze the array."""
    volume = FileVolume.open(attach_loop())
    await volume.write(SIZE - 4096, b"x" * 4096)
    has_recovered = threading.Event()
    monkeypatch.setattr(volume._zeroing, "_punch_hole", lambda *_: has_recovered.wait(30))

    discard = asyncio.create_task(volume.unmap(0, 4096))
    await asyncio.sleep(0)
    with monkeypatch.context() as patched:
        patched.setattr(file_system, "read_cached", None)  # a call would raise TypeError
        assert volume.read_now(SIZE - 4096, 4096) is None
        assert not volume.readv_now(SIZE - 4096, [memoryview(bytearray(4096))])
        assert await volume.read(SIZE - 4096, 4096) == b"x" * 4096

    has_recovered.set()
    await discard
    assert volume.read_now(SIZE - 4096, 4096) == b"x" * 4096
    await volume.close()


def count_written_sectors(device: Path) -> int:
    return int(Path("/sys/block", device.name, "stat").read_text().split()[6])


async def test_unmap_of_a_full_volume_does_not_fill_a_device_without_write_zeroes(make_device: MakeDevice) -> None:
    device = make_device(8, can_zero=False)
    volume = FileVolume.open(device, is_thin=False)
    written = count_written_sectors(device)
    await volume.unmap(0, volume.size_bytes)
    await volume.close()
    assert count_written_sectors(device) == written


async def test_miss_on_the_event_loop_sends_the_device_no_request(attach_loop: AttachLoop) -> None:
    """Such a request would wait if the queue of a hung device were full."""
    device = attach_loop()
    volume = FileVolume.open(device)
    volume.file.cache.evict(0, SIZE)
    assert volume.read_now(SIZE // 2, 4096) is None
    assert not volume.readv_now(SIZE // 2, [memoryview(bytearray(4096))])
    assert not volume.file.cache.has_partial_pages(SIZE // 2, 512)
    assert volume.file.cache._count_missing_pages(SIZE // 2, 4096) != 0

    await volume.read(SIZE // 2, 4096)
    assert volume.read_now(SIZE // 2, 4096) == bytes(4096)
    await volume.close()
