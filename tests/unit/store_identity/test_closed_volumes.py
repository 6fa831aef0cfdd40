"""Detection of backing files that changed while the array did not serve them."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.state.metadata_store import MetadataStore
from target.store_identity.closed_volumes import ClosedVolumes
from target.store_identity.verdict import FileMatch
from target.volumes.companions.volume_identity import read_volume_id, sidecar_path

SECOND = 10**9
WRITTEN = 1_800_000_000 * SECOND + 123_456_789
ID = "a" * 32


@pytest.fixture
def store() -> Iterator[MetadataStore]:
    with MetadataStore(None, "30095") as store:
        yield store


@pytest.fixture
async def file(tmp_path: Path, store: MetadataStore) -> Path:
    """A file whose close has been recorded."""
    path = tmp_path / "data.vol"
    path.write_bytes(bytes(4096))
    os.utime(path, ns=(0, WRITTEN))
    await ClosedVolumes(store).record("data", ID, path)
    return path


def is_touched(store: MetadataStore, file: Path) -> bool:
    return ClosedVolumes(store).compare(ID, file) is FileMatch.TOUCHED


@pytest.mark.parametrize(
    ("written", "changed"),
    [
        (WRITTEN, False),
        (WRITTEN - WRITTEN % SECOND, False),  # restored from an archive that stores whole seconds
        (WRITTEN - 1, True),
        (WRITTEN + 1, True),
        (WRITTEN - WRITTEN % SECOND - SECOND, True),
    ],
)
def test_change_is_detected_by_the_modification_time(
    store: MetadataStore, file: Path, written: int, changed: bool
) -> None:
    os.utime(file, ns=(0, written))
    assert is_touched(store, file) is changed


async def test_change_is_found_at_each_start_until_it_is_cleared(store: MetadataStore, file: Path) -> None:
    """A start may open and close the file, or crash, before the change is saved in the pair record."""
    os.truncate(file, 8192)
    os.utime(file, ns=(0, WRITTEN))
    closed = ClosedVolumes(store)
    async with closed.opening({"data": file}):
        os.utime(file)
    await closed.record("data", ID, file)
    assert is_touched(store, file)
    await closed.clear({"data": ID})
    assert not is_touched(store, file)


async def test_file_missing_at_one_start_is_checked_at_the_next(store: MetadataStore, file: Path) -> None:
    away = file.rename(file.with_name("away"))
    async with (closed := ClosedVolumes(store)).opening({"data": file}):
        assert closed.get_name(ID)
    away.rename(file).write_bytes(b"x" * 4096)
    assert is_touched(store, file)


@pytest.mark.parametrize("fails", [False, True])
async def test_allocation_is_no_change_and_later_changes_are_found(
    store: MetadataStore, file: Path, fails: bool
) -> None:
    with suppress(UserError):
        async with ClosedVolumes(store).opening({"data": file}):
            os.truncate(file, 8192)
            assert not is_touched(store, file), "after a crash during the allocation"
            if fails:
                raise UserError("no space")
    assert not is_touched(store, file)
    os.utime(file, ns=(0, WRITTEN))
    assert is_touched(store, file)


async def test_allocation_that_outlives_its_cancellation_is_no_change(store: MetadataStore, file: Path) -> None:
    with suppress(asyncio.CancelledError):
        async with ClosedVolumes(store).opening({"data": file}):
            raise asyncio.CancelledError
    os.truncate(file, 8192)
    assert not is_touched(store, file)


async def test_record_is_saved_again_after_a_clear_with_an_unknown_result(store: MetadataStore, file: Path) -> None:
    """The clear was cancelled, but its transaction has committed. The volume was renamed meanwhile."""
    closed = ClosedVolumes(store)
    await store.save_closed_volumes({ID: None})
    await closed.record("renamed", ID, file)
    os.utime(file, ns=(0, WRITTEN + 1))
    assert is_touched(store, file) and ClosedVolumes(store).get_name(ID) == "renamed"


async def test_file_with_a_damaged_id_does_not_keep_the_others_from_opening(store: MetadataStore, file: Path) -> None:
    sidecar_path(file).write_text("damaged")
    with pytest.raises(UserError):
        read_volume_id(file)
    async with ClosedVolumes(store).opening({"data": file}):
        pass


@pytest.mark.parametrize("is_overwritten", [False, True])
async def test_tracker_survives_an_allocation_but_no_write_that_keeps_the_mtime(
    store: MetadataStore, file: Path, is_overwritten: bool
) -> None:
    await ClosedVolumes(store).add_tracker(ID, file, "changes")
    closed_at = file.stat().st_ctime_ns
    while is_overwritten and file.stat().st_ctime_ns == closed_at:  # the kernel's clock may be coarse
        file.write_bytes(b"x" * 4096)
        os.utime(file, ns=(0, WRITTEN))
    async with ClosedVolumes(store).opening({"data": file}):
        os.truncate(file, 8192)
        assert not ClosedVolumes(store).has_tracker(ID), "after a crash during the allocation"
    assert await ClosedVolumes(store).find_tracker(ID, file) == (None if is_overwritten else "changes")
