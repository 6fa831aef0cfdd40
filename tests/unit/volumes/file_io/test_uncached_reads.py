"""Batches of reads that miss the page cache: parallel at the disk, with few thread handoffs and a time limit."""

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from storage_model.volume import MediumFailure, NotStarted
from target.runtime.loop_handoff import HandoffLoop
from target.testing.harness.waiting import wait_until
from target.volumes import file_volume
from target.volumes.file_io import uncached_reads
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from tests.support.handoff_loop import run

PAGE = 4096
PAGES = 64
PREAD = os.pread


class ColdDisk:
    """A volume with an empty page cache, on a kernel that starts no readahead for RWF_NOWAIT.

    Page N is filled with the byte N. Readahead completes together with the next blocking read.
    """

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cached: set[int] = set()
        self.read_ahead: list[int] = []
        self.waited_for: list[int] = []
        self.bad: set[int] = set()
        self.reads_run = threading.Event()
        self.readahead_runs = threading.Event()
        self.reads_run.set()
        self.readahead_runs.set()
        path.write_bytes(b"".join(pages(*range(PAGES))))
        monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
        self.volume = FileVolume.open(path)
        monkeypatch.setattr(file_system, "read_cached", self.read_cached)
        monkeypatch.setattr(os, "pread", self._pread)
        monkeypatch.setattr(os, "posix_fadvise", self._fadvise)

    def submit(self, *numbers: int) -> asyncio.Future[Any] | None:
        result = asyncio.get_running_loop().create_future()
        is_started = self.volume.submit_reads([(number * PAGE, PAGE) for number in numbers], result.set_result)
        assert not result.done()
        return result if is_started else None

    async def read(self, *numbers: int) -> Any:
        result = self.submit(*numbers)
        assert result is not None
        return await asyncio.wait_for(result, 10)

    def read_cached(self, descriptor: int, buffers: Sequence[bytearray], offset: int) -> int:
        if offset // PAGE not in self.cached:
            raise OSError(errno.EAGAIN, "not cached")
        return os.preadv(descriptor, buffers, offset)

    def _fadvise(self, descriptor: int, offset: int, length: int, advice: int) -> None:
        assert advice == os.POSIX_FADV_WILLNEED and self.readahead_runs.wait(20)
        self.read_ahead.append(offset // PAGE)

    def _pread(self, descriptor: int, length: int, offset: int) -> bytes:
        self.waited_for.append(offset // PAGE)
        assert self.reads_run.wait(20)
        if offset // PAGE in self.bad:
            raise OSError(errno.EIO, "bad sector")
        self.cached |= set(self.read_ahead) - self.bad
        return PREAD(descriptor, length, offset)


def pages(*numbers: int) -> list[bytes]:
    return [bytes([number]) * PAGE for number in numbers]


@pytest.fixture
async def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ColdDisk]:
    monkeypatch.setattr(uncached_reads, "BATCH_TIMEOUT_SECONDS", 60)
    disk = ColdDisk(tmp_path / "v.img", monkeypatch)
    yield disk
    disk.reads_run.set()
    disk.readahead_runs.set()
    await disk.volume.close()


async def test_random_reads_are_started_together_and_share_one_thread_handoff(disk: ColdDisk) -> None:
    disk.cached = {20}
    assert await disk.read(9, 3, 20, 40, 3, 17) == pages(9, 3, 20, 40, 3, 17)
    assert disk.read_ahead == [3, 40, 3, 17] and disk.waited_for == [9]


async def test_reads_that_the_disk_has_already_completed_need_no_thread(disk: ColdDisk) -> None:
    disk.cached = {1, 5}
    assert await disk.read(5, 1) == pages(5, 1)
    assert not disk.read_ahead and not disk.waited_for


async def test_sequential_reads_are_left_to_the_readahead_of_the_kernel(disk: ColdDisk) -> None:
    assert await disk.read(4, 5, 6, 30) == pages(4, 5, 6, 30)
    assert disk.read_ahead == [30] and disk.waited_for[0] == 4


async def test_pages_that_are_still_being_read_do_not_block_the_event_loop(
    disk: ColdDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """cachestat(2) counts such pages, as it does here for the newly written file, but pread(2) waits for them."""
    monkeypatch.setattr(file_system, "read_cached", disk.read_cached)
    assert disk.volume.read_now(0, PAGES * PAGE) is None and not disk.waited_for
    assert disk.volume.file_range_now(0, PAGES * PAGE) is None


async def test_medium_error_names_the_bad_extent(disk: ColdDisk) -> None:
    disk.bad = {7}
    error = await disk.read(2, 7, 11)
    assert isinstance(error, MediumFailure) and error.offset_bytes == 7 * PAGE


@pytest.mark.parametrize("stalled", ["reads_run", "readahead_runs"])
def test_slow_disk_gets_individual_reads_until_it_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stalled: str
) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk = ColdDisk(tmp_path / "v.img", monkeypatch)
        getattr(disk, stalled).clear()
        assert isinstance(await disk.read(2, 7), NotStarted)
        assert disk.submit(11, 13) is None
        disk.cached = {11, 13}
        getattr(disk, stalled).set()
        await wait_until(lambda: disk.submit(11, 13) is not None, what="a batch to be accepted again")
        await disk.volume.close()

    run(main)


def test_batch_that_times_out_in_a_blocked_cache_read_completes_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk = ColdDisk(tmp_path / "v.img", monkeypatch)
        results: list[object] = []
        has_timed_out = threading.Event()

        def read_cached(descriptor: int, buffers: Sequence[bytearray], offset: int) -> int:
            assert not disk.waited_for or has_timed_out.wait(20)
            return disk.read_cached(descriptor, buffers, offset)

        def on_done(result: object) -> None:
            results.append(result)
            has_timed_out.set()

        monkeypatch.setattr(file_system, "read_cached", read_cached)
        monkeypatch.setattr(uncached_reads, "BATCH_TIMEOUT_SECONDS", 0.05)
        assert disk.volume.submit_reads([(2 * PAGE, PAGE), (7 * PAGE, PAGE)], on_done)
        await wait_until(has_timed_out.is_set, what="the batch to time out")
        await wait_until(lambda: disk.submit(7) is not None, what="a batch to be accepted again")
        assert [type(result) for result in results] == [NotStarted] and disk.waited_for == [2]
        await disk.volume.close()

    run(main)


async def test_single_read_waits_for_a_slow_disk(disk: ColdDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The general path submits single reads, and cannot retry them."""
    monkeypatch.setattr(uncached_reads, "BATCH_TIMEOUT_SECONDS", 0)
    disk.reads_run.clear()
    single = disk.submit(2)
    assert isinstance(await disk.read(7, 9), NotStarted)
    disk.reads_run.set()
    assert single is not None and await single == pages(2)


async def test_read_of_a_closed_volume_fails(disk: ColdDisk) -> None:
    await disk.volume.close()
    assert isinstance(await disk.read(2), MediumFailure)


async def test_file_system_without_rwf_nowait_gets_individual_reads(
    disk: ColdDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*arguments: object) -> int:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(file_system, "read_cached", unsupported)
    assert await disk.read(2, 7) == pages(2, 7)
    assert disk.submit(2, 7) is None
