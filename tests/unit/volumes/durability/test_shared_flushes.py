"""Group commit in FileVolume: which flushes and FUA writes share an fdatasync(2), and which must not."""

import asyncio
import errno
import math
import os
import threading
from collections.abc import AsyncIterator
from queue import SimpleQueue

import pytest

from storage_model.volume import MediumFailure, SpaceExhausted
from target.volumes import file_volume
from target.volumes.durability import shared_flushes, write_back_errors
from target.volumes.durability.shared_flushes import BACKLOG_BYTES, BACKLOG_WRITES, MAX_CONCURRENT_FLUSHES
from target.volumes.file_io import blocking_io, inline_io
from target.volumes.file_volume import FileVolume

PAGE = b"x" * 4096


class Sync:
    """One fdatasync call, which blocks until :meth:`finish`."""

    def __init__(self) -> None:
        self.errno: SimpleQueue[int] = SimpleQueue()

    def finish(self, code: int = 0) -> None:
        self.errno.put(code)


class GatedDisk:
    """A disk whose flushes the test completes one by one. Writes with RWF_DSYNC complete at once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.syncs: list[Sync] = []
        self.durable_writes: list[int] = []
        self._loop = asyncio.get_running_loop()
        self._started: asyncio.Queue[Sync] = asyncio.Queue()
        self._is_open = threading.Event()
        monkeypatch.setattr(os, "fdatasync", self._sync)
        monkeypatch.setattr(blocking_io, "write_durably", self._write_durably)
        monkeypatch.setattr(shared_flushes, "SHORT_FLUSH_SECONDS", 0)  # however soon the test completes one

    async def next_sync(self) -> Sync:
        return await asyncio.wait_for(self._started.get(), 10)

    def open(self) -> None:
        """Let all flushes succeed from now on."""
        self._is_open.set()
        for sync in self.syncs:
            sync.finish()

    def _sync(self, descriptor: int) -> None:
        self.syncs.append(sync := Sync())
        is_gated = not self._is_open.is_set()  # before the test can fail this call and then open the disk
        self._loop.call_soon_threadsafe(self._started.put_nowait, sync)
        if is_gated and (code := sync.errno.get()):
            raise OSError(code, os.strerror(code))

    def _write_durably(self, descriptor: int, data: bytes, offset: int) -> int:
        self.durable_writes.append(offset)
        return os.pwrite(descriptor, data, offset)


@pytest.fixture
async def disk(monkeypatch) -> GatedDisk:
    return GatedDisk(monkeypatch)


@pytest.fixture
async def volume(tmp_path, monkeypatch) -> AsyncIterator[FileVolume]:
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    monkeypatch.setattr(inline_io, "_STALL_SECONDS", math.inf)  # after slow writes, FUA writes would share no flush
    volume = FileVolume.open(tmp_path / "v.img", 4 << 20, create=True)
    yield volume
    volume.clear_lost_writes()
    await volume.close()


@pytest.fixture(autouse=True)
def _open_at_the_end(volume: FileVolume, disk: GatedDisk):
    yield
    disk.open()


def submit(volume: FileVolume, *offsets: int) -> asyncio.Future[Exception | None]:
    """Submit a batch of FUA writes, or a flush if there are no ``offsets``."""
    result: asyncio.Future[Exception | None] = asyncio.Future()

    def done(error: Exception | None) -> None:
        assert asyncio.current_task() is None
        result.set_result(error)

    writes = [(offset, PAGE) for offset in offsets]
    assert volume.submit_writes(writes, done, fua=True) if writes else volume.submit_flush(done)
    return result


async def start_commit(volume: FileVolume, disk: GatedDisk) -> tuple[asyncio.Future[Exception | None], Sync]:
    await volume.write(0, PAGE)
    return submit(volume), await disk.next_sync()


async def test_simultaneous_flushes_and_fua_writes_share_one_fdatasync(volume, disk):
    commands = asyncio.gather(volume.flush(), volume.write(0, PAGE, fua=True), return_exceptions=True)
    await asyncio.sleep(0)
    batches = [submit(volume), submit(volume, 4096, 12288)]
    sync = await disk.next_sync()
    assert volume.path.read_bytes()[:16384] == PAGE + PAGE + bytes(4096) + PAGE
    assert not commands.done() and not any(batch.done() for batch in batches)
    sync.finish()
    assert [*await commands, *await asyncio.gather(*batches)] == [None] * 4
    assert (len(disk.syncs), disk.durable_writes) == (1, [])


@pytest.mark.parametrize("length", [len(PAGE), 2 * BACKLOG_BYTES])
async def test_fua_write_and_flush_of_a_host_with_o_dsync_wait_for_the_disk_once(volume, disk, length):
    disk.open()
    await volume.flush()
    disk.syncs.clear()
    for commits in range(1, 4):
        await volume.write(0, bytes(length), fua=True)
        await volume.flush()
        assert len(disk.syncs) + len(disk.durable_writes) == commits


async def test_late_flushes_wait_for_an_fdatasync_that_starts_after_them(volume, disk):
    running = [await start_commit(volume, disk) for _ in range(MAX_CONCURRENT_FLUSHES)]
    late = []
    for offset in (0, 4096, 8192):
        await volume.write(offset, PAGE)
        late.append(submit(volume))
        await asyncio.sleep(0)
    for flush, sync in running:
        sync.finish()
        assert await flush is None
    sync = await disk.next_sync()
    assert not any(flush.done() for flush in late)
    sync.finish()
    assert await asyncio.gather(*late) == [None] * 3
    assert len(disk.syncs) == MAX_CONCURRENT_FLUSHES + 1


@pytest.mark.parametrize(("code", "expected"), [(errno.EIO, MediumFailure), (errno.ENOSPC, SpaceExhausted)])
async def test_failed_fdatasync_fails_its_whole_group_and_the_overlapping_one(volume, disk, code, expected):
    await volume.write(0, PAGE)
    group = [submit(volume), submit(volume, 8192)]
    failing = await disk.next_sync()
    overlapping = submit(volume, 16384)
    succeeding = await disk.next_sync()
    failing.finish(code)
    assert [type(error) for error in await asyncio.gather(*group)] == [expected] * 2
    succeeding.finish()
    assert isinstance(await overlapping, MediumFailure)
    assert volume.unflushed.lost_ranges == [(0, 4096)]  # only the cached write


async def test_failed_fdatasync_fails_the_groups_in_flight_but_not_the_queued_one(volume, disk):
    failed = submit(volume, 0)
    failing = await disk.next_sync()
    overlapping = submit(volume, 4096)
    await disk.next_sync()
    queued = submit(volume, 8192)

    failing.finish(errno.EIO)
    assert isinstance(await failed, MediumFailure)
    disk.open()
    assert isinstance(await overlapping, MediumFailure)
    assert await queued is None
    assert not volume.has_lost_writes


async def test_fua_write_does_not_wait_for_the_pieces_of_a_long_write(volume, disk):
    with volume.unacknowledged([(4096, 2 * BACKLOG_BYTES)]):
        await volume.write(4096, bytes(2 * BACKLOG_BYTES))
        await asyncio.wait_for(volume.write(0, PAGE, fua=True), 10)
        assert (disk.syncs, disk.durable_writes) == ([], [0])
        disk.open()
        await volume.flush()


@pytest.mark.parametrize("fua", [False, True])
async def test_write_that_outlasts_a_failed_flush_fails_or_counts_as_lost(volume, disk, monkeypatch, fua):
    pwrite = os.pwrite
    may_return = threading.Event()
    monkeypatch.setattr(os, "pwrite", lambda *arguments: may_return.wait(10) and pwrite(*arguments))
    writing = asyncio.gather(volume.write(0, bytes(BACKLOG_BYTES), fua=fua), return_exceptions=True)
    for code in (0, errno.EIO):
        flush = submit(volume)
        (await disk.next_sync()).finish(code)
        await flush
    disk.open()
    may_return.set()
    assert [isinstance(result, MediumFailure) for result in await writing] == [fua]
    assert volume.has_lost_writes != fua
    assert isinstance(await submit(volume), MediumFailure) != fua


async def test_failed_fua_write_does_not_fail_the_rest_of_its_group(volume, disk, monkeypatch):
    pwrite = os.pwrite

    def full_at_start(descriptor, data, offset):
        if not offset:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", full_at_start)
    disk.open()
    failed, *others = await asyncio.gather(submit(volume, 0), submit(volume, 4096), submit(volume))
    assert isinstance(failed, SpaceExhausted)
    assert others == [None, None]
    with pytest.raises(SpaceExhausted):
        await volume.write(0, PAGE, fua=True)


@pytest.mark.parametrize(("count", "length"), [(BACKLOG_WRITES + 1, 4096), (1, BACKLOG_BYTES + 4096), (2049, 4096)])
async def test_fua_write_does_not_wait_for_a_backlog_of_other_writes(volume, disk, count, length):
    for index in range(count):
        await volume.write(index % 1024 * 4096, bytes(length))
    assert not volume.submit_writes([(0, PAGE)], pytest.fail, fua=True)
    await volume.write(0, PAGE, fua=True)
    assert not disk.syncs
    flush = submit(volume)
    await disk.next_sync()
    await volume.write(4096, PAGE, fua=True)  # while the backlog is being flushed
    assert disk.durable_writes == [0, 4096]
    disk.open()
    await flush
    await volume.write(8192, PAGE, fua=True)
    assert (len(disk.syncs), disk.durable_writes) == (2, [0, 4096])


async def test_queued_fua_writes_do_not_wait_for_a_backlog_that_builds_up_behind_them(volume, disk):
    running = [await start_commit(volume, disk) for _ in range(MAX_CONCURRENT_FLUSHES)]
    writes = asyncio.gather(submit(volume, 0), volume.write(4096, PAGE, fua=True))
    flushes = asyncio.gather(submit(volume), volume.flush())
    await volume.write(8192, bytes(2 * BACKLOG_BYTES))
    running[0][1].finish()
    await disk.next_sync()
    assert await asyncio.wait_for(writes, 10) == [None, None]
    assert sorted(disk.durable_writes) == [0, 4096] and not flushes.done()
    disk.open()
    assert await flushes == [None, None]


async def test_backlog_that_hosts_never_flush_is_flushed_eventually(volume, disk, monkeypatch):
    await volume.write(0, bytes(2 * BACKLOG_BYTES))
    for _ in range(2):
        await volume.write(0, PAGE, fua=True)
    assert not disk.syncs
    monkeypatch.setattr(shared_flushes, "BACKLOG_FLUSH_SECONDS", 0.0)
    await volume.write(0, PAGE, fua=True)
    await disk.next_sync()
    assert disk.durable_writes == [0, 0, 0]


async def test_write_without_fua_is_not_batched(volume):
    assert not volume.submit_writes([(0, PAGE)], pytest.fail)


async def test_only_the_first_flush_after_the_open_or_a_change_goes_to_the_disk(volume, disk):
    disk.open()
    changes = (
        lambda: asyncio.sleep(0),
        lambda: volume.write(0, PAGE),
        lambda: volume.write(0, bytes(BACKLOG_BYTES)),
        lambda: volume.write(0, PAGE, fua=True),
        lambda: volume.unmap(0, 4096),
        lambda: volume.write_zeros(0, 2 << 20),
        lambda: volume.grow(8 << 20),
    )
    for count, change in enumerate(changes, 1):
        await change()
        await volume.flush()
        assert await submit(volume) is None
        assert len(disk.syncs) == count


async def test_flush_after_a_read_error_tests_the_disk(volume, disk):
    disk.open()
    await volume.flush()
    os.truncate(volume.path, 0)
    with pytest.raises(MediumFailure):
        await volume.read(0, 4096)
    await volume.flush()
    assert len(disk.syncs) == 2


async def test_flush_covers_an_aborted_write_that_has_outlasted_the_previous_flush(volume, disk, monkeypatch):
    pwrite = os.pwrite
    may_write = threading.Event()
    monkeypatch.setattr(os, "pwrite", lambda *arguments: may_write.wait(10) and pwrite(*arguments))
    disk.open()
    writing = asyncio.create_task(volume.write(0, bytes(BACKLOG_BYTES)))
    await volume.flush()
    writing.cancel()
    may_write.set()
    await asyncio.to_thread(volume._workers.shut_down)
    await volume.flush()
    assert len(disk.syncs) == 2


@pytest.mark.parametrize(("code", "expected"), [(0, type(None)), (errno.EIO, MediumFailure)])
async def test_flush_is_not_skipped_while_the_flush_of_its_writes_is_in_flight(volume, disk, code, expected):
    first, running = await start_commit(volume, disk)
    assert not volume.skip_flush()
    second = submit(volume)
    own = await disk.next_sync()

    running.finish(code)
    await first
    own.finish()
    assert type(await second) is expected
    assert volume.skip_flush() == (not code)


@pytest.mark.parametrize("has_other_write", [False, True])
@pytest.mark.parametrize("method", ["write_through", "write_atomic"])
async def test_flush_after_a_durable_write_goes_to_the_disk_only_for_other_data(volume, disk, method, has_other_write):
    disk.open()
    await volume.flush()
    if has_other_write:
        await volume.write(0, PAGE)
    await getattr(volume, method)(4096, PAGE)
    await volume.flush()
    assert len(disk.syncs) == 1 + has_other_write
    assert volume.unflushed.list_latest()[-1] == (4096, 4096)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_flush_covers_the_readable_data_of_an_unfinished_durable_write(volume, disk, monkeypatch, is_aborted):
    may_return = threading.Event()
    monkeypatch.setattr(blocking_io, "write_durably", lambda *arguments: may_return.wait(10) and os.pwrite(*arguments))
    disk.open()
    await volume.flush()
    writing = asyncio.create_task(volume.write_through(0, PAGE))
    await asyncio.sleep(0)
    if is_aborted:
        writing.cancel()
        await asyncio.wait([writing])

    await volume.flush()
    await volume.flush()  # the write may have reached the page cache only after the first one
    may_return.set()
    await asyncio.wait([writing])
    assert len(disk.syncs) == 3


async def test_writeback_error_during_a_successful_durable_write_is_logged(volume, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(write_back_errors, "_consume_error", lambda descriptor: True)
        with pytest.raises(MediumFailure):
            await volume.write_through(0, PAGE)
    assert caplog.text.count("writes in flight fail, but no acknowledged write is lost") == 1
