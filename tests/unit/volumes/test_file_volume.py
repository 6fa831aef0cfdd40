"""FileVolume: data, holes, locking and error messages."""

import ctypes
import errno
import os
import re
from types import SimpleNamespace

import pytest

from storage_model.errors import UserError
from storage_model.volume import MediumFailure, SpaceExhausted
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system

SIZE = 1 << 20


@pytest.fixture
async def volume(tmp_path):
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    yield volume
    await volume.close()


@pytest.mark.parametrize(("offset", "length"), [(0, 512), (4096, 4096), (512, 1024), (8192, 262144), (SIZE - 512, 512)])
@pytest.mark.parametrize("fua", [False, True])
async def test_written_data_reads_back(volume, offset, length, fua):
    data = os.urandom(length)
    await volume.write(offset, data, fua=fua)
    assert await volume.read(offset, length) == data
    await volume.flush()


async def test_a_new_file_is_sparse_and_unmap_gives_space_back(volume):
    assert os.stat(volume.path).st_blocks == 0 and os.stat(volume.path).st_size == SIZE
    await volume.write(0, b"x" * 65536)
    await volume.flush()
    used = os.stat(volume.path).st_blocks
    await volume.unmap(4096, 32768)
    assert os.stat(volume.path).st_blocks < used
    assert await volume.read(0, 65536) == b"x" * 4096 + bytes(32768) + b"x" * (65536 - 36864)
    extents = await volume.block_status(0, SIZE)
    assert [(e.offset_bytes, e.length_bytes, e.is_mapped) for e in extents] == [
        (0, 4096, True),
        (4096, 32768, False),
        (36864, 28672, True),
        (65536, SIZE - 65536, False),
    ]


async def test_fully_provisioned_file_stays_allocated_after_unmap(tmp_path):
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True, is_thin=False)
    assert os.stat(volume.path).st_blocks * 512 >= SIZE
    await volume.write(0, b"x" * 65536)
    await volume.unmap(4096, 32768)
    await volume.flush()
    assert os.stat(volume.path).st_blocks * 512 >= SIZE
    assert await volume.read(0, 65536) == b"x" * 4096 + bytes(32768) + b"x" * (65536 - 36864)
    await volume.close()


async def test_sparse_file_opened_as_full_is_allocated_and_keeps_its_data(tmp_path):
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    await volume.write(4096, b"k" * 4096)
    await volume.close()
    assert os.stat(volume.path).st_blocks * 512 < SIZE
    volume = FileVolume.open(volume.path, is_thin=False)
    assert os.stat(volume.path).st_blocks * 512 >= SIZE
    assert await volume.read(0, 12288) == bytes(4096) + b"k" * 4096 + bytes(4096)
    await volume.close()


@pytest.mark.parametrize("is_thin", [True, False])
async def test_unmap_without_hole_punching_writes_zeros(tmp_path, monkeypatch, is_thin):
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True, is_thin=is_thin)
    monkeypatch.setattr(volume._zeroing, "_can_unmap", False)
    await volume.write(0, b"x" * 8192)
    await volume.unmap(512, 4096)
    assert await volume.read(0, 8192) == b"x" * 512 + bytes(4096) + b"x" * 3584
    await volume.close()


async def test_unmap_without_hole_punching_allocates_no_space(tmp_path, monkeypatch):
    """A thin LV cannot punch holes. Writing zeros over its holes would fill the pool during an initial copy."""
    volume = FileVolume.open(tmp_path / "v.img", 8 << 20, create=True)
    monkeypatch.setattr(volume._zeroing, "_can_unmap", False)
    await volume.write(3 << 20, b"x" * 512)
    await volume.unmap(0, 8 << 20)
    assert await volume.read(3 << 20, 512) == bytes(512)
    await volume.close()
    assert volume.path.stat().st_blocks * 512 < 1 << 20


async def test_contents_survive_close_and_open(tmp_path):
    path = tmp_path / "v.img"
    volume = FileVolume.open(path, SIZE, create=True)
    await volume.write(512, b"k" * 512)
    await volume.close()
    await volume.close()
    with pytest.raises(MediumFailure):
        await volume.read(4096 * 7, 512)
    again = FileVolume.open(path)
    assert again.size_bytes == SIZE and await again.read(512, 512) == b"k" * 512
    await again.close()


@pytest.mark.parametrize(
    ("code", "error"), [(errno.ENOSPC, SpaceExhausted), (errno.EDQUOT, SpaceExhausted), (errno.EIO, MediumFailure)]
)
async def test_os_errors_are_raised_as_volume_errors(cached_disk, volume, monkeypatch, code, error):
    def fail(*_arguments):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        patch.setattr(os, "pwritev", fail)
        patch.setattr(os, "fdatasync", fail)
        for offset, data, fua in ((0, b"x" * 4096, False), (512, b"x" * 512, False), (0, b"x" * 4096, True)):
            with pytest.raises(error):
                await volume.write(offset, data, fua=fua)
        with pytest.raises(error):
            await volume.flush()
    volume.clear_lost_writes()


async def test_a_read_error_is_never_out_of_space(volume, monkeypatch):
    def fail(*_arguments):
        raise OSError(errno.EIO, "bad")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", fail)
        patch.setattr(os, "preadv", fail)
        patch.setattr(file_system, "read_cached", fail)
        with pytest.raises(MediumFailure):
            await volume.read(0, 512)


