"""A writeback error fails the unacknowledged writes in flight, by every durable path, and loses only cached writes."""

import asyncio
import errno
import os
import threading
from contextlib import AsyncExitStack, suppress
from functools import partial
from unittest.mock import AsyncMock

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure, SpaceExhausted
from target.runtime import loop_handoff
from target.snapshots.memory_store import MemorySideFiles
from target.state.content_record import ContentRecord
from target.store_identity.content_samples import ContentSampler
from target.testing.harness.waiting import wait_until
from target.volumes import file_volume
from target.volumes.companions import atomic_write_log
from target.volumes.durability import shared_flushes
from target.volumes.durability.write_back_errors import WriteBackErrors
from target.volumes.file_io import blocking_io, inline_io
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PageCache
from tests.support import handoff_loop, volume_stacks

pytestmark = pytest.mark.sample("one case")

SIZE = volume_stacks.USED_BYTES
PAGE = 4096
OLD = b"o" * PAGE
NEW = b"n" * PAGE
LONG = inline_io.MAX_INLINE_BYTES + PAGE
ELSEWHERE = SIZE - PAGE


class LinuxDisk:
    """A model of Linux under files: the real file is the page cache, and ``durable`` has what the disk has.

    A failed writeback leaves its pages clean, so no later flush writes them, and only an eviction undoes them.
    """

    def __init__(self, monkeypatch):
        self.is_failing = False
        self.flush_count = 0
        self.may_write_durably = threading.Event()
        self.may_write_durably.set()
        self._durable = {}  # by descriptor
        self._clean = {}  # by descriptor: the content as of the last writeback
        self._lock = threading.RLock()

        monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
        monkeypatch.setattr(os, "fdatasync", self._flush)
        monkeypatch.setattr(blocking_io, "write_durably", self._write_durably)
        monkeypatch.setattr(PageCache, "evict", lambda *arguments: self._evict(*arguments))
        monkeypatch.setattr(PageCache, "has_any_page", lambda cache, offset, length: False)
        monkeypatch.setattr(WriteBackErrors, "write_dirty_pages", lambda *arguments: self._write_range(*arguments))

    def open(self, path, size_bytes=SIZE, fill=b"o"):
        path.write_bytes(content := fill * size_bytes)
        with path.open("rb") as file:
            os.fsync(file)
        volume = FileVolume.open(path, size_bytes)
        self._durable[volume.file.descriptor] = bytearray(content)
        self._clean[volume.file.descriptor] = bytearray(content)
        return volume

    def read(self, volume, offset_bytes=0, length_bytes=SIZE):
        return bytes(self._durable[volume.file.descriptor][offset_bytes : offset_bytes + length_bytes])

    def _write_back(self, descriptor, start=0, end=1 << 30):
        """Write back the dirty pages of a range, and return False if that has failed."""
        with self._lock:
            clean = self._clean.get(descriptor, b"")
            pages = ((at, os.pread(descriptor, PAGE, at)) for at in range(start, min(end, len(clean)), PAGE))
            dirty = [(at, page) for at, page in pages if page != clean[at : at + PAGE]]
            for at, page in dirty:
                clean[at : at + PAGE] = page
                if not self.is_failing:
                    self._durable[descriptor][at : at + PAGE] = page
            return not (dirty and self.is_failing)

    def _flush(self, descriptor):
        self.flush_count += 1
        if not self._write_back(descriptor):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _write_durably(self, descriptor, data, offset):
        assert self.may_write_durably.wait(10)
        count = os.pwrite(descriptor, data, offset)
        if not self._write_back(descriptor, offset, offset + count):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return count

    def _write_range(self, errors, offset, length):
        if not self._write_back(errors._descriptor, offset, offset + length):
            errors.add()

    def _evict(self, cache, start, end):
        descriptor = cache._descriptor.value
        with self._lock:
            if descriptor in self._durable:
                self._clean[descriptor][start:end] = content = self._durable[descriptor][start:end]
                os.pwrite(descriptor, content, start)


@pytest.fixture
def disk(monkeypatch):
    return LinuxDisk(monkeypatch)


@pytest.fixture
async def volume(disk, tmp_path):
    volume = disk.open(tmp_path / "v.img")
    await volume.flush()
    yield volume
    disk.is_failing = False
    volume.clear_lost_writes()
    await volume.close()


