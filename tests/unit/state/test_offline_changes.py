"""Detection of backing files that changed while the array was stopped."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from target.state.metadata_store import MetadataStore
from target.state.offline_changes import OfflineChangeDetector

SECOND = 10**9
WRITTEN = 1_800_000_000 * SECOND + 123_456_789


@pytest.fixture
def store() -> Iterator[MetadataStore]:
    with MetadataStore(None, "30095") as store:
        yield store


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "data.vol"
    path.write_bytes(bytes(4096))
    os.utime(path, ns=(0, WRITTEN))
    return path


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
async def test_change_is_detected_by_the_modification_time(
    store: MetadataStore, file: Path, written: int, changed: bool
) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    os.utime(file, ns=(0, written))
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == ({"data"} if changed else set())


async def test_a_change_is_found_at_each_start_until_it_is_recorded(store: MetadataStore, file: Path) -> None:
    """A start may fail or crash before the change is saved in the pair record."""
    await OfflineChangeDetector(store).record({"data": file})
    os.truncate(file, 8192)
    os.utime(file, ns=(0, WRITTEN))
    for _ in range(2):
        detector = OfflineChangeDetector(store)
        assert await detector.find_changed({"data": file}) == {"data"}
    await detector.clear()
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()


async def test_no_change_is_reported_after_a_crash(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()
    file.write_bytes(b"x" * 4096)  # written by the array, which is then killed
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()


async def test_file_missing_at_one_start_is_checked_at_the_next(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    away = file.rename(file.with_name("away"))
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()
    away.rename(file).write_bytes(b"x" * 4096)
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == {"data"}


async def test_record_survives_a_failed_start_that_did_not_open_the_file(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    refused = OfflineChangeDetector(store)
    assert await refused.find_changed({"data": file}) == set()
    await refused.record({})
    file.write_bytes(b"x" * 4096)
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == {"data"}
