"""An error of fdatasync belongs to everybody whose writes are not flushed, and not to whoever asks first."""

import errno
import os
from collections.abc import AsyncIterator

import pytest

from storage_model.volume import MediumFailure, SpaceExhausted
from target.volumes.file_system import PageCache
from target.volumes.file_volume import FileVolume
from target.volumes.write_back_errors import WriteBackErrors

SIZE = 4 << 20
PAGE = b"x" * 4096


class FailingDisk:
    """Stands between the volume and the kernel: an error is told once, and then all is well."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.errors: list[int] = []
        self.durable_writes: list[int] = []
        fdatasync, pwritev = os.fdatasync, os.pwritev

        def flush(descriptor: int) -> None:
            self._tell()
            fdatasync(descriptor)

        def write(descriptor, buffers, offset, flags=0):
            if flags:
                self._tell()
            return pwritev(descriptor, buffers, offset, flags)

        monkeypatch.setattr(os, "fdatasync", flush)
        monkeypatch.setattr(os, "pwritev", write)

    def _tell(self) -> None:
        if self.errors:
            code = self.errors.pop()
            raise OSError(code, os.strerror(code))


@pytest.fixture
def disk(monkeypatch):
    return FailingDisk(monkeypatch)


@pytest.fixture
async def volume(tmp_path, monkeypatch) -> AsyncIterator[FileVolume]:
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    yield volume
    volume.unflushed.clear_lost()
    await volume.close()


async def fails(work, offset_bytes=None):
    with pytest.raises(MediumFailure) as caught:
        await work
    assert caught.value.offset_bytes == offset_bytes


async def test_a_second_host_s_flush_hears_of_it_as_well(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    for _ in range(2):
        await fails(volume.flush(), 8192)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_a_flush_hears_what_ended_a_write_with_fua(volume, disk, code):
    """ENOSPC may have been met before anything was written: then nothing is lost."""
    await volume.write(8192, PAGE)
    disk.errors = [code]
    with pytest.raises(MediumFailure if code == errno.EIO else SpaceExhausted):
        await volume.write(0, PAGE, fua=True)
    if code == errno.EIO:
        await fails(volume.flush(), 0)
        await fails(volume.write(65536, PAGE, fua=True), 0)
    else:
        await volume.flush()


async def test_no_write_is_called_durable_while_others_are_lost(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await fails(volume.write(0, PAGE, fua=True), 8192)
    await fails(volume.write_atomic(0, PAGE), 8192)
    await volume.write(8192, PAGE, fua=True)  # which is the lost one, anew
    await volume.flush()


@pytest.mark.parametrize("length", [4096, 512, 1 << 20])
async def test_the_same_blocks_written_anew_end_it(volume, disk, length):
    await volume.write(4096, b"a" * length)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await volume.write(4096, b"b" * length)
    await volume.flush()
    await volume.flush()


async def test_what_was_flushed_before_is_not_lost(volume, disk):
    await volume.write(0, PAGE)
    await volume.flush()
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    assert volume.unflushed.lost_ranges == [(8192, 4096)]


async def test_a_hole_in_its_place_ends_it_too(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await volume.unmap(0, SIZE)
    await volume.flush()


async def test_the_end_of_the_volume_hears_of_it(tmp_path, monkeypatch, disk):
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await fails(volume.close(), 8192)
    FileVolume.open(tmp_path / "v.img", SIZE)._errors.close()


async def test_an_error_that_somebody_else_was_told_at_the_same_time(volume, monkeypatch):
    """The second description of the file hears it, whoever flushed the first one."""

    def ask(errors: WriteBackErrors) -> None:
        errors.count += 1

    await volume.write(8192, PAGE)
    with monkeypatch.context() as patch:
        patch.setattr(WriteBackErrors, "_poll", ask)
        await fails(volume.flush(), 8192)
    await fails(volume.flush(), 8192)


@pytest.fixture
async def inherited(volume, tmp_path, monkeypatch) -> AsyncIterator[FileVolume]:
    """A volume that an array finds after a crash: some of it is still to be written back."""
    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: False)
    inherited = FileVolume.open(tmp_path / "v.img", SIZE)
    yield inherited
    inherited.unflushed.clear_lost()
    await inherited.close()


async def test_what_a_process_before_had_written_is_lost_with_the_first_flush(inherited, disk):
    """Only that one knew where it was: so it ends when all of the volume is written anew."""
    assert inherited.needs_first_flush
    disk.errors = [errno.EIO]
    await fails(inherited.flush())
    assert not inherited.needs_first_flush
    await inherited.write(0, PAGE)
    await fails(inherited.flush(), 4096)
    await inherited.unmap(4096, SIZE - 4096)
    await inherited.flush()


async def test_what_the_first_flush_has_kept_is_not_lost_later(inherited, disk):
    await inherited.flush()
    assert not inherited.needs_first_flush
    await inherited.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(inherited.flush())
    assert inherited.unflushed.lost_ranges == [(8192, 4096)]


async def test_an_error_from_before_the_start_is_heard_though_nothing_waits_to_be_written(
    volume, tmp_path, monkeypatch
):
    def ask(errors: WriteBackErrors) -> None:
        errors.count += 1

    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: True)
    with monkeypatch.context() as patch:
        patch.setattr(WriteBackErrors, "_poll", ask)
        later = FileVolume.open(tmp_path / "v.img", SIZE)
    for _ in range(2):
        await fails(later.flush(), 0)
    later.unflushed.clear_lost()
    await later.close()


async def test_a_volume_that_is_on_the_disk_has_no_flush_due(volume, tmp_path, monkeypatch):
    await volume.write(0, PAGE)
    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: True)
    later = FileVolume.open(tmp_path / "v.img", SIZE)
    assert not later.needs_first_flush
    assert not later.has_lost_writes
    await later.close()