async def in_context(volume, length, *changes):
    with volume.unacknowledged([(0, length)]):
        for change in changes:
            await change()
        await volume.flush()


def write_piece(volume, index):
    return partial(volume.write, index * LONG, b"n" * LONG)


DURABLE_CHANGES = {
    "group commit": lambda volume: volume.write(0, NEW, fua=True),
    "RWF_DSYNC": lambda volume: volume.write(0, b"n" * LONG, fua=True),
    "write and flush": lambda volume: in_context(volume, PAGE, partial(volume.write, 0, NEW)),
    "pieces and flush": lambda volume: in_context(volume, 2 * LONG, write_piece(volume, 0), write_piece(volume, 1)),
    "unmap and flush": lambda volume: in_context(volume, PAGE, partial(volume.unmap, 0, PAGE)),
    "zeros and flush": lambda volume: in_context(volume, PAGE, partial(volume.write_zeros, 0, PAGE)),
}
each_change = pytest.mark.parametrize("change", DURABLE_CHANGES.values(), ids=DURABLE_CHANGES)


async def fail(disk, work):
    """Await ``work`` on a failing disk, and then repair the disk."""
    disk.is_failing = True
    with pytest.raises(MediumFailure):
        await work
    disk.is_failing = False


async def check_recovered(volume, disk):
    """Check that the next write succeeds, and that reads agree with the disk."""
    assert await volume.read(0, SIZE) == disk.read(volume)
    assert not volume.has_lost_writes
    await volume.write(ELSEWHERE, NEW, fua=True)
    assert disk.read(volume, ELSEWHERE) == NEW


@each_change
async def test_failed_change_fails_no_later_write(volume, disk, change):
    await fail(disk, change(volume))
    assert volume.path.read_bytes() == disk.read(volume)  # before any further I/O, for the successor of a killed array
    await check_recovered(volume, disk)


@each_change
@pytest.mark.parametrize("offset", [0, ELSEWHERE], ids=["same block", "other block"])
async def test_cached_write_is_lost_together_with_a_failed_change(volume, disk, change, offset):
    await volume.write(offset, b"c" * PAGE)
    await fail(disk, change(volume))

    assert volume.unflushed.lost_ranges == [(offset, PAGE)]
    with pytest.raises(MediumFailure):
        await volume.flush()
    assert volume.clear_lost_writes()
    await check_recovered(volume, disk)


@each_change
async def test_durable_change_repairs_a_lost_range_only_if_it_succeeds(volume, disk, change):
    await volume.write(0, b"c" * PAGE)
    await fail(disk, volume.flush())

    await fail(disk, change(volume))
    with pytest.raises(MediumFailure):
        await volume.flush()
    await change(volume)
    await check_recovered(volume, disk)


async def test_failed_atomic_write_fails_no_later_write(volume, disk, monkeypatch):
    def write_durably(descriptor, data, offset):
        try:
            return blocking_io.write_durably(descriptor, data, offset)
        except OSError:
            volume._losses.errors.add()  # as the probe does
            raise

    monkeypatch.setattr(atomic_write_log, "write_durably", write_durably)
    await fail(disk, volume.write_atomic(0, NEW))
    await check_recovered(volume, disk)


async def test_change_fails_although_another_flush_has_consumed_its_error(volume, disk):
    with pytest.raises(MediumFailure) as caught, volume.unacknowledged([(PAGE, PAGE)]):  # noqa: PT012
        await volume.write(PAGE, NEW)
        await fail(disk, volume.write(ELSEWHERE, NEW, fua=True))
        await volume.flush()

    assert caught.value.offset_bytes == PAGE
    await check_recovered(volume, disk)


async def test_completed_durable_write_is_not_lost_by_a_later_error(volume, disk):
    await volume.write(ELSEWHERE, NEW)
    await volume.write_through(0, NEW)
    await fail(disk, volume.flush())
    assert volume.unflushed.lost_ranges == [(ELSEWHERE, PAGE)]


async def test_cached_write_to_the_blocks_of_an_open_change_can_be_lost(volume, disk):
    with volume.unacknowledged([(0, PAGE)]):
        await volume.write(0, NEW)
        await volume.flush()
        await volume.write(0, b"c" * PAGE)  # another command, which gets its GOOD at once

    await fail(disk, volume.flush())
    assert volume.unflushed.lost_ranges == [(0, PAGE)]


