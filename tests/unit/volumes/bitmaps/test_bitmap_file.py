"""The file that persists a dirty bitmap across restarts."""

import os
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import PAGE_BYTES, REGION_BYTES, DirtyBitmap
from storage_model.volume import MediumFailure
from target.volumes.bitmaps.bitmap_file import BitmapFile

SIZE = 10_000 * REGION_BYTES  # three pages


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "quorum0.bitmap"


def loaded(path: Path, size_bytes: int = SIZE, *, paired: bool = False) -> DirtyBitmap:
    bitmap = DirtyBitmap(size_bytes)
    file = BitmapFile(path)
    try:
        file.load(bitmap, paired=paired)
    finally:
        file.close()
    return bitmap


def pages(bitmap: DirtyBitmap) -> dict[int, bytes]:
    return {page: bitmap.page_bytes(page) for page in {0, *bitmap.used_pages}}


async def test_dirty_bits_on_different_pages_survive_a_restart(path: Path) -> None:
    bitmap = DirtyBitmap(SIZE)
    file = BitmapFile(path)
    file.load(bitmap, paired=False)
    bitmap.set_each([0, 9_999])
    await file.save(pages(bitmap))
    file.close()
    assert list(loaded(path)) == [0, 9_999]
    assert path.stat().st_size == 3 * PAGE_BYTES


async def test_saved_bits_are_in_the_file_without_a_close(path: Path) -> None:
    bitmap = DirtyBitmap(SIZE)
    file = BitmapFile(path)
    file.load(bitmap, paired=False)
    bitmap.set_each([5])
    await file.save(pages(bitmap))
    assert list(loaded(path)) == [5]
    bitmap.clear(5)
    await file.save(pages(bitmap))
    assert list(loaded(path)) == []
    file.close()


async def test_load_and_save_sync_the_file_before_they_return(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    pwrite = os.pwrite
    fdatasync = os.fdatasync

    def recording_pwrite(descriptor: int, data: bytes, offset: int) -> int:
        calls.append("pwrite")
        return pwrite(descriptor, data, offset)

    def recording_fdatasync(descriptor: int) -> None:
        calls.append("fdatasync")
        fdatasync(descriptor)

    monkeypatch.setattr(os, "pwrite", recording_pwrite)
    monkeypatch.setattr(os, "fdatasync", recording_fdatasync)
    path.write_bytes(b"\1" + bytes(3 * PAGE_BYTES - 1))
    bitmap = DirtyBitmap(SIZE)
    file = BitmapFile(path)
    file.load(bitmap, paired=False)
    # A killed array may have left an unsynced save in the page cache, which the kernel may not write back.
    assert calls == ["pwrite", "fdatasync"]
    calls.clear()
    await file.save({})
    assert calls == []  # no I/O if nothing changed
    bitmap.set_all_dirty()
    await file.save(pages(bitmap))
    assert calls == ["pwrite", "fdatasync"]  # adjacent pages are written together
    file.close()


def test_new_file_is_clean_full_sized_and_private(path: Path) -> None:
    assert len(loaded(path)) == 0
    assert path.stat().st_size == 3 * PAGE_BYTES
    assert path.stat().st_mode & 0o777 == 0o600


def test_every_page_of_a_new_or_extended_file_is_written_once(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first save to a block that was never written is slow."""
    written: list[int] = []
    pwrite = os.pwrite

    def recording_pwrite(descriptor: int, data: bytes, offset: int) -> int:
        written.extend(range(offset, offset + len(data), PAGE_BYTES))
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", recording_pwrite)
    file = BitmapFile(path)
    file.load(DirtyBitmap(SIZE), paired=False)
    file.reserve(10 * SIZE)
    file.close()
    assert written == list(range(0, 25 * PAGE_BYTES, PAGE_BYTES))
    assert path.read_bytes() == bytes(25 * PAGE_BYTES)


@pytest.mark.parametrize("saved", [None, b""])
def test_missing_file_of_a_pair_makes_all_regions_dirty_at_every_start(path: Path, saved: bytes | None) -> None:
    if saved is not None:
        path.write_bytes(saved)
    for _ in range(3):  # each time, the array stops before it saves anything
        assert len(loaded(path, paired=True)) == 10_000


def test_new_file_is_synced_before_it_gets_its_name(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fsync = os.fsync

    def recording_fsync(descriptor: int) -> None:
        synced.append(path.exists())
        fsync(descriptor)

    synced: list[bool] = []
    monkeypatch.setattr(os, "fsync", recording_fsync)
    loaded(path, paired=True)
    assert synced == [False, True]  # the file, then its directory
    assert list(path.parent.iterdir()) == [path]


def test_failed_creation_leaves_no_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(UserError, match=r"quorum0\.bitmap: No space left"):
            loaded(path, paired=True)
    assert not path.exists()
    assert len(loaded(path, paired=True)) == 10_000


async def test_file_reserved_for_a_larger_volume_keeps_its_bits_at_either_size(path: Path) -> None:
    bitmap = DirtyBitmap(SIZE)
    file = BitmapFile(path)
    file.load(bitmap, paired=False)
    bitmap.set_each([9_999])
    await file.save(pages(bitmap))
    await file.reserve_in_thread(2 * SIZE)
    file.close()
    assert list(loaded(path, paired=True)) == list(loaded(path, 2 * SIZE, paired=True)) == [9_999]


def test_file_that_is_too_short_is_rejected_only_if_paired(path: Path) -> None:
    size_bytes = 2 * SIZE
    loaded(path)
    saved = path.read_bytes()
    with pytest.raises(UserError, match=r"quorum0\.bitmap: damaged, .* If you delete this file, all regions become"):
        loaded(path, size_bytes, paired=True)
    assert path.read_bytes() == saved
    assert len(loaded(path, size_bytes)) == 0, "the file belonged to a deleted pair"


def test_truncated_file_is_rejected(path: Path) -> None:
    path.write_bytes(bytes(PAGE_BYTES + 1))
    with pytest.raises(UserError, match="a bitmap of 513 bytes"):
        loaded(path, paired=True)


def test_path_that_cannot_be_opened_is_a_user_error(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="Is a directory"):
        loaded(tmp_path)
    with pytest.raises(UserError, match=r"missing/x\.bitmap: No such file"):
        loaded(tmp_path / "missing" / "x.bitmap")


async def test_failed_save_raises_medium_failure(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bitmap = DirtyBitmap(SIZE)
    file = BitmapFile(path)
    file.load(bitmap, paired=False)
    bitmap.set_each([1])

    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        with pytest.raises(MediumFailure, match="No space left"):
            await file.save(pages(bitmap))
    file.close()
    assert len(loaded(path)) == 0
