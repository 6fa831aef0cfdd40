"""After a failed or refused call on a real device, reads return what the disk has, with or without the page cache."""

import asyncio
import ctypes
import errno
import mmap
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from storage_model.volume import VolumeError
from target.backup.vault.directory import VaultDirectory
from target.volumes.file_io import file_zeroing
from target.volumes.file_volume import FileVolume
from tests.support import handoff_loop
from tests.support.loop_device import MakeDevice, failing_writes, loop_devices, memory_devices  # noqa: F401 - a fixture

MIB = 1 << 20
SIZE = 4 * MIB
OLD = b"o" * 4096
NEW = b"n" * 4096


class Store(NamedTuple):
    """A loop device, or a file on one. ``backing`` is the file behind that device."""

    path: Path
    backing: Path

    def failing(self) -> AbstractContextManager[None]:
        return failing_writes(self.backing)

    def read_disk(self, offset_bytes: int, length_bytes: int) -> bytes:
        """Read with O_DIRECT, which writes back dirty pages first, and ignores clean ones."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECT)
        with mmap.mmap(-1, length_bytes) as aligned:
            os.preadv(descriptor, [aligned], offset_bytes)
            os.close(descriptor)
            return aligned[:]


@pytest.fixture
def device(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[Store]:
    require_tool("chattr")
    backing = tmp_path / "disk.img"
    with loop_devices(require_tool("losetup"), backing) as attach:
        yield Store(attach(), backing)


@pytest.fixture
def file(device: Store, tmp_path: Path, require_tool: Callable[[str], str]) -> Iterator[Store]:
    """A file on ext4. Without a journal, the file system stays writable after an error."""
    directory = tmp_path / "disk"
    directory.mkdir()
    subprocess.run([require_tool("mkfs.ext4"), "-q", "-b", "4096", "-O", "^has_journal", device.path], check=True)
    subprocess.run(["mount", "-o", "errors=continue", device.path, directory], check=True)
    yield Store(directory / "v.img", device.backing)
    subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.fixture(params=["device", "file"])
def store(request: pytest.FixtureRequest, require_root: None) -> Store:
    return request.getfixturevalue(request.param)


async def open_with_old_data(store: Store) -> FileVolume:
    volume = FileVolume.open(store.path, SIZE, create=True)
    await volume.write(0, OLD * 64)
    await volume.flush()
    return volume


async def lose_a_write(store: Store, volume: FileVolume) -> None:
    with store.failing():
        await volume.write(0, NEW)
        with pytest.raises(VolumeError):
            await volume.flush()


async def accept_and_close(volume: FileVolume) -> None:
    volume.clear_lost_writes()
    await volume.close()


async def test_failed_flush_leaves_no_lost_data_in_the_cache(store: Store) -> None:
    volume = await open_with_old_data(store)
    await lose_a_write(store, volume)

    assert volume.file_range_now(0, 4096) is None
    assert volume.read_now(0, 4096) in (None, OLD)  # a miss starts the read, which may end at once
    assert await volume.read(0, 4096) == store.read_disk(0, 4096) == OLD
    assert volume.read_now(0, 4096) == OLD
    await accept_and_close(volume)


async def write_and_flush(volume: FileVolume) -> None:
    with volume.unacknowledged([(0, 4096)]):
        await volume.write(0, NEW)
        await volume.flush()


async def write_beside_another_flush(volume: FileVolume) -> None:
    with volume.unacknowledged([(0, 4096)]):
        await volume.write(0, NEW)
        with pytest.raises(VolumeError):
            await volume.write(MIB, NEW, fua=True)


async def write_many(volume: FileVolume) -> None:
    """Keep two groups in flight, and more writes queued behind them."""
    writes = []
    for page in range(32):
        writes.append(asyncio.create_task(volume.write(page * 4096, NEW, fua=True)))
        await asyncio.sleep(0)
    errors = await asyncio.gather(*writes, return_exceptions=True)
    assert all(errors)
    raise errors[0]


DURABLE_WRITES = {
    "group commit": lambda volume: volume.write(0, NEW, fua=True),
    "several groups": write_many,
    "RWF_DSYNC": lambda volume: volume.write(0, NEW * 128, fua=True),
    "write and flush": write_and_flush,
    "error consumed": write_beside_another_flush,
}


@pytest.mark.parametrize("name", DURABLE_WRITES)
def test_failed_durable_write_leaves_no_stale_page_and_fails_no_later_write(store: Store, name: str) -> None:
    async def main(_: object) -> None:
        volume = await open_with_old_data(store)
        with store.failing(), pytest.raises(VolumeError):
            await DURABLE_WRITES[name](volume)

        with store.path.open("rb") as successor:  # that of an array that is killed now
            assert successor.read(64 * 4096) == store.read_disk(0, 64 * 4096) == OLD * 64
        assert await volume.read(0, 4096) == OLD

        await volume.write(8192, NEW, fua=True)
        assert store.read_disk(8192, 4096) == NEW
        await volume.close()

    handoff_loop.run(main)


async def test_failed_atomic_write_fails_no_later_write(file: Store, tmp_path: Path) -> None:
    volume = await open_with_old_data(file)
    volume.file.real_path = tmp_path / "v.img"  # puts the atomic write log on a disk that works
    with file.failing(), pytest.raises(VolumeError):
        await volume.write_atomic(0, NEW)

    await volume.write_atomic(8192, NEW)
    assert await volume.read(0, 12288) == file.read_disk(0, 12288) == 2 * OLD + NEW
    await volume.close()


async def test_failed_atomic_write_leaves_no_lost_data_in_the_cache(file: Store, tmp_path: Path) -> None:
    """The rollback writes the unflushed data again, and fails too."""
    volume = await open_with_old_data(file)
    volume.file.real_path = tmp_path / "v.img"  # puts the atomic write log on a disk that works
    await volume.write(0, NEW)
    with file.failing(), pytest.raises(VolumeError):
        await volume.write_atomic(0, b"a" * 4096)

    assert await volume.read(0, 4096) == file.read_disk(0, 4096) == OLD
    await accept_and_close(volume)


async def test_lost_block_is_evicted_from_a_folio_that_is_dirty_again(store: Store) -> None:
    volume = await open_with_old_data(store)
    with store.failing():
        await volume.write(0, NEW)
        os.sync()  # background writeback
    await volume.write(4096, NEW)
    assert volume.clear_lost_writes()

    assert await volume.read(0, 8192) == store.read_disk(0, 8192)
    assert await volume.read(4096, 4096) == NEW
    await volume.close()


async def test_page_that_is_in_use_is_evicted_after_its_release(store: Store) -> None:
    volume = await open_with_old_data(store)
    receiver, sender = os.pipe()
    os.sendfile(sender, volume.file.descriptor, 0, 4096)
    await lose_a_write(store, volume)
    await volume.read(MIB, 4096)
    os.close(receiver)
    os.close(sender)

    assert await volume.read(0, 4096) == OLD
    await accept_and_close(volume)


async def test_error_found_at_the_open_leaves_no_lost_data_in_the_cache(file: Store) -> None:
    killed = await open_with_old_data(file)
    with file.failing():
        await killed.write(0, NEW)
        killed.close_now()
        os.sync()

    volume = FileVolume.open(file.path, SIZE)
    assert volume.has_lost_writes
    assert await volume.read(0, 4096) == OLD
    await accept_and_close(volume)


async def test_failed_close_leaves_no_lost_data_in_the_cache(file: Store) -> None:
    volume = await open_with_old_data(file)
    with file.failing():
        await volume.write(0, NEW)
        with pytest.raises(VolumeError):
            await volume.close()

    assert file.path.read_bytes()[:4096] == OLD


async def test_failed_sync_of_a_vault_file_leaves_no_lost_data_in_the_cache(file: Store) -> None:
    vault = VaultDirectory(file.path.parent, is_writable=True)
    name = file.path.name
    await vault.write(name, [(0, OLD)])
    await vault.sync(name)
    with file.failing():
        with file.path.open("r+b") as writer:  # the vault's own write evicts the page if the disk fails fast enough
            writer.write(NEW)
        with pytest.raises(VolumeError):
            await vault.sync(name)

    assert await vault.read([(name, 0, 4096)]) == [OLD]
    vault.close()


async def test_failed_punch_does_not_bring_back_older_data(
    make_device: MakeDevice, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The punch drops the unflushed page before it fails. The failure is a real refusal, reported as EIO."""
    device = Store(make_device(8, can_zero=False), Path())
    volume = await open_with_old_data(device)
    os.posix_fadvise(volume.file.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # gives the next write a folio of its own
    await volume.write(4096, NEW)
    with monkeypatch.context() as patch, suppress(VolumeError):
        patch.setattr(file_zeroing, "has_write_zeroes", lambda number: True)
        patch.setattr(ctypes, "get_errno", lambda: errno.EIO)
        await volume.unmap(512, 8192)
    await volume.flush()

    assert await volume.read(0, 16384) == device.read_disk(0, 16384)
    assert await volume.read(4096, 4096) in (NEW, bytes(4096))
    await volume.close()


@pytest.mark.parametrize("is_refusal_known", [True, False])
@pytest.mark.parametrize("is_thin", [True, False])
async def test_first_unmap_without_write_zeroes_reaches_the_disk(
    make_device: MakeDevice, monkeypatch: pytest.MonkeyPatch, is_thin: bool, is_refusal_known: bool
) -> None:
    """A device can lose WRITE ZEROES between the query and the call."""
    store = Store(make_device(8, can_zero=False), Path())
    with store.path.open("r+b") as writer:
        writer.write(OLD * 16)
    volume = FileVolume.open(store.path, is_thin=is_thin)
    if not is_refusal_known:
        monkeypatch.setattr(file_zeroing, "has_write_zeroes", lambda number: True)

    await volume.read(0, 4096)
    await volume.unmap(512, 3072)
    await volume.flush()
    assert store.read_disk(0, 4096) == b"o" * 512 + bytes(3072) + b"o" * 512
    await volume.close()


async def test_device_frees_space_again_when_write_zeroes_returns(
    device: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await open_with_old_data(device)
    with monkeypatch.context() as patch:
        patch.setattr(file_zeroing, "has_write_zeroes", lambda number: False)
        await volume.unmap(0, SIZE)
        await volume.flush()
    assert 0 < device.backing.stat().st_blocks * 512 < MIB

    await volume.unmap(0, SIZE)
    await volume.close()
    assert device.backing.stat().st_blocks == 0


async def test_unmap_after_a_writeback_error_allocates_no_empty_regions(
    device: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A resync after a full thin pool must not fill the pool again. It must still replace lost zeros."""
    volume = await open_with_old_data(device)
    monkeypatch.setattr(volume._zeroing, "_can_unmap", False)
    with device.failing():
        await volume.unmap(0, SIZE)
        with pytest.raises(VolumeError):
            await volume.flush()

    await volume.unmap(0, SIZE)
    await volume.close()
    assert not any(device.backing.read_bytes())
    assert device.backing.stat().st_blocks * 512 < MIB