async def test_cached_write_that_overlaps_the_end_of_an_open_change_can_be_lost(volume, disk):
    with pytest.raises(MediumFailure), volume.unacknowledged([(0, 2 * PAGE)]):  # noqa: PT012
        await volume.write(PAGE, 2 * NEW)
        await fail(disk, volume.flush())
    assert volume.unflushed.lost_ranges == [(PAGE, 2 * PAGE)]


async def test_change_that_was_aborted_before_its_flush_is_evicted_and_not_lost(volume, disk):
    with suppress(asyncio.CancelledError), volume.unacknowledged([(0, PAGE)]):
        await volume.write(0, NEW)
        raise asyncio.CancelledError

    await fail(disk, volume.flush())
    await check_recovered(volume, disk)


async def test_write_that_outlasts_its_timed_out_change_is_evicted_and_not_lost(volume, disk, monkeypatch):
    pwrite = os.pwrite
    may_write = threading.Event()
    monkeypatch.setattr(os, "pwrite", lambda *arguments: may_write.wait(10) and pwrite(*arguments))
    with suppress(TimeoutError), volume.unacknowledged([(0, LONG)]):
        writing = asyncio.create_task(volume.write(0, b"n" * LONG))
        await asyncio.sleep(0)
        raise TimeoutError

    await volume.flush()  # passes over the write
    may_write.set()
    await writing
    await fail(disk, volume.flush())
    await check_recovered(volume, disk)


async def test_error_of_an_aborted_write_with_rwf_dsync_fails_no_later_write(volume, disk):
    disk.may_write_durably.clear()
    writing = asyncio.create_task(volume.write_through(0, NEW))
    await asyncio.sleep(0)
    writing.cancel()
    await asyncio.wait([writing])

    disk.is_failing = True
    disk.may_write_durably.set()
    await wait_until(lambda: volume.unflushed.loss_count, what="the error")
    disk.is_failing = False
    await check_recovered(volume, disk)


@pytest.fixture
def full_disk(monkeypatch):
    """Make the writes of ``NEW`` to offset 0 fail with ENOSPC, after they have changed the page cache."""
    pwrite = os.pwrite

    def write_and_fail(descriptor, data, offset):
        count = pwrite(descriptor, data, offset)
        if (offset, data) == (0, NEW):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return count

    monkeypatch.setattr(os, "pwrite", write_and_fail)


async def test_write_that_failed_in_pwrite_is_evicted_and_not_lost(volume, disk, full_disk):
    with pytest.raises(SpaceExhausted):
        await DURABLE_CHANGES["write and flush"](volume)
    await fail(disk, volume.flush())
    await check_recovered(volume, disk)


async def test_write_that_failed_in_pwrite_repairs_no_lost_range(volume, disk, full_disk):
    await volume.write(0, b"c" * PAGE)
    await fail(disk, volume.flush())
    with pytest.raises(MediumFailure):
        await volume.write(0, NEW, fua=True)
    assert volume.unflushed.lost_ranges == [(0, PAGE)]


async def test_block_that_an_error_drops_after_its_read_does_not_become_a_sample(volume, disk, monkeypatch):
    sampler = ContentSampler(volume, ContentRecord(), AsyncMock(), AsyncMock(), AsyncMock())
    flush = volume.flush

    async def flush_after_error():
        await fail(disk, flush())
        await flush()

    with suppress(MediumFailure), volume.unacknowledged([(0, PAGE)]), monkeypatch.context() as patch:
        await volume.write(0, NEW)
        patch.setattr(volume, "flush", flush_after_error)
        await sampler.update([(0, PAGE)], AsyncMock())
    assert not await sampler.has_differences()


@pytest.mark.parametrize("is_first_write", [True, False])
@pytest.mark.parametrize("name", ["write and flush", "unmap and flush", "group commit"])
@pytest.mark.parametrize("layer", ["snapshot", "encryption", "promoted"])
async def test_failed_change_through_a_filter_fails_no_later_write(volume, disk, layer, name, is_first_write):
    async with AsyncExitStack() as stack:
        top = await stack.enter_async_context(getattr(volume_stacks, layer)(volume))
        if not is_first_write:
            await top.write(0, b"f" * PAGE, fua=True)
        before = bytes(await top.read(0, REGION_BYTES))

        await fail(disk, DURABLE_CHANGES[name](top))
        assert await top.read(0, REGION_BYTES) == before
        assert not top.has_lost_writes
        await top.write(ELSEWHERE, NEW, fua=True)


