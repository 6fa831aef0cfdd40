"""Reads that do not wait and durable writes, whether Python, only the C library, or neither accepts their flags."""

import ctypes
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from storage_model.volume import MediumFailure
from target.volumes import file_volume
from target.volumes.durability.shared_flushes import SharedFlushes
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from target.volumes.linux.file_system import RWF_DSYNC, RWF_NOWAIT, read_cached, write_durably

PAGE = b"p" * 4096
WITH_FLAGS = pytest.mark.parametrize("system", ["python", "libc"], indirect=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("address", ctypes.c_void_p), ("length", ctypes.c_size_t))


def choose_preadv_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_system, "_flagged_preadv", file_system._choose_flagged_preadv())


class System:
    """A Python and a C library in which ``provider`` accepts flags, over a disk that can fail or have nothing cached.

    It passes no flag to the kernel, so that it works with any interpreter and file system.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, provider: str) -> None:
        self.is_cached = True
        self.sync_errors: list[int] = []
        self.syncs = 0
        self.rejected_calls = 0
        self.blocking_reads_on_loop = 0
        self._provider = provider
        self._preadv = os.preadv
        self._pwritev = os.pwritev
        self._pread = os.pread
        monkeypatch.setattr(os, "preadv", self._in_python(self._read))
        monkeypatch.setattr(os, "pwritev", self._in_python(self._write))
        monkeypatch.setattr(os, "pread", self._read_bytes)
        monkeypatch.setattr(os, "fdatasync", self._sync)
        monkeypatch.setattr(file_system, "_preadv2", self._in_libc(self._read) if provider == "libc" else None)
        monkeypatch.setattr(file_system, "_pwritev2", self._in_libc(self._write) if provider == "libc" else None)
        choose_preadv_again(monkeypatch)

    def _in_python(self, call: Callable[..., int]) -> Callable[..., int]:
        def function(descriptor, buffers, offset, flags=0):
            if flags and self._provider != "python":
                self.rejected_calls += 1
                raise NotImplementedError("preadv2: flags unavailable on this platform")
            return call(descriptor, buffers, offset, flags)

        return function

    def _in_libc(self, call: Callable[..., int]) -> Callable[..., int]:
        def function(descriptor, vector, count, offset, flags):
            entries = (_Iovec * count).from_buffer(vector)
            buffers = [(ctypes.c_char * entry.length).from_address(entry.address) for entry in entries]
            try:
                return call(descriptor, buffers, offset.value, flags)
            except OSError as error:
                ctypes.set_errno(error.errno or 0)
                return -1

        return function

    def _read(self, descriptor, buffers, offset, flags):
        if flags != RWF_NOWAIT:
            self._block()
        elif not self.is_cached:
            raise OSError(errno.EAGAIN, "not cached")
        return self._preadv(descriptor, buffers, offset)

    def _read_bytes(self, descriptor, length, offset):
        self._block()
        return self._pread(descriptor, length, offset)

    def _block(self) -> None:
        self.blocking_reads_on_loop += threading.current_thread() is threading.main_thread()

    def _write(self, descriptor, buffers, offset, flags):
        done = self._pwritev(descriptor, buffers, offset)
        if flags == RWF_DSYNC:
            self._sync(descriptor)
        return done

    def _sync(self, descriptor: int) -> None:
        if self.sync_errors:
            code = self.sync_errors.pop()
            raise OSError(code, os.strerror(code))
        self.syncs += 1


@pytest.fixture(params=["python", "libc", "neither"])
def system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> System:
    return System(monkeypatch, request.param)


@pytest.fixture
async def volume(system: System, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FileVolume]:
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    monkeypatch.setattr(SharedFlushes, "admit_fua_write", lambda flushes: False)  # so that they use RWF_DSYNC
    volume = FileVolume.open(tmp_path / "v.img", 1 << 20, create=True)
    system.syncs = system.blocking_reads_on_loop = 0  # the array opens a file in a thread
    yield volume
    volume.clear_lost_writes()
    await volume.close()


async def test_write_with_fua_is_synchronized(system: System, volume: FileVolume) -> None:
    await volume.write(4096, PAGE, fua=True)
    assert system.syncs == 1
    assert await volume.read(0, 8192) == bytes(4096) + PAGE


async def test_atomic_write_synchronizes_record_data_and_cleared_record(system: System, volume: FileVolume) -> None:
    await volume.write_atomic(4096, PAGE)
    assert system.syncs == 3
    assert await volume.read(0, 8192) == bytes(4096) + PAGE


async def test_write_back_error_during_fua_write_fails_later_flushes(system: System, volume: FileVolume) -> None:
    await volume.write(8192, PAGE)
    system.sync_errors = [errno.EIO]
    with pytest.raises(MediumFailure):
        await volume.write(0, PAGE, fua=True)
    assert volume.unflushed.lost_ranges == [(8192, 4096)]
    with pytest.raises(MediumFailure):
        await volume.flush()


async def test_uncached_read_does_not_block_the_event_loop(system: System, volume: FileVolume) -> None:
    await volume.write(0, PAGE)
    system.is_cached = False
    assert volume.read_now(0, 4096) is None
    assert not volume.readv_now(0, [memoryview(bytearray(4096))])
    for _ in range(2):
        assert await volume.read(0, 4096) == PAGE
    assert not system.blocking_reads_on_loop


@WITH_FLAGS
async def test_cached_read_needs_no_thread(volume: FileVolume) -> None:
    await volume.write(0, b"a" * 512 + b"b" * 3584)
    buffer = memoryview(bytearray(2048))
    assert volume.readv_now(0, [buffer[1024:1536], buffer[:512]])
    assert buffer == b"b" * 512 + bytes(512) + b"a" * 512 + bytes(512)
    assert volume.read_now(0, 1024) == b"a" * 512 + b"b" * 512


@pytest.mark.parametrize("system", ["libc"], indirect=True)
async def test_cached_read_does_not_try_a_python_that_rejects_flags(system: System, volume: FileVolume) -> None:
    """The exception would take a third of the read's time."""
    await volume.write(0, PAGE)
    system.rejected_calls = 0
    assert volume.read_now(0, 4096) == PAGE
    assert system.rejected_calls == 0


