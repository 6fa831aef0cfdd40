"""Write-back errors: every flush fails until the lost writes are rewritten, not only the first flush."""

import errno
import os
from collections.abc import AsyncIterator

import pytest

from storage_model.volume import MediumFailure, SpaceExhausted
from target.volumes.durability import write_back_errors
from target.volumes.durability.write_back_errors import WriteBackErrors
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PageCache

SIZE = 4 << 20
PAGE = b"x" * 4096


class FailingDisk:
    """Wrappers for fdatasync() and durable writes that report each error in ``errors`` once, as the kernel does."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.errors: list[int] = []
        self.durable_writes: list[int] = []
        fdatasync = os.fdatasync
        pwritev = os.pwritev

        def flush(descriptor: int) -> None:
            self._raise_pending_error()
            fdatasync(descriptor)

        def write(descriptor, buffers, offset, flags=0):
            if flags:
                self._raise_pending_error()
            return pwritev(descriptor, buffers, offset, flags)

        monkeypatch.setattr(os, "fdatasync", flush)
        monkeypatch.setattr(os, "pwritev", write)

    def _raise_pending_error(self) -> None:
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


async def test_later_flushes_also_fail_after_a_write_back_error(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    for _ in range(2):
        await fails(volume.flush(), 8192)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_flush_fails_after_a_large_fua_write_with_eio_but_not_enospc(volume, disk, code):
    """With RWF_DSYNC, ENOSPC can occur before anything is written, in which case no data is lost."""
    await volume.write(2 << 20, PAGE)
    disk.errors = [code]
    with pytest.raises(MediumFailure if code == errno.EIO else SpaceExhausted):
        await volume.write(0, PAGE * 256, fua=True)
    if code == errno.EIO:
        await fails(volume.flush(), 2 << 20)
        await fails(volume.write(65536, PAGE, fua=True), 2 << 20)
    else:
        await volume.flush()


async def test_durable_writes_fail_while_other_writes_are_lost(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await fails(volume.write(0, PAGE, fua=True), 8192)
    await fails(volume.write_atomic(0, PAGE), 8192)
    await volume.write(8192, PAGE, fua=True)  # rewrites the lost range
    await volume.flush()


@pytest.mark.parametrize("length", [4096, 512, 1 << 20])
async def test_rewriting_the_lost_blocks_clears_the_error(volume, disk, length):
    await volume.write(4096, b"a" * length)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await volume.write(4096, b"b" * length)
    await volume.flush()
    await volume.flush()


async def test_blocks_flushed_before_the_error_are_not_lost(volume, disk):
    await volume.write(0, PAGE)
    await volume.flush()
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    assert volume.unflushed.lost_ranges == [(8192, 4096)]


async def test_unmapping_the_lost_blocks_clears_the_error(volume, disk):
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await volume.unmap(0, SIZE)
    await volume.flush()


async def test_close_fails_while_writes_are_lost(tmp_path, monkeypatch, disk):
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    await volume.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(volume.flush())
    await fails(volume.close(), 8192)
    FileVolume.open(tmp_path / "v.img", SIZE)._losses.errors.close()


async def test_flush_detects_an_error_that_a_concurrent_call_consumed(volume, monkeypatch):
    """A second open file description receives the error, whichever call consumed it on the first."""

    def report_error(errors: WriteBackErrors) -> None:
        errors.count += 1

    await volume.write(8192, PAGE)
    with monkeypatch.context() as patch:
        patch.setattr(WriteBackErrors, "_poll", report_error)
        await fails(volume.flush(), 8192)
    await fails(volume.flush(), 8192)


@pytest.fixture
async def inherited(volume, tmp_path, monkeypatch) -> AsyncIterator[FileVolume]:
    """A volume that is opened after a crash, with dirty pages still in the page cache."""
    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: False)
    inherited = FileVolume.open(tmp_path / "v.img", SIZE)
    yield inherited
    inherited.unflushed.clear_lost()
    await inherited.close()


async def test_failed_first_flush_after_a_crash_marks_the_whole_volume_lost(inherited, disk):
    """Only the crashed process knew the dirty ranges, so the whole volume must be rewritten."""
    assert inherited.needs_first_flush
    disk.errors = [errno.EIO]
    await fails(inherited.flush())
    assert not inherited.needs_first_flush
    await inherited.write(0, PAGE)
    await fails(inherited.flush(), 4096)
    await inherited.unmap(4096, SIZE - 4096)
    await inherited.flush()


async def test_successful_first_flush_limits_later_losses_to_new_writes(inherited, disk):
    await inherited.flush()
    assert not inherited.needs_first_flush
    await inherited.write(8192, PAGE)
    disk.errors = [errno.EIO]
    await fails(inherited.flush())
    assert inherited.unflushed.lost_ranges == [(8192, 4096)]


async def test_error_from_before_the_open_fails_flushes_even_with_a_clean_cache(volume, tmp_path, monkeypatch):
    def report_error(errors: WriteBackErrors) -> None:
        errors.count += 1

    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: True)
    with monkeypatch.context() as patch:
        patch.setattr(WriteBackErrors, "_poll", report_error)
        later = FileVolume.open(tmp_path / "v.img", SIZE)
    for _ in range(2):
        await fails(later.flush(), 0)
    later.unflushed.clear_lost()
    await later.close()


async def test_volume_with_a_clean_cache_needs_no_first_flush(volume, tmp_path, monkeypatch):
    await volume.write(0, PAGE)
    await volume.close()
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: True)
    later = FileVolume.open(tmp_path / "v.img", SIZE)
    assert not later.needs_first_flush
    assert not later.has_lost_writes
    await later.close()


@pytest.mark.parametrize("reporters", [0, 1, 2])
async def test_clear_lost_writes_reports_a_writeback_error_that_it_discards(volume, monkeypatch, reporters):
    """The error is pending at no file description, only at the volume's own, or at the probe too."""
    await volume.write(0, PAGE)
    pending = [True] * reporters
    monkeypatch.setattr(write_back_errors, "_consume_error", lambda descriptor: bool(pending) and pending.pop())
    assert not volume.has_lost_writes
    assert volume.clear_lost_writes() is bool(reporters)
    assert not volume.clear_lost_writes()
    await volume.flush()