@pytest.fixture
async def export(volume, disk, tmp_path, monkeypatch):
    """A writable export of a snapshot of ``volume``, and the file of its overlay."""
    files = {}

    async def create(store, number, size_bytes):
        files[number] = disk.open(tmp_path / f"side{number}", size_bytes, fill=b"\0")
        return files[number]

    monkeypatch.setattr(MemorySideFiles, "create", create)
    async with volume_stacks.export(volume) as export:
        yield export, files[min(files)]


@pytest.mark.parametrize("good_flushes", [0, 1, 2], ids=["copy", "mark", "second write"])
async def test_failed_write_to_an_export_fails_no_later_write(export, disk, monkeypatch, good_flushes):
    export, file = export
    flush = os.fdatasync
    first = disk.flush_count

    def fail_later(descriptor):
        disk.is_failing = disk.flush_count - first >= good_flushes
        flush(descriptor)

    with monkeypatch.context() as patch, pytest.raises(MediumFailure):  # noqa: PT012
        patch.setattr(os, "fdatasync", fail_later)
        for data in NEW, b"2" * PAGE:
            await in_context(export, PAGE, partial(export.write, 0, data))
    disk.is_failing = False
    assert await export.read(0, 2 * PAGE) == (NEW if good_flushes == 2 else OLD) + OLD

    await export.write(PAGE, NEW, fua=True)
    assert await file.read(0, file.size_bytes) == disk.read(file, 0, file.size_bytes)


async def test_region_is_not_marked_if_another_flush_has_consumed_the_error_of_its_copy(volume, disk, monkeypatch):
    flush = volume.flush

    async def flush_after_error():
        await fail(disk, flush())
        await flush()

    async with volume_stacks.promoted(volume) as top:
        before = bytes(await top.read(0, REGION_BYTES))
        with monkeypatch.context() as patch, pytest.raises(MediumFailure):  # noqa: PT012
            patch.setattr(volume, "flush", flush_after_error)
            await top.write(0, NEW)
        assert await top.read(0, REGION_BYTES) == before


@pytest.fixture
def on_array_loop(disk, tmp_path, monkeypatch):
    """Return a function that runs a scenario with a flushed volume on a fast disk, on an idle loop with the handoff."""
    monkeypatch.setattr(shared_flushes, "SHORT_FLUSH_SECONDS", 60)
    monkeypatch.setattr(loop_handoff, "HANDOFF_AFTER_SECONDS", 60)
    monkeypatch.setattr(loop_handoff.Handoff, "wake_monitor", lambda handoff: None)
    monkeypatch.setattr(loop_handoff.Handoff, "has_idle_time", lambda handoff: True)

    def run(scenario):
        async def main(loop):
            volume = disk.open(tmp_path / "v.img")
            await volume.flush()
            await scenario(volume)
            await volume.close()

        handoff_loop.run(main)

    return run


def test_lone_write_is_durable_when_commit_now_returns(on_array_loop, disk):
    async def scenario(volume):
        assert volume.commit_now([(0, NEW)])
        assert disk.read(volume, 0, PAGE) == NEW
        assert volume.skip_flush()

    on_array_loop(scenario)


def test_commit_now_succeeds_if_the_loop_has_become_busy_during_its_write(on_array_loop, disk, monkeypatch):
    """Its caller may have been detached by then, and could only fail the command."""

    async def scenario(volume):
        monkeypatch.setattr(loop_handoff.Handoff, "has_idle_time", lambda _: not volume.unflushed.open_changes)
        assert volume.commit_now([(0, NEW)])
        assert disk.read(volume, 0, PAGE) == NEW

    on_array_loop(scenario)


def test_commit_now_declines_a_batch_and_a_write_behind_unflushed_data(on_array_loop):
    async def scenario(volume):
        assert not volume.commit_now([(0, NEW), (PAGE, NEW)])
        await volume.write(ELSEWHERE, NEW)
        assert not volume.commit_now([(0, NEW)])
        assert await volume.read(0, 2 * PAGE) == 2 * OLD

    on_array_loop(scenario)


def test_failed_commit_now_fails_no_later_write(on_array_loop, disk):
    async def scenario(volume):
        disk.is_failing = True
        assert not volume.commit_now([(0, NEW)])
        disk.is_failing = False
        await check_recovered(volume, disk)

    on_array_loop(scenario)
