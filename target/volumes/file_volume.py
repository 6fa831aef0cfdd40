"""A volume in a file or block device, on the page cache: thin with real holes, or allocated from end to end. [IO]

What may block goes to threads. A read is first tried with RWF_NOWAIT, which succeeds exactly when the page cache has
all of it. An aligned write is done on the event loop: it is a copy into the page cache, of which a thread's round trip
would cost several times over. An unaligned one may have to read the rest of its page first, and takes a thread; so do
all while the disk is slower than what is written, which is when the kernel makes a writer wait. A file in memory has
no device to wait for. The file is never mapped: a full disk must be an ENOSPC that becomes a sense code, not a SIGBUS.
On an event loop without the handoff (``relieved_loop``) a hung disk would stall everything, so all writes take threads.

When the kernel cannot write back what it has taken, it says so once, and drops it. Here every flush and every write
with FUA fails from then on, until all that may be lost has been written anew (``unflushed_writes``).

A process that was killed has left what it wrote to the kernel, and which of it was flushed only that process knew. So
an error that is heard by the first flush after the start is about the whole volume.
"""

import asyncio
import ctypes
import errno
import fcntl
import logging
import os
import resource
import stat
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, TypeVar

from storage_model.errors import UserError
from storage_model.volume import Buffer, Extent, FileRange, MediumFailure, SpaceExhausted, VolumeError
from target.runtime.loop_handoff import Handoff, current_handoff
from target.volumes.atomic_write_log import AtomicWriteLog, replay_atomic_write
from target.volumes.block_device import check_device, is_block_device, is_missing_device
from target.volumes.file_extents import FileExtents
from target.volumes.file_system import PageCache, is_on_memory_fs
from target.volumes.flagged_io import read_cached, write_durably
from target.volumes.unflushed_writes import MAX_EXACT_RANGES, UnflushedWrites
from target.volumes.volume_identity import ensure_volume_id
from target.volumes.worker_threads import WorkerThreads
from target.volumes.write_back_errors import WriteBackErrors

log = logging.getLogger("pairvol.array")

_MAX_THREADS = 4
_MAX_INLINE_BYTES: Final = 256 << 10
"""Reads and writes of up to so many bytes are made on the event loop.

At 256 KiB that costs 25 to 50 % less CPU per command than a thread. One command alone takes half the time. At 1 MiB
threads cost no more, and others on the loop would notice the copy.
"""
_MAX_ZERO_COPY_BYTES: Final = 1 << 20
"""The kernel sends reads of up to so many bytes from the page cache: the loop copies what the socket refuses."""
_MIN_CACHESTAT_BYTES: Final = 32 << 10
"""A read of so many bytes is worth the question whether it is cached.

A cached one needs no memory that was filled with zeros before, and its data digest no copy. At 256 KiB that is 25 µs
instead of 33.
"""
_STALL_SECONDS: Final = 0.02
"""A copy into the page cache that takes longer has waited for the disk: the kernel throttles who writes too fast."""
_STALL_BACKOFF_SECONDS = 1.0
_HUNG_SECONDS = 1.0
"""A write that a worker thread has been executing for longer counts as hung."""
_PAGE_OFFSET_MASK: Final = 4095
_ZERO_CHUNK_BYTES = 1 << 20

_FALLOC_FL_KEEP_SIZE = 0x01
_FALLOC_FL_PUNCH_HOLE = 0x02
_FALLOC_FL_ZERO_RANGE = 0x10
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_longlong, ctypes.c_longlong)

_T = TypeVar("_T")