@pytest.mark.parametrize("system", ["libc"], indirect=True)
async def test_interrupted_call_of_the_c_library_is_retried(system: System, volume: FileVolume) -> None:
    system.sync_errors = [errno.EINTR]
    await volume.write(0, PAGE, fua=True)
    assert system.syncs == 1


@pytest.mark.parametrize("python_rejects_flags", [False, True])
def test_real_system_calls_transfer_data_beyond_4_gib(
    python_rejects_flags: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_arguments: object) -> int:
        raise NotImplementedError

    if python_rejects_flags:
        monkeypatch.setattr(os, "preadv", reject)
        monkeypatch.setattr(os, "pwritev", reject)
        choose_preadv_again(monkeypatch)
    offset = 5 << 30
    parts = [bytearray(2), bytearray(4)]
    with open(tmp_path / "sparse", "w+b") as file:
        assert write_durably(file.fileno(), memoryview(b"-abcdef")[1:], offset) == 6
        assert os.pread(file.fileno(), 6, offset) == b"abcdef"
        try:
            outcome: object = read_cached(file.fileno(), parts, offset), parts
        except OSError as error:
            outcome = error.errno
        assert outcome in ((6, [b"ab", b"cdef"]), errno.EOPNOTSUPP)  # tmpfs, for one, has no RWF_NOWAIT
    with open(tmp_path / "sparse", "rb") as read_only, pytest.raises(OSError, match="Bad file descriptor"):
        write_durably(read_only.fileno(), b"x", 0)
