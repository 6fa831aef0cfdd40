"""A file that has changed while its array was not running is found out; one that has moved, or may have, is not."""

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
        (WRITTEN - WRITTEN % SECOND, False),  # from an archive that keeps whole seconds
        (WRITTEN - 1, True),
        (WRITTEN + 1, True),
        (WRITTEN - WRITTEN % SECOND - SECOND, True),
    ],
)
async def test_the_time_of_the_last_write_tells(store: MetadataStore, file: Path, written: int, changed: bool) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    os.utime(file, ns=(0, written))
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == ({"data"} if changed else set())


async def test_a_change_is_found_at_each_start_until_it_is_recorded(store: MetadataStore, file: Path) -> None:
    """A start may fail, or a crash end it, before the pair's record has it."""
    await OfflineChangeDetector(store).record({"data": file})
    os.truncate(file, 8192)
    os.utime(file, ns=(0, WRITTEN))
    for _ in range(2):
        media = OfflineChangeDetector(store)
        assert await media.find_changed({"data": file}) == {"data"}
    await media.clear()
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()


async def test_nothing_is_concluded_after_a_crash(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()
    file.write_bytes(b"x" * 4096)  # by the array, which then is killed
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()


async def test_a_file_that_is_missing_at_one_start_is_judged_at_the_next(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    away = file.rename(file.with_name("away"))
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == set()
    away.rename(file).write_bytes(b"x" * 4096)
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == {"data"}


async def test_what_a_refused_start_has_not_opened_stays_noted(store: MetadataStore, file: Path) -> None:
    await OfflineChangeDetector(store).record({"data": file})
    refused = OfflineChangeDetector(store)
    assert await refused.find_changed({"data": file}) == set()
    await refused.record({})
    file.write_bytes(b"x" * 4096)
    assert await OfflineChangeDetector(store).find_changed({"data": file}) == {"data"}