class FileVolume:
    """Made by :meth:`open`. Errors of the host arrive as ``VolumeError``; ``OSError`` never leaves.

    A thin one gives the space of an unmapped range back; one that is not keeps it, so that no write of it can ever
    meet a full disk.
    """

    def __init__(
        self,
        descriptor: int,
        path: Path,
        size_bytes: int,
        block_length: int,
        read_only: bool,
        thin: bool,
        identity: str,
    ) -> None:
        self._descriptor = descriptor
        self.path = path
        self.volume_id: Final = identity
        """Which medium it is, 32 hexadecimal digits: lasting, and the same by whatever path it is opened."""
        self.read_only = read_only
        self._is_thin = thin
        self._unmap_mode = _FALLOC_FL_KEEP_SIZE | (_FALLOC_FL_PUNCH_HOLE if thin else _FALLOC_FL_ZERO_RANGE)
        self._size_bytes = size_bytes
        self._block_length = block_length
        self._workers = WorkerThreads(_MAX_THREADS, f"volume-{path.name}")
        self._is_in_memory = is_on_memory_fs(descriptor)
        self._cache = PageCache(descriptor)
        self._supports_nowait = not self._is_in_memory  # by RWF_NOWAIT, as far as is known
        self._write_in_threads_until = self._detect_stalls_until = 0.0  # of the monotonic clock
        self._is_writing_inline = False  # on the event loop: others find it so when the disk hangs
        self._inline_write_done: asyncio.Event | None = None  # of who waits for that
        self._changing_since: dict[int, float] = {}  # by worker thread, of the monotonic clock
        self._extents = FileExtents(descriptor, block_length)
        self._can_unmap = True
        self._atomic_log: AtomicWriteLog | None = None
        self._errors = WriteBackErrors(descriptor)
        self._errors_seen = 0
        self.unflushed = UnflushedWrites()
        """Set anew by who opens a file again that had lost something."""
        self.needs_first_flush = False
        """True until a flush has told whether the disk keeps what a process before this one has written."""

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        size_bytes: int | None = None,
        block_length: int = 512,
        create: bool = False,
        read_only: bool = False,
        thin: bool = True,
    ) -> "FileVolume":
        """Open, or with ``create`` make, the file at ``path`` and lock it against other arrays.

        ``size_bytes`` None takes the size that the file has; ``thin`` false allocates what is not allocated yet, which
        keeps the data. A read-only file is served as it is, together with other readers. Raises ``UserError`` with one
        line that names the path.
        """
        path = Path(path)
        if size_bytes is not None and (size_bytes <= 0 or size_bytes % block_length):
            raise UserError(f"volume file {path}: {size_bytes} bytes are not whole {block_length}-byte blocks")
        if create and size_bytes is None and not path.exists():
            raise UserError(f"volume file {path}: a new file needs a size")
        descriptor = _open_descriptor(path, create and not read_only, read_only)
        try:
            new = os.fstat(descriptor).st_size == 0
            size_bytes = _check_file(descriptor, path, size_bytes, block_length, create and not read_only, read_only)
            if not thin and not read_only and not is_block_device(path):
                _allocate(descriptor, path, size_bytes, new)
            # A log beside a file that is new is that of one which was there before: it does not belong into this one.
            replay_atomic_write(descriptor, path, 0 if new else size_bytes, read_only=read_only)
            identity = ensure_volume_id(descriptor, path, new=new)
        except BaseException:
            os.close(descriptor)
            raise
        volume = cls(descriptor, path, size_bytes, block_length, read_only, thin, identity)
        if not read_only and (not new or is_block_device(path)):
            volume._track_inherited_writes()
        return volume

    def _track_inherited_writes(self) -> None:
        """Most often all is on the disk, and the kernel knows it: then nothing has to be flushed."""
        if self._is_in_memory:
            return
        errors = self._errors
        errors.run_and_check(lambda: None)  # one that nobody was told of yet: its pages count as written
        if errors.count or not errors.has_probe or not self._cache.is_clean(self._size_bytes):
            self.unflushed.record_write(0, self._size_bytes)
            self.needs_first_flush = True
            self._handle_writeback_errors()

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def block_length(self) -> int:
        return self._block_length

    @property
    def is_stalled(self) -> bool:
        """True while the disk blocks a write, in a callback of the event loop or in a worker thread."""
        now = monotonic()
        return self._is_writing_inline or any(
            now - since > _HUNG_SECONDS for since in self._changing_since.copy().values()
        )

    @cached_property
    def _handoff(self) -> Handoff | None:
        return current_handoff()

    @property
    def has_lost_writes(self) -> bool:
        """``CachedVolume``: something was written and could not be written back."""
        return bool(self.unflushed.lost_ranges)

    def clear_lost_writes(self) -> None:
        """``CachedVolume``: somebody else sees to it."""
        self._errors.drain()
        self._errors_seen = self._errors.count
        self.unflushed.clear_lost()

    def file_bytes(self) -> int:
        """What the file has now: more than the volume when somebody has made it larger."""
        return _file_size(self._descriptor)

    async def grow(self, size_bytes: int) -> None:
        """To a larger size, the file with it if that is smaller. Raises UserError; then nothing has changed."""
        assert size_bytes > self._size_bytes and not size_bytes % self._block_length
        await self._workers.run(lambda: self._grow_file(size_bytes))
        self._size_bytes = size_bytes

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """``DirectVolume``: when the page cache has all of it."""
        if length_bytes > _MAX_ZERO_COPY_BYTES or not (self._supports_nowait or self._is_in_memory):
            return None
        if self._is_in_memory or (
            length_bytes >= _MIN_CACHESTAT_BYTES and self._cache.is_cached(offset_bytes, length_bytes)
        ):
            try:
                data = os.pread(self._descriptor, length_bytes, offset_bytes)
            except OSError:
                return None
            return data if len(data) == length_bytes else None
        buffer = bytearray(length_bytes)
        try:
            if read_cached(self._descriptor, (buffer,), offset_bytes) == length_bytes:
                return buffer
        except OSError:
            pass  # whatever it is: ``read`` meets it again
        return None

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        """``VectoredVolume``: when the page cache has all of it."""
        try:
            done = (os.preadv if self._is_in_memory else read_cached)(self._descriptor, places, offset_bytes)
        except OSError:
            return False
        return done == (len(places[0]) if len(places) == 1 else sum(map(len, places)))

    def writev_now(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        """``VectoredVolume``: whole pages, while the disk makes nobody wait."""
        length = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        if (offset_bytes | length) & _PAGE_OFFSET_MASK or self._is_writing_inline or self._handoff is None:
            return False
        if self._write_in_threads_until and monotonic() < self._write_in_threads_until:
            return False
        try:
            return self._write_inline(os.pwritev, parts, offset_bytes, length) == length
        except OSError:
            return False

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """``DirectVolume``: as ``read_now``, but with nothing copied."""
        if length_bytes > _MAX_ZERO_COPY_BYTES or not (
            self._is_in_memory or self._cache.is_cached(offset_bytes, length_bytes)
        ):
            return None
        return FileRange(self._descriptor, offset_bytes, length_bytes)

    def can_write_now(self, offset_bytes: int, data: Buffer) -> bool:
        """``DirectVolume``: whole pages, while the disk makes nobody wait."""
        length = len(data)
        if (
            length > _MAX_INLINE_BYTES
            or (offset_bytes | length) & _PAGE_OFFSET_MASK
            or self._is_in_memory
            or self._is_writing_inline
        ):
            return False
        if self._handoff is None:
            return False
        return not self._write_in_threads_until or monotonic() >= self._write_in_threads_until

    def write_now(self, offset_bytes: int, data: Buffer) -> None:
        """To the page cache: on the event loop until the kernel makes that wait, then in threads until it does not."""
        length = len(data)
        try:
            done = self._write_inline(os.pwrite, data, offset_bytes, length)
            if done < length:
                self._write_all(memoryview(data)[done:], offset_bytes + done)
        except OSError as error:
            raise _to_volume_error(error, self.path, writes=True, offset_bytes=offset_bytes) from error

    def _write_inline(
        self, write: Callable[[int, Any, int], int], data: Any, offset_bytes: int, length_bytes: int
    ) -> int:
        """``write`` to the file in a callback of the event loop, with which others go on if the disk hangs."""
        recent = self.unflushed.recent
        recent.append((offset_bytes, length_bytes))
        if len(recent) > MAX_EXACT_RANGES:
            self.unflushed.compact()
        relief = self._handoff
        assert relief is not None, "only a loop with the handoff writes in its callbacks"
        at_disk, losses = relief.blocking_calls, self.unflushed.loss_count
        self._is_writing_inline, started = True, monotonic()
        sleeps = _voluntary_switches() if started < self._detect_stalls_until else None
        visit = self, started
        at_disk.append(visit)
        if relief.is_monitor_idle:
            relief.wake_monitor()
        try:
            return write(self._descriptor, data, offset_bytes)
        finally:
            ended = monotonic()
            if ended - started > _STALL_SECONDS:
                self._record_stall(ended, sleeps)
            try:
                at_disk.remove(visit)
            except ValueError:
                relief.reacquire_loop(visit)
                if self._inline_write_done is not None:
                    self._inline_write_done.set()
                if self.unflushed.loss_count == losses:  # a flush may have begun and ended before this was written
                    self.unflushed.record_write(offset_bytes, length_bytes)
            self._is_writing_inline = False

    def _write_buffered(self, offset_bytes: int, data: Buffer) -> None:
        """In a thread."""
        started = monotonic()
        sleeps = _voluntary_switches() if started < self._detect_stalls_until else None
        self._write_all(data, offset_bytes)
        ended = monotonic()
        if ended - started > _STALL_SECONDS:
            self._record_stall(ended, sleeps)

    def _record_stall(self, ended: float, sleeps: int | None) -> None:
        """It may only have lost the processor to others, which a thread would not help: the next one is watched."""
        self._detect_stalls_until = ended + _STALL_BACKOFF_SECONDS
        if sleeps is not None and _voluntary_switches() > sleeps:
            self._write_in_threads_until = ended + _STALL_BACKOFF_SECONDS

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        if length_bytes <= _MAX_INLINE_BYTES:
            if self._supports_nowait:
                buffer = bytearray(length_bytes)
                try:
                    done = read_cached(self._descriptor, (buffer,), offset_bytes)
                    if done == length_bytes:
                        return buffer
                except OSError as error:  # EAGAIN: nothing of it is cached. Whatever else: the thread finds it again.
                    done = 0
                    if error.errno == errno.EOPNOTSUPP:  # it cannot tell: then it is not asked for every read
                        self._supports_nowait = False
                rest = partial(self._read_all, memoryview(buffer)[done:], offset_bytes + done)
                await self._run_in_thread(rest, writes=False)
                return buffer
            if self._is_in_memory and self._descriptor >= 0:
                return self._read_bytes(offset_bytes, length_bytes)
        return await self._run_in_thread(partial(self._read_bytes, offset_bytes, length_bytes), writes=False)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        length = len(data)
        if length <= _MAX_INLINE_BYTES:
            if self._is_in_memory:
                self._write_all(data, offset_bytes)
                return
            if not fua and not (offset_bytes | length) & _PAGE_OFFSET_MASK:
                if self.can_write_now(offset_bytes, data):
                    self.write_now(offset_bytes, data)
                else:
                    await self._modify(offset_bytes, length, partial(self._write_buffered, offset_bytes, data))
                return
        if fua:
            work = partial(self._write_all, data, offset_bytes, durably=True)
            await self._modify_durably(offset_bytes, length, partial(self._errors.run_and_check, work, MediumFailure))
        else:
            await self._modify(offset_bytes, length, partial(self._write_all, data, offset_bytes))

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Written twice, durable each time (see ``atomic_write_log``)."""
        if self._atomic_log is None:
            self._atomic_log = AtomicWriteLog(self.path)
        journal, length = self._atomic_log, len(data)
        work = partial(journal.write, self._descriptor, offset_bytes, data)
        # What it raises may be about the log, and no loss of the volume: of that the kernel is asked afterwards.
        await self._modify_durably(offset_bytes, length, partial(self._errors.run_and_check, work), journal.executor)

    async def erase_atomic_journal(self) -> None:
        journal = self._atomic_log
        if journal is not None:
            await self._run_in_thread(journal.erase, writes=True, executor=journal.executor)

    async def flush(self) -> None:
        if self._is_in_memory:  # nothing to do, and no need of a thread for that
            return
        if not self.read_only:
            number = self.unflushed.begin_flush()
            work = partial(self._errors.run_and_check, partial(os.fdatasync, self._descriptor), OSError)
            try:
                await self._run_in_thread(work, writes=True)
            finally:
                self._handle_writeback_errors()
            self.unflushed.end_flush(number)
            self.needs_first_flush = False
            self._raise_if_writes_lost()

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        def punch() -> None:
            with self._extents.punching_hole():
                self._punch_hole(offset_bytes, length_bytes)

        await self._modify(offset_bytes, length_bytes, punch)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self._run_in_thread(lambda: self._extents.query(offset_bytes, length_bytes), writes=False)

    async def close(self) -> None:
        """Flush and close; a second time does nothing. Waits for what is under way."""
        if self._descriptor < 0:
            return
        if self._is_writing_inline:
            self._inline_write_done = self._inline_write_done or asyncio.Event()
            await self._inline_write_done.wait()
        try:
            await self.flush()
        finally:
            # Threads are idle now but for commands that nobody waits for any more; they end by themselves.
            await asyncio.to_thread(self._workers.shut_down)
            if self._atomic_log is not None:
                await asyncio.to_thread(self._atomic_log.close)
            descriptor, self._descriptor = self._descriptor, -1
            self._errors.close()
            os.close(descriptor)

    async def _modify(self, offset_bytes: int, length_bytes: int, work: Callable[[], None]) -> None:
        """In a thread, so that a flush may begin before it and end after it: then it was not flushed."""
        unflushed = self.unflushed
        unflushed.record_write(offset_bytes, length_bytes)
        losses = unflushed.loss_count
        await self._run_in_thread(partial(self._run_change, work), writes=True)
        if unflushed.loss_count == losses:  # else it may be among what was lost, and stays there
            unflushed.record_write(offset_bytes, length_bytes)

    async def _modify_durably(
        self, offset_bytes: int, length_bytes: int, work: Callable[[], None], executor: ThreadPoolExecutor | None = None
    ) -> None:
        """Make a change that is durable on return. Like a flush, it fails as well while anything else is lost."""
        unflushed = self.unflushed
        unflushed.record_write(offset_bytes, length_bytes)
        losses = unflushed.loss_count
        try:
            await self._run_in_thread(work, writes=True, executor=executor)
        finally:
            self._handle_writeback_errors()
        if unflushed.loss_count == losses:
            unflushed.record_durable_write(offset_bytes, length_bytes)
        self._raise_if_writes_lost()

    def _handle_writeback_errors(self) -> None:
        if self._errors_seen != self._errors.count:
            self._errors_seen = self._errors.count
            known, inherited = self.has_lost_writes, self.needs_first_flush
            self.unflushed.mark_all_lost(self._size_bytes)
            self.needs_first_flush = False
            lost = self.unflushed.lost_ranges
            if known or not lost:
                return
            if inherited:
                log.error(
                    "%s: the disk could not write what was written before this start, and may have lost it anywhere:"
                    " every flush fails until all of the volume is written again, by hosts or by FORMAT UNIT, or the"
                    " array has been started once more",
                    self.path,
                )
                return
            log.error(
                "%s: the disk cannot write, %d bytes in %d places may be lost: every flush fails until they are written"
                " again, by hosts or by FORMAT UNIT",
                self.path,
                sum(length for _, length in lost),
                len(lost),
            )

    def _raise_if_writes_lost(self) -> None:
        lost = self.unflushed.lost_ranges
        if lost:
            raise MediumFailure(f"{self.path}: the disk has lost what was written", offset_bytes=lost[0][0])

    async def _run_in_thread(
        self, work: Callable[[], _T], *, writes: bool, executor: ThreadPoolExecutor | None = None
    ) -> _T:
        if self._descriptor < 0:
            raise MediumFailure(f"{self.path} is closed")
        try:
            if executor is None:
                return await self._workers.run(work)
            return await asyncio.get_running_loop().run_in_executor(executor, work)
        except OSError as error:
            raise _to_volume_error(error, self.path, writes=writes) from error

    # --- in threads

    def _run_change(self, work: Callable[[], None]) -> None:
        """Call ``work``, and record its start for :attr:`is_stalled`."""
        thread = threading.get_ident()
        self._changing_since[thread] = monotonic()
        try:
            work()
        finally:
            del self._changing_since[thread]

    def _grow_file(self, size_bytes: int) -> None:
        before = self.file_bytes()
        if before >= size_bytes and (self._is_thin or self.read_only):
            return
        if self.read_only:
            raise UserError(
                f"volume file {self.path}: {before} bytes, and it is read-only: it cannot have {size_bytes}"
            )
        if before < size_bytes and is_block_device(self.path):
            raise UserError(
                f"block device {self.path}: {before} bytes: it cannot have {size_bytes} before it is larger"
            )
        try:
            if before < size_bytes:
                os.ftruncate(self._descriptor, size_bytes)
            if not self._is_thin and not is_block_device(self.path):
                _allocate(self._descriptor, self.path, size_bytes, False)
        except OSError as error:
            raise UserError(f"volume file {self.path}: cannot make it {size_bytes} bytes: {error.strerror}") from error
        except UserError:
            os.ftruncate(self._descriptor, before)
            raise

    def _read_bytes(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """One system call into memory that nobody has filled with zeros before, when it gives everything at once."""
        try:
            data = os.pread(self._descriptor, length_bytes, offset_bytes)
        except OSError as error:
            raise MediumFailure(f"{self.path}: {error.strerror}", offset_bytes=offset_bytes) from error
        if len(data) == length_bytes:
            return data
        buffer = bytearray(length_bytes)
        buffer[: len(data)] = data
        self._read_all(memoryview(buffer)[len(data) :], offset_bytes + len(data))
        return buffer

    def _read_all(self, view: memoryview, offset_bytes: int) -> None:
        done = 0
        while done < len(view):
            try:
                count = os.preadv(self._descriptor, [view[done:]], offset_bytes + done)
            except OSError as error:
                raise MediumFailure(f"{self.path}: {error.strerror}", offset_bytes=offset_bytes + done) from error
            if count == 0:  # somebody has cut the file short: blocks that were there are gone
                raise MediumFailure(f"{self.path} is shorter than the volume", offset_bytes=offset_bytes + done)
            done += count

    def _write_all(self, data: Buffer, offset_bytes: int, *, durably: bool = False) -> None:
        write = write_durably if durably else os.pwrite
        done = 0
        try:
            while done < len(data):
                done += write(self._descriptor, memoryview(data)[done:] if done else data, offset_bytes + done)
        except OSError as error:
            raise _to_volume_error(error, self.path, writes=True, offset_bytes=offset_bytes + done) from error

    def _punch_hole(self, offset_bytes: int, length_bytes: int) -> None:
        if self._can_unmap:
            if _LIBC.fallocate(self._descriptor, self._unmap_mode, offset_bytes, length_bytes) == 0:
                return
            code = ctypes.get_errno()
            if code not in (errno.EOPNOTSUPP, errno.ENOSYS):
                raise OSError(code, os.strerror(code))
            self._can_unmap = False
        zeros = memoryview(bytes(min(length_bytes, _ZERO_CHUNK_BYTES)))
        for done in range(0, length_bytes, _ZERO_CHUNK_BYTES):
            self._write_all(zeros[: length_bytes - done], offset_bytes + done)


def _voluntary_switches() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _to_volume_error(error: OSError, path: Path, *, writes: bool, offset_bytes: int | None = None) -> VolumeError:
    if writes and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return SpaceExhausted(f"{path}: {error.strerror}")
    return MediumFailure(f"{path}: {error.strerror}", offset_bytes=offset_bytes)


def _file_size(descriptor: int) -> int:
    """The length of a file or a block device, whose length fstat(2) does not tell.

    Nothing else uses the descriptor's position.
    """
    return os.lseek(descriptor, 0, os.SEEK_END)


def _open_descriptor(path: Path, create: bool, read_only: bool) -> int:
    flags = os.O_CLOEXEC | os.O_NONBLOCK | (os.O_RDONLY if read_only else os.O_RDWR) | (os.O_CREAT if create else 0)
    if is_block_device(path):
        flags = flags & ~os.O_CREAT | os.O_EXCL  # nobody mounts it now, or has mounted it (open(2))
    elif create and is_missing_device(path):
        raise UserError(f"block device {path}: no such device")
    try:
        return os.open(path, flags, 0o600)
    except FileNotFoundError as error:
        missing = "no such directory" if create else "no such file"
        raise UserError(f"volume file {path}: {missing}") from error
    except IsADirectoryError as error:
        raise UserError(f"volume file {path}: not a regular file") from error
    except PermissionError as error:
        refused = (
            "no permission to read it"
            if read_only
            else "it is read-only for this user; a write-protected volume can serve it"
        )
        raise UserError(f"volume file {path}: {refused}") from error
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise UserError(
                f"block device {path}: in use: mounted, part of another device, or served already"
            ) from error
        reason = "read-only file system" if error.errno == errno.EROFS else error.strerror
        raise UserError(f"volume file {path}: {reason}") from error


def _check_file(
    descriptor: int, path: Path, size_bytes: int | None, block_length: int, create: bool, read_only: bool
) -> int:
    """Lock the file and settle its size, in that order: a file that another array serves is not touched."""
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        return check_device(descriptor, path, size_bytes, block_length)
    if not stat.S_ISREG(status.st_mode):
        raise UserError(f"volume file {path}: not a regular file")
    if not read_only and not status.st_mode & 0o222:  # root could write it; its owner said that nobody should
        raise UserError(f"volume file {path}: it is read-only; a write-protected volume can serve it")
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if read_only else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        raise UserError(f"volume file {path}: in use by another array, or by another volume of this one") from error
    current = os.fstat(descriptor).st_size
    if current == 0 and create and size_bytes is not None:
        try:
            os.ftruncate(descriptor, size_bytes)
        except OSError as error:
            raise UserError(f"volume file {path}: cannot make it {size_bytes} bytes: {error.strerror}") from error
        return size_bytes
    if size_bytes is not None and current != size_bytes:
        larger = f"; to make it larger: truncate -s {size_bytes} {path}" if current < size_bytes else ""
        raise UserError(f"volume file {path}: it has {current} bytes, not the {size_bytes} of the volume{larger}")
    if current == 0 or current % block_length:
        raise UserError(f"volume file {path}: {current} bytes are not a whole number of {block_length}-byte blocks")
    return current


def _allocate(descriptor: int, path: Path, size_bytes: int, new: bool) -> None:
    """Take all the space that the volume will ever need, so that a full disk is met now and not by a write."""
    try:
        os.posix_fallocate(descriptor, 0, size_bytes)
    except OSError as error:
        if new:
            os.ftruncate(descriptor, 0)  # gives back what was taken; with a size, it would pass for a good file later
        raise UserError(f"volume file {path}: cannot allocate its {size_bytes} bytes: {error.strerror}") from error