def refused(message, *arguments, **options):
    with pytest.raises(UserError, match=re.escape(message)) as error:
        FileVolume.open(*arguments, **options)
    assert str(arguments[0]) in str(error.value) and "\n" not in str(error.value)


def test_unusable_path_or_size_gives_a_one_line_error(tmp_path):
    path = tmp_path / "v.img"
    refused("no such file", path, SIZE)
    refused("no such directory", tmp_path / "none" / "v.img", SIZE, create=True)
    refused("needs a size", path, create=True)
    refused("not whole 512-byte blocks", path, 1000, create=True)
    refused("not a regular file", tmp_path, SIZE)
    os.mkfifo(tmp_path / "fifo")
    refused("not a regular file", tmp_path / "fifo", SIZE)
    path.write_bytes(bytes(4096))
    refused(
        f"it has 4096 bytes, not the 1048576 of the volume; to make it larger: truncate -s 1048576 {path}", path, SIZE
    )
    path.write_bytes(bytes(1000))
    refused("not a whole number of 512-byte blocks", path)


def test_failed_allocation_is_a_user_error(tmp_path, monkeypatch):
    """A new file is truncated, so that it uses no space and cannot be served."""
    path = tmp_path / "v.img"

    def fail(descriptor, offset_bytes, length_bytes):
        os.pwrite(descriptor, b"x" * 65536, offset_bytes)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", fail)
        refused(f"cannot allocate its {SIZE} bytes: No space left on device", path, SIZE, create=True, is_thin=False)
        assert os.stat(path).st_size == 0


def test_existing_file_keeps_its_size_if_its_allocation_has_a_disk_error(tmp_path, monkeypatch):
    def fail(descriptor, offset_bytes, length_bytes):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    path = tmp_path / "v.img"
    FileVolume.open(path, SIZE, create=True).close_now()
    monkeypatch.setattr(os, "posix_fallocate", fail)
    refused("Input/output error", path, is_thin=False)
    assert os.stat(path).st_size == SIZE


def test_new_volume_that_exceeds_the_free_space_is_refused_without_filling_the_disk(tmp_path, monkeypatch):
    space = SimpleNamespace(f_blocks=4 * SIZE, f_bavail=SIZE - 1, f_frsize=1)
    monkeypatch.setattr(os, "fstatvfs", lambda descriptor: space)
    refused("No space left on device", tmp_path / "v.img", SIZE, create=True, is_thin=False)
    assert os.stat(tmp_path / "v.img").st_size == 0


async def test_read_only_file_opens_only_as_a_read_only_volume(tmp_path):
    path = tmp_path / "v.img"
    path.write_bytes(bytes(4096))
    path.chmod(0o400)
    refused("; to serve it, make the volume write-protected", path)
    refused("no such file", tmp_path / "none.img", 4096, create=True, read_only=True)
    await FileVolume.open(path, read_only=True, is_thin=False).close()
    assert path.read_bytes() == bytes(4096)
    await FileVolume.open(path, read_only=True).close()


async def test_file_is_locked_for_one_writer_or_many_readers(tmp_path):
    path = tmp_path / "v.img"
    first = FileVolume.open(path, SIZE, create=True)
    refused("in use by another array", path, SIZE)
    refused("in use by another array", path, SIZE, read_only=True)
    await first.close()
    readers = [FileVolume.open(path, read_only=True) for _ in range(2)]
    refused("in use by another array", path)
    for reader in readers:
        await reader.close()


@pytest.mark.parametrize("has_fallocate", [True, False])
@pytest.mark.parametrize("is_thin", [True, False])
async def test_written_zeros_replace_data_and_take_space(tmp_path, monkeypatch, is_thin, has_fallocate):
    volume = FileVolume.open(tmp_path / "v.img", 4 * SIZE, create=True, is_thin=is_thin)
    await volume.write(0, b"x" * SIZE)
    if not has_fallocate:
        monkeypatch.setattr("target.volumes.file_io.file_zeroing._LIBC", SimpleNamespace(fallocate=lambda *_: -1))
    await volume.write_zeros(512, 4 * SIZE - 512)
    await volume.flush()
    assert await volume.read(0, 4 * SIZE) == b"x" * 512 + bytes(4 * SIZE - 512)
    assert os.stat(volume.path).st_blocks * 512 >= 4 * SIZE
    monkeypatch.undo()
    await volume.unmap(0, 4 * SIZE)
    assert (os.stat(volume.path).st_blocks * 512 < SIZE) is is_thin
    await volume.close()


async def test_punch_that_fails_with_an_io_error_is_replaced_by_zeros(volume, monkeypatch):
    """The file system may already have dropped the unflushed writes of the range."""
    await volume.write(0, b"x" * 8192)
    monkeypatch.setattr("target.volumes.file_io.file_zeroing._LIBC", SimpleNamespace(fallocate=lambda *_: -1))
    monkeypatch.setattr(ctypes, "get_errno", lambda: errno.EIO)
    await volume.unmap(0, 4096)
    monkeypatch.undo()
    await volume.flush()
    assert await volume.read(0, 8192) == bytes(4096) + b"x" * 4096


async def test_long_run_of_zeros_is_not_written_as_data(tmp_path, monkeypatch):
    volume = FileVolume.open(tmp_path / "v.img", 4 * SIZE, create=True)
    monkeypatch.setattr("target.volumes.file_io.file_zeroing._LIBC", SimpleNamespace(fallocate=lambda *_: 0))
    await volume.write_zeros(0, 4 * SIZE)
    assert os.stat(volume.path).st_blocks == 0
    await volume.close()
