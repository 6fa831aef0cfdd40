"""FileVolume: which I/O runs on the event loop, and which in a worker thread because it may block."""

import asyncio
import errno
import os
import tempfile
import threading
from functools import partial
from pathlib import Path

import pytest

from storage_model.volume import MediumFailure
from target.runtime import eager
from target.volumes import file_volume
from target.volumes.file_io import inline_io
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from target.volumes.linux.file_system import RWF_NOWAIT, PageCache, is_on_memory_fs
from tests.support import handoff_loop

pytestmark = pytest.mark.sample("one case")

SIZE = 1 << 20


PREADV = os.preadv
FLAGGED_PREADV = file_system._flagged_preadv


@pytest.fixture(autouse=True)
def all_reads_through_os(monkeypatch):
    """Let a test intercept the reads with flags at ``os.preadv``, also with a Python that rejects flags."""

    def preadv(descriptor, buffers, offset, flags=0):
        return FLAGGED_PREADV(descriptor, buffers, offset, flags) if flags else PREADV(descriptor, buffers, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    monkeypatch.setattr(file_system, "_flagged_preadv", lambda *arguments: os.preadv(*arguments))


class Calls:
    """A recorder of read and write system calls, as (name, whether the call ran on the event loop)."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[tuple[str, bool]] = []
        self._patch = monkeypatch
        for name in ("pread", "preadv", "pwrite", "pwritev"):
            self.replace(name, getattr(os, name))

    def replace(self, name, function):
        def recording(*arguments):
            self.made.append((name, threading.current_thread() is threading.main_thread()))
            return function(*arguments)

        self._patch.setattr(os, name, recording)

    def take(self) -> list[tuple[str, bool]]:
        made = self.made
        self.made = []
        return made


@pytest.fixture
def calls(monkeypatch):
    return Calls(monkeypatch)


@pytest.fixture
async def disk(tmp_path, monkeypatch):
    """A volume that behaves as on a disk, even if the temporary directory is on tmpfs."""
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    yield volume
    await volume.close()


@pytest.fixture
async def memory(tmp_path, monkeypatch):
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: True)
    volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
    yield volume
    await volume.close()


async def write_in_callback(volume, offset, data):
    """Write outside any Task, as the data path does, so that the loop can be handed off if the disk hangs."""
    written = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_soon(lambda: eager.start(volume.write(offset, data), written.set_result))
    await written


def refuse(code):
    def preadv(descriptor, buffers, offset, flags=0):
        if flags & RWF_NOWAIT:
            raise OSError(code, os.strerror(code))
        return PREADV(descriptor, buffers, offset, flags)

    return preadv


async def test_unsupported_rwf_nowait_is_tried_only_once(disk, calls):
    await disk.write(0, b"d" * 8192)
    calls.replace("preadv", refuse(errno.EOPNOTSUPP))
    calls.take()
    assert await disk.read(0, 8192) == b"d" * 8192
    assert calls.take() == [("preadv", True), ("preadv", False)]
    assert await disk.read(4096, 4096) == b"d" * 4096
    assert calls.take() == [("pread", False)]


async def test_uncached_read_uses_a_thread_and_rwf_nowait_is_tried_again(disk, calls):
    calls.replace("preadv", refuse(errno.EAGAIN))
    for _ in range(2):
        assert await disk.read(0, 4096) == bytes(4096)
        assert calls.take() == [("preadv", True), ("preadv", False)]


async def test_partly_cached_read_fetches_only_the_remainder(disk, calls):
    await disk.write(0, b"a" * 4096 + b"b" * 4096)
    read: list[tuple[int, int]] = []

    def half(descriptor, buffers, offset, flags=0):
        views = [memoryview(buffer) for buffer in buffers]
        read.append((offset, sum(map(len, views))))
        if flags & RWF_NOWAIT:
            return PREADV(descriptor, [views[0][:4096]], offset)
        return PREADV(descriptor, views, offset)

    calls.replace("preadv", half)
    assert await disk.read(0, 8192) == b"a" * 4096 + b"b" * 4096
    assert read == [(0, 8192), (4096, 4096)]


@pytest.mark.parametrize("code", [errno.EAGAIN, errno.EOPNOTSUPP, None])
async def test_read_from_a_truncated_file_reports_the_first_missing_block(disk, calls, code):
    await disk.write(0, b"d" * 8192)
    if code is not None:
        calls.replace("preadv", refuse(code))
        await disk.read(0, 512)
    os.truncate(disk.path, 4096)
    with pytest.raises(MediumFailure) as error:
        await disk.read(0, 8192)
    assert error.value.offset_bytes == 4096


async def test_a_file_in_memory_needs_no_thread(memory, calls):
    await memory.write(512, b"u" * 512)
    await memory.write(4096, b"f" * 4096, fua=True)
    assert await memory.read(0, 8192) == bytes(512) + b"u" * 512 + bytes(3072) + b"f" * 4096
    await memory.flush()
    assert calls.take() == [("pwrite", True), ("pwrite", True), ("pread", True)]
    os.truncate(memory.path, 4096)
    with pytest.raises(MediumFailure) as error:
        await memory.read(0, 8192)
    assert error.value.offset_bytes == 4096


async def test_a_large_transfer_takes_a_thread(disk, calls):
    await _large_transfer(disk, calls)


async def test_a_large_transfer_takes_a_thread_in_memory_too(memory, calls):
    await _large_transfer(memory, calls)


async def _large_transfer(volume, calls):
    data = os.urandom(512 << 10)
    await volume.write(0, data)
    assert await volume.read(0, len(data)) == data
    assert calls.take() == [("pwrite", False)] * 2 + [("pread", False)]  # written in pieces of one folio


@pytest.mark.parametrize(
    ("offset", "length", "partial_pages"),
    [
        (0, 512, {0}),
        (512, 512, {0}),
        (3584, 512, {0}),
        (3584, 1024, {0, 1}),
        (512, 7680, {0}),
        (4096, 4608, {2}),
        (512, 8192, {0, 2}),
        (4096, 8192, set()),
    ],
)
@pytest.mark.parametrize("uncached_page", range(3))
async def test_write_takes_a_thread_only_if_a_partly_written_page_is_not_cached(
    disk, calls, offset, length, partial_pages, uncached_page
):
    def probe(descriptor, buffers, at, flags):
        assert flags & RWF_NOWAIT
        if at // 4096 == uncached_page:
            raise BlockingIOError
        return 1

    calls.replace("preadv", probe)
    data = os.urandom(length)
    is_inline = uncached_page not in partial_pages
    assert disk.write_now([(offset, data)]) is is_inline
    calls.take()
    await write_in_callback(disk, offset, data)
    assert [call for call in calls.take() if call[0] != "preadv"] == [("pwrite", is_inline)]
    assert disk.path.read_bytes()[: offset + length + 512] == bytes(offset) + data + bytes(512)


@pytest.mark.parametrize(("method", "system_call"), [("read", "preadv"), ("file_range_now", "sendfile")])
def test_event_loop_continues_while_a_cached_read_blocks(method, system_call, tmp_path, monkeypatch):
    """A hit can start the readahead, which waits for a hung disk."""
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    monkeypatch.setattr(PageCache, "is_cached", lambda cache, offset, length: True)
    has_recovered = threading.Event()

    def block(*arguments):
        assert has_recovered.wait(10)
        return 4096

    async def main(loop):
        volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
        monkeypatch.setattr(os, system_call, block)
        loop.call_soon(has_recovered.set)
        if method == "read":
            assert await volume.read(0, 4096) == bytes(4096)
        else:
            assert volume.file_range_now(0, 4096) is None
        await volume.close()

    handoff_loop.run(main)


@pytest.mark.parametrize("place", ["event loop", "thread after a miss", "thread"])
def test_read_that_hangs_counts_as_a_stall(place, tmp_path, monkeypatch):
    """Otherwise health is silent, and volume move waits in vain for the read."""
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    has_started = threading.Event()
    has_recovered = threading.Event()

    def block(system_call, *arguments):
        if arguments[3:] == (RWF_NOWAIT,) and place != "event loop":
            raise BlockingIOError
        has_started.set()
        assert has_recovered.wait(10)
        return system_call(*arguments)

    async def main(loop):
        volume = FileVolume.open(tmp_path / "v.img", SIZE, create=True)
        monkeypatch.setattr(os, "pread", partial(block, os.pread))
        monkeypatch.setattr(os, "preadv", partial(block, os.preadv))
        reading = asyncio.create_task(volume.read(0, SIZE if place == "thread" else 4096))
        try:
            await asyncio.to_thread(has_started.wait, 10)
            assert not volume.is_stalled, "the read is only slow"
            monkeypatch.setattr(file_volume, "_HUNG_READ_SECONDS", 0.0)
            assert volume.is_stalled
        finally:
            has_recovered.set()

        await reading
        assert not volume.is_stalled
        await volume.close()

    handoff_loop.run(main)


async def test_partial_page_write_takes_a_thread_without_rwf_nowait(disk, calls):
    calls.replace("preadv", refuse(errno.EOPNOTSUPP))
    await write_in_callback(disk, 512, b"u" * 512)
    assert calls.take() == [("preadv", True), ("pwrite", False)]


async def test_writes_move_to_threads_while_the_disk_throttles_writers(disk, calls, monkeypatch):
    monkeypatch.setattr(inline_io, "_STALL_SECONDS", -1.0)  # every write is a slow one
    sleeps = iter(range(100))
    monkeypatch.setattr(inline_io, "_voluntary_switches", lambda: next(sleeps))
    for _ in range(3):
        await write_in_callback(disk, 0, b"a" * 4096)
    # It takes two slow writes to switch to threads.
    assert calls.take() == [("pwrite", True), ("pwrite", True), ("pwrite", False)]
    monkeypatch.setattr(inline_io, "monotonic", lambda: float("inf"))
    await write_in_callback(disk, 0, b"a" * 4096)
    assert calls.take() == [("pwrite", True)]


async def test_preempted_write_does_not_move_writes_to_threads(disk, calls, monkeypatch):
    monkeypatch.setattr(inline_io, "_STALL_SECONDS", -1.0)
    monkeypatch.setattr(inline_io, "_voluntary_switches", lambda: 7)
    for _ in range(4):
        await write_in_callback(disk, 0, b"a" * 4096)
    assert calls.take() == [("pwrite", True)] * 4


async def test_short_write_is_continued(disk, calls):
    pwrite = os.pwrite
    calls.replace("pwrite", lambda descriptor, data, offset: pwrite(descriptor, memoryview(data)[:1000], offset))
    data = os.urandom(8192)
    await disk.write(0, data)
    assert await disk.read(0, 8192) == data


def test_tmpfs_is_detected_as_a_memory_file_system():
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, directory, kind, *_ = line.split()
        if kind not in ("tmpfs", "ext4", "proc", "overlay", "xfs", "btrfs") or not os.access(directory, os.R_OK):
            continue
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            # Only the topmost mount on a directory is visible.
            if _topmost(directory) == kind:
                assert is_on_memory_fs(descriptor) is (kind == "tmpfs"), directory
        finally:
            os.close(descriptor)
    assert is_on_memory_fs(-1) is False


def _topmost(directory: str) -> str:
    lines = Path("/proc/self/mounts").read_text().splitlines()
    return [fields[2] for fields in map(str.split, lines) if fields[1] == directory][-1]


async def test_concurrent_io_on_a_memory_file_system_is_correct():
    """Use a real tmpfs if /dev/shm exists."""
    directory = Path("/dev/shm")
    if not directory.is_dir():
        directory = Path(tempfile.gettempdir())
    with tempfile.TemporaryDirectory(dir=directory) as name:
        volume = FileVolume.open(Path(name) / "v.img", SIZE, create=True)
        blocks = [os.urandom(4096) for _ in range(64)]
        await asyncio.gather(*(volume.write(index * 4096, block) for index, block in enumerate(blocks)))
        assert await asyncio.gather(*(volume.read(index * 4096, 4096) for index in range(64))) == blocks
        await volume.close()
