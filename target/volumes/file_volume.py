"""A volume on a file or block device, using buffered I/O. Thin (sparse) or fully allocated. [IO]

I/O that may block runs in worker threads. Reads are first tried with RWF_NOWAIT, which succeeds if all data is cached.
Writes run inline on the event loop, because a thread round trip costs several times as much as the copy into the page
cache. A write to part of an uncached page needs a read-modify-write and uses a thread, as do all writes while the
kernel throttles writers. Files on tmpfs never wait for a device.

Any inline call can block nevertheless, even a read with RWF_NOWAIT. Another thread then takes over the event loop
(``loop_handoff``). On a loop without the handoff, all writes use threads.

Flushes and small FUA writes share fdatasync(2) calls (``shared_flushes``). Other FUA writes use RWF_DSYNC. A flush
with nothing to write makes no system call, so every change of the file must be recorded in ``FileVolume.unflushed``.

The file is never memory-mapped: a full disk must cause ENOSPC, which becomes a sense code, and not SIGBUS.

Linux reports a writeback error only once and then discards the data. After such an error, every flush and FUA write
fails until all possibly lost ranges have been rewritten (``unflushed_writes``). The ranges that a killed predecessor
process left unflushed are unknown, so an error in the first flush after startup affects the whole volume.

After a failed writeback or fallocate(2), the page cache can differ from the disk. The affected ranges are evicted
before any further I/O (``stale_pages``), so a read returns only data that the disk has or will get.
"""

import asyncio
import ctypes
import errno
import logging
import os
import resource
import stat
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import starmap
from pathlib import Path
from threading import get_ident
from time import monotonic
from typing import Final, TypeVar

from storage_model.errors import UserError
from storage_model.pair.zeros import find_zero_mask, split_at_zeros
from storage_model.volume import (
    UNMAP_PIECE_BYTES,
    ZERO_CHUNK_BYTES,
    Buffer,
    Extent,
    FileRange,
    MediumFailure,
    SpaceExhausted,
    VolumeError,
    Writes,
)
from target.runtime.loop_handoff import Handoff, current_handoff
from target.runtime.worker_threads import WorkerThreads
from target.volume import Volume
from target.volumes.allocation import find_written
from target.volumes.atomic_write_log import AtomicWriteLog, replay_atomic_write
from target.volumes.block_device import check_device, device_volume_id, has_write_zeroes, is_block_device
from target.volumes.dead_handles import FileHandle, read_death
from target.volumes.file_opening import (
    extend_file,
    file_size,
    lock_and_size,
    open_descriptor,
    persist_new_file,
    preallocate,
)
from target.volumes.file_system import FileExtents, PageCache, is_on_memory_fs, write_durably
from target.volumes.path_errors import explain_open_error
from target.volumes.shared_flushes import SharedFlushes
from target.volumes.stale_pages import StalePages
from target.volumes.uncached_reads import UncachedReads
from target.volumes.unflushed_writes import MAX_EXACT_RANGES, Range, UnflushedWrites
from target.volumes.volume_identity import ensure_volume_id, read_volume_id
from target.volumes.write_back_errors import WriteBackErrors

log = logging.getLogger("pairvol.array")

_MAX_THREADS = 4
_MAX_INLINE_BYTES: Final = 256 << 10
"""The largest read or write that runs on the event loop.

At 256 KiB, inline I/O costs 25 to 50 % less CPU time per command than a thread, and halves the latency of a single
command. At 1 MiB, threads cost no more, and the copy would noticeably delay other work on the loop.
"""
_MAX_FOLIO_BYTES: Final = 256 << 10
"""The largest buffered write per system call, which limits the size of the folios that it adds to the page cache.

On ext4, each later write to a folio visits all of its blocks (``findings/ext4-small-write-to-large-folio.sh``).
"""
_MAX_ZERO_COPY_BYTES: Final = 1 << 20
"""The largest zero-copy read from the page cache. The loop has to copy any part that the socket does not accept."""
_STALL_SECONDS: Final = 0.02
"""A buffered write that takes longer than this has probably been throttled by the kernel to the disk's speed."""
_STALL_BACKOFF_SECONDS = 1.0
_HUNG_SECONDS = 1.0
"""A write that has waited for a worker thread, or run in one, for longer counts as hung."""
_HUNG_READ_SECONDS = 4.0
"""The same for a read that has started. Unlike a write, it waits for its turn at a disk that is only busy."""
_PAGE_OFFSET_MASK: Final = 4095
_NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
_READING: Final = "inline read"

_FALLOC_FL_KEEP_SIZE = 0x01
_FALLOC_FL_PUNCH_HOLE = 0x02
_FALLOC_FL_ZERO_RANGE = 0x10
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_longlong, ctypes.c_longlong)

_T = TypeVar("_T")


class FileVolume(Volume):
    """A volume on a file or block device, created by :meth:`open`. I/O methods raise VolumeError, never OSError.

    A thin volume deallocates unmapped ranges. A thick volume keeps them allocated, so that writes cannot hit ENOSPC.

    ``should_flush_early`` predicts the flushes of hosts (``shared_flushes``). The array's own files would gain nothing,
    and the failure of a flush that nothing awaits would reach an unrelated, later write.
    """

    has_fast_path = has_batch_io = True
    needs_first_flush = False

    def __init__(
        self,
        descriptor: int,
        path: Path,
        size_bytes: int,
        block_length: int,
        read_only: bool,
        is_thin: bool,
        volume_id: str,
        free_space: Callable[[int], None] | None = None,
        should_flush_early: bool = False,
    ) -> None:
        self._descriptor = descriptor
        self.path = path
        self.real_path = path.resolve()
        status = os.fstat(descriptor)
        self.inode = status.st_dev, status.st_ino
        """The identity of the open file, which another one may have replaced at ``path``."""
        self.is_device = stat.S_ISBLK(status.st_mode)
        self.has_atomic_writes = not self.is_device  # a device has no place for the log
        self.disk_id = status.st_rdev if self.is_device else status.st_dev
        """The device number of the file system, or of the block device. Stores that share it hang together."""
        self.volume_id: Final = volume_id
        """The persistent ID of the backing store: 32 hexadecimal digits, independent of the path used to open it."""

        self.read_only = read_only
        self._is_thin = is_thin
        self._unmap_mode = _FALLOC_FL_KEEP_SIZE | (_FALLOC_FL_PUNCH_HOLE if is_thin else _FALLOC_FL_ZERO_RANGE)
        self._size_bytes = size_bytes
        self.block_length = block_length

        self._workers = WorkerThreads(_MAX_THREADS, "disk", self.disk_id)
        # Flushes have their own threads. A flush can outlast the timeout of a read or write, so it must not occupy a
        # thread that other volumes on this disk need for their I/O.
        self._flush_workers = WorkerThreads(_MAX_THREADS, "flush", (self.disk_id, "flush"))

        self._is_in_memory = is_on_memory_fs(descriptor)
        self._cache = PageCache(descriptor, is_device=self.is_device)
        self._supports_nowait = not self._is_in_memory  # until RWF_NOWAIT fails with EOPNOTSUPP

        # An inline write runs on the event loop. After a slow one, writes are watched for stalls, and then diverted to
        # worker threads, until these monotonic times (see ``_record_stall``).
        self._write_in_threads_until = self._detect_stalls_until = 0.0
        self._is_writing_inline = False  # other callbacks see True only if another thread has taken over the loop
        self._inline_write_done: asyncio.Event | None = None  # created by close() to wait for an inline write
        self._changing_since: dict[Callable[[], None], float] = {}  # by write: when it was queued or started
        self._reading_since: dict[int, float] = {}  # by worker thread: when its read started
        self._inline_read_since = 0.0  # valid while ``_READING`` is one of the ``_inline_blockers``
        self._durable_writes: set[Callable[[], None]] = set()  # queued or running

        self._extents = FileExtents(descriptor, block_length)
        self._can_unmap = True  # until a file system refuses; a device is asked each time
        self._has_unmapped = False
        self._inline_blockers: set[Hashable] = set()
        """The reasons for which no I/O runs on the event loop, such as queued or running calls of fallocate(2).

        Those hold a lock that even a read with RWF_NOWAIT needs if it misses the cache, or starts the readahead.
        ``StalePages`` is a member too, while it has pages to evict, and so are a dead ``FileHandle`` and ``_READING``.
        """
        self.is_unmap_proportional = self.is_device
        """True for a device, which may write zeros at any speed, and for a file without holes."""
        self._atomic_log: AtomicWriteLog | None = None

        self._errors = WriteBackErrors(descriptor)
        self._errors_seen = 0
        self._stale_pages = StalePages(descriptor, self._errors, self._inline_blockers)
        self.handle = FileHandle(
            descriptor, path, self._errors, self._workers, self._inline_blockers, self._handle_writeback_errors
        )
        self.unflushed = UnflushedWrites(self._invalidate_cache)
        """The ranges that are not flushed yet, and those lost to writeback errors.

        When a file with lost writes is reopened, the caller adds those of the earlier open.
        """
        self._flushes = SharedFlushes(self, self._flush_disk, monotonic)
        self._should_flush_early = should_flush_early
        self.free_space = free_space
        """Called with the device ID if the file system is full, before the write is repeated. Blocks, in any thread."""

    @classmethod
    def inspect(cls, path: Path, block_length: int, *, is_read_only: bool) -> "FileVolume":
        """Open a store for reading, without a lock and without giving it an ID. Blocks; raises UserError or OSError.

        ``is_read_only`` is True if the store will be served read-only. It affects only the advice in an error.
        """
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except OSError as error:
            raise explain_open_error(path, error.errno, should_create=False, is_read_only=is_read_only) from None

        try:
            status = os.fstat(descriptor)
            if stat.S_ISBLK(status.st_mode):
                size_bytes = check_device(descriptor, path, None, block_length)
                volume_id = device_volume_id(status.st_rdev)
            elif stat.S_ISREG(status.st_mode):
                size_bytes = status.st_size
                volume_id = (read_volume_id(path, descriptor) or "") if size_bytes else ""
            else:
                raise explain_open_error(path, errno.EISDIR, should_create=False, is_read_only=is_read_only)
            return cls(descriptor, path, size_bytes, block_length, read_only=True, is_thin=True, volume_id=volume_id)
        except BaseException:
            os.close(descriptor)
            raise

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        size_bytes: int | None = None,
        block_length: int = 512,
        create: bool = False,
        read_only: bool = False,
        is_thin: bool = True,
        free_space: Callable[[int], None] | None = None,
    ) -> "FileVolume":
        """Open the file at ``path``, creating it if ``create`` is set, and lock it against other arrays.

        If ``size_bytes`` is None, the file's size is used. If ``is_thin`` is false, holes are allocated and the data is
        preserved. A read-only file is not modified and can be shared with other readers. Blocks. Raises UserError
        with the path.
        """
        path = Path(path)
        if size_bytes is not None and (size_bytes <= 0 or size_bytes % block_length):
            raise UserError(
                f"volume file {path}: {size_bytes} bytes are not whole {block_length}-byte blocks",
                fix=f"give a multiple of {block_length}",
            )
        if create and size_bytes is None and not path.exists():
            raise UserError(f"volume file {path}: a new file needs a size", fix="give one, such as 1G")

        descriptor = open_descriptor(path, create and not read_only, read_only)
        try:
            new = os.fstat(descriptor).st_size == 0  # also for each block device, whose size fstat(2) reports as 0
            size_bytes = lock_and_size(descriptor, path, size_bytes, block_length, create and not read_only, read_only)
            if not is_thin and not read_only and not is_block_device(path):
                preallocate(descriptor, path, size_bytes, new)

            # A log beside a new file belongs to an earlier file of that name and must not be replayed.
            replay_atomic_write(descriptor, path, 0 if new else size_bytes, read_only=read_only)
            volume_id = ensure_volume_id(descriptor, path, new=new)
            if new and not is_block_device(path):
                persist_new_file(descriptor, path)
        except BaseException:
            os.close(descriptor)
            raise

        volume = cls(
            descriptor,
            path,
            size_bytes,
            block_length,
            read_only,
            is_thin,
            volume_id,
            free_space,
            should_flush_early=True,
        )
        # A killed process may have left unflushed writes in the page cache.
        if not read_only and (not new or volume.is_device):
            volume._track_inherited_writes()
        return volume

    def _track_inherited_writes(self) -> None:
        """At open, treat the whole volume as unflushed, because a previous process may have left dirty pages.

        This is skipped in the usual case that the kernel reports no dirty pages and no writeback error for the file.
        """
        if self._is_in_memory:
            return
        errors = self._errors
        errors.run_and_check(lambda: None)  # collect an unreported writeback error, whose pages look clean
        if errors.count or not errors.has_probe or not self._cache.is_clean(self._size_bytes):
            self.unflushed.record_write(0, self._size_bytes)
            self.needs_first_flush = True
            self._handle_writeback_errors()

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def is_stalled(self) -> bool:
        """True while the disk blocks a read or write, in a callback of the event loop or in a worker thread."""
        if _READING in self._inline_blockers and monotonic() - self._inline_read_since > _HUNG_READ_SECONDS:
            return True
        if (reads := self._reading_since.copy()) and monotonic() - min(reads.values()) > _HUNG_READ_SECONDS:
            return True

        if not self.is_writing:
            return False
        now = monotonic()
        return self._is_writing_inline or any(
            now - since > _HUNG_SECONDS for since in self._changing_since.copy().values()
        )

    @property
    def is_writing(self) -> bool:
        """True while a write is queued for another thread or runs there, even one that no coroutine awaits."""
        return self._is_writing_inline or bool(self._changing_since or self._durable_writes)

    def is_deleted(self) -> bool:
        """Return True if a writable file has lost its last name, so that closing it discards its data. Blocks."""
        if self.is_device or self.read_only:
            return False
        with suppress(OSError):  # some FUSE file systems report no links for any file
            status = os.stat(self.real_path)
            if (status.st_dev, status.st_ino) == self.inode:
                return False

        try:
            return not os.fstat(self._descriptor).st_nlink
        except OSError:
            return False

    @cached_property
    def _handoff(self) -> Handoff | None:
        return current_handoff()

    @cached_property
    def _uncached_reads(self) -> UncachedReads | None:
        if self._handoff is None:
            return None
        return UncachedReads(self._descriptor, self._handoff, self._workers, self.read_now, self._read_bytes)

    @property
    def has_lost_writes(self) -> bool:
        """True if a writeback has failed and the affected ranges have not been rewritten."""
        return bool(self.unflushed.lost_ranges)

    def clear_lost_writes(self) -> bool:
        """Forget the ranges lost to writeback errors, so that flushes can succeed again.

        Pending writeback errors are discarded too. Return True if there were any, or lost ranges.
        """
        self._errors.drain()
        self._handle_writeback_errors()
        had_lost_writes = self.has_lost_writes
        self.unflushed.clear_lost()

        # Do not wait for the next I/O, because a restart would no longer know which ranges to evict.
        if self._stale_pages.ranges:
            with suppress(OSError):  # closed, or no thread can be started
                _ = self._workers.run(self._stale_pages.evict)
        return had_lost_writes

    def watch_losses(self, on_loss: Callable[[], None]) -> None:
        self.unflushed.on_loss = on_loss

    def file_bytes(self) -> int:
        """Return the file's size in bytes, which exceeds that of the volume after an external extension. Blocks."""
        return file_size(self._descriptor)

    def is_at_path(self) -> bool:
        """Return True unless the file has been renamed, replaced or hidden by a mount. Blocks."""
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self._descriptor))
        except OSError:
            return False

    @property
    def is_open(self) -> bool:
        return self._descriptor >= 0

    def release_now(self) -> None:
        """Close all handles of a dead file. Its atomic write log keeps any record. Blocks; raises OSError."""
        if self._atomic_log is not None:
            self._atomic_log.abandon()
            self._atomic_log = None
        self.handle.release_now()

    def open_again(self) -> "FileVolume":
        """Open the path of one of the array's own files, which has no lock and no ID. Blocks; raises OSError."""
        descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        return FileVolume(descriptor, self.path, file_size(descriptor), self.block_length, False, True, "")

    def take_handle(self, successor: "FileVolume") -> None:
        """After :meth:`release_now`, continue on the file of ``successor``, with its lock. The caller closes that."""
        self.handle.take(successor.handle)
        self.real_path = successor.real_path
        self.inode = successor.inode
        self.disk_id = successor.disk_id
        self._extents = FileExtents(self._descriptor, self.block_length)
        self._cache = PageCache(self._descriptor)  # a query of the released handle has turned the old one off

    def erase_now(self) -> None:
        """Durably discard the data of a regular file, which must then be closed. Blocks; raises OSError."""
        os.ftruncate(self._descriptor, 0)
        os.fsync(self._descriptor)

    async def grow(self, size_bytes: int) -> None:
        """Grow the volume, extending the file if necessary. On UserError, the size is unchanged."""
        assert size_bytes > self._size_bytes and not size_bytes % self.block_length
        if self.handle.death:
            raise UserError(f"volume file {self.path}: its file system or device is gone", fix="see pairvol health")

        extend = partial(extend_file, self._descriptor, self.path, self._size_bytes, size_bytes)
        await self._workers.run(partial(extend, is_thin=self._is_thin, read_only=self.read_only))

        self.unflushed.require_flush()
        with suppress(VolumeError):  # later flushes report lost writes too
            await self.flush()  # a power loss must not undo a size that hosts have seen
        self._size_bytes = size_bytes

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Read without blocking if the whole range is cached, else return None."""
        if (
            self._inline_blockers
            or length_bytes > _MAX_ZERO_COPY_BYTES
            or not (self._supports_nowait or self._is_in_memory)
        ):
            return None

        if self._is_in_memory:
            try:
                data = os.pread(self._descriptor, length_bytes, offset_bytes)
            except OSError:
                return None
            return data if len(data) == length_bytes else None

        buffer = bytearray(length_bytes)
        return buffer if self._read_inline(self._cache.read, (buffer,), offset_bytes) == length_bytes else None

    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        """Fill the buffers without blocking if the whole range is cached; return success."""
        done = self._read_inline(os.preadv if self._is_in_memory else self._cache.read, buffers, offset_bytes)
        return done == (len(buffers[0]) if len(buffers) == 1 else sum(map(len, buffers)))

    def _read_inline(self, read: Callable[[int, _T, int], int], wanted: _T, offset_bytes: int) -> int:
        """Call ``read``, which is like ``os.preadv``, on the event loop. Return 0 if it must not run there, or fails.

        Even with RWF_NOWAIT, Linux waits for the disk to look up an extent or to queue the readahead. Another thread
        then takes over the loop, and other I/O of this volume uses worker threads. Such a read counts as a miss,
        because the caller's checks are outdated when it returns.
        """
        blockers = self._inline_blockers
        if blockers:
            return 0

        # This comes first, because the loop can move to another thread as soon as the call is registered.
        self._inline_read_since = started = monotonic()
        blockers.add(_READING)

        # This is Handoff.watch_call, inlined for speed.
        call = (self, started)
        if (handoff := self._handoff) is not None:
            handoff.blocking_calls.append(call)
            if handoff.is_monitor_idle:
                handoff.wake_monitor()

        try:
            done = read(self._descriptor, wanted, offset_bytes)
        except OSError as error:  # the caller falls back to a blocking read, which reports any real error
            done = 0
            if error.errno == errno.EOPNOTSUPP:
                self._supports_nowait = False
        finally:
            if handoff is not None:
                try:
                    handoff.blocking_calls.remove(call)
                except ValueError:
                    handoff.reacquire_loop(call)
                    done = 0
            blockers.discard(_READING)
        return done

    def submit_reads(
        self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]
    ) -> bool:
        """Start small reads that are probably not cached."""
        if (
            self._inline_blockers
            or not self._supports_nowait
            or max(length for _, length in extents) > _MAX_INLINE_BYTES
        ):
            return False
        return self._uncached_reads is not None and self._uncached_reads.submit(extents, done)

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """Return a FileRange for a zero-copy send if the whole range is cached, else None."""
        if self._inline_blockers or length_bytes > _MAX_ZERO_COPY_BYTES:
            return None
        if not (self._is_in_memory or self._read_inline(self._cache.prepare_send, length_bytes, offset_bytes)):
            return None
        return FileRange(self._descriptor, offset_bytes, length_bytes)

    def write_now(self, writes: Writes) -> bool:
        """Write to the page cache on the event loop, unless that may wait for the disk.

        Returns False if the caller must repeat the writes with :meth:`write`, which reports any error. If the disk
        hangs nevertheless, another thread takes over the loop (``loop_handoff``).
        """
        admitted = self._admit_inline(writes)
        handoff = self._handoff
        unflushed = self.unflushed
        if admitted is None or handoff is None:
            return False
        ranges, partial_ranges = admitted

        # This is UnflushedWrites.record_write, inlined for speed.
        unflushed.recent += ranges
        if len(unflushed.recent) > MAX_EXACT_RANGES:
            unflushed.compact()
        losses = unflushed.loss_count

        descriptor = self._descriptor
        pwrite = os.pwrite
        self._is_writing_inline = True
        started = monotonic()
        switches = _voluntary_switches() if started < self._detect_stalls_until else None

        # Register the call with the monitor thread, which hands the loop over if the call blocks.
        call = (self, started)
        handoff.blocking_calls.append(call)
        if handoff.is_monitor_idle:
            handoff.wake_monitor()

        try:
            # To change part of a page, the kernel must first read that page, unless it is cached. If the probe itself
            # has blocked, this thread has lost the loop, and may as well wait for the write.
            if partial_ranges and not self._has_partial_pages(partial_ranges) and call in handoff.blocking_calls:
                return False

            for offset, data in writes:  # a generator would cost a Python call for each write
                if pwrite(descriptor, data, offset) != len(data):
                    return False
        except OSError:
            return False
        finally:
            ended = monotonic()
            if ended - started > _STALL_SECONDS:
                self._record_stall(ended, switches)

            try:
                handoff.blocking_calls.remove(call)
            except ValueError:
                # The write blocked, so the monitor has removed the call and let another thread run the loop. Meanwhile,
                # a close may have begun to wait for this write, and a flush may have missed it. Wake the close, and
                # record the ranges again.
                handoff.reacquire_loop(call)
                if self._inline_write_done is not None:
                    self._inline_write_done.set()
                for offset, length in ranges:
                    self.unflushed.end_write(offset, length, losses)
            self._is_writing_inline = False

        if self._should_flush_early:
            self._flushes.on_written()
        return True

    def _has_partial_pages(self, ranges: list[Range]) -> bool:
        return all(starmap(self._cache.has_partial_pages, ranges))

    def _admit_inline(self, writes: Writes) -> tuple[list[Range], list[Range]] | None:
        """Return the ranges of all writes, and those that cover part of a page. Makes no system call.

        Return None if a write is large, or if the disk is stalled or throttled.
        """
        if self._is_writing_inline or self._inline_blockers or self._handoff is None:
            return None
        if self._write_in_threads_until and monotonic() < self._write_in_threads_until:
            return None

        ranges = []
        partial_ranges = []
        for offset, data in writes:
            if (length := len(data)) > _MAX_INLINE_BYTES:
                return None
            ranges.append((offset, length))
            if (offset | length) & _PAGE_OFFSET_MASK and not self._is_in_memory:
                partial_ranges.append((offset, length))
        return None if partial_ranges and not self._supports_nowait else (ranges, partial_ranges)

    def _write_buffered(self, offset_bytes: int, data: Buffer) -> None:
        """Write to the page cache in a worker thread, and record a stall if the write is slow."""
        started = monotonic()
        switches = _voluntary_switches() if started < self._detect_stalls_until else None
        self._write_all(data, offset_bytes)
        ended = monotonic()
        if ended - started > _STALL_SECONDS:
            self._record_stall(ended, switches)

    def _record_stall(self, ended: float, switches: int | None) -> None:
        """Record a slow write. If it waited for the disk, send further writes to worker threads for a backoff period.

        A write can also be slow because its thread was preempted, and then worker threads would not help. A voluntary
        context switch shows that it waited. Those are counted only after a first slow write, so that one never diverts
        writes.
        """
        self._detect_stalls_until = ended + _STALL_BACKOFF_SECONDS
        if switches is not None and _voluntary_switches() > switches:
            self._write_in_threads_until = ended + _STALL_BACKOFF_SECONDS

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read a range, on the event loop as far as it is small and cached, and otherwise in a worker thread."""
        if length_bytes <= _MAX_INLINE_BYTES:
            if self._supports_nowait and not self._inline_blockers:
                buffer = bytearray(length_bytes)
                done = self._read_inline(self._cache.read, (buffer,), offset_bytes)
                if done == length_bytes:
                    return buffer

                rest = partial(self._read_all, memoryview(buffer)[done:], offset_bytes + done)
                await self._run_in_thread(rest, writes=False)
                return buffer
            if self._is_in_memory and self._descriptor >= 0:
                return self._read_bytes(offset_bytes, length_bytes)

        return await self._run_in_thread(partial(self._read_bytes, offset_bytes, length_bytes), writes=False)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        """Write on the event loop unless that is likely to block, else in a thread. FUA writes try to share a flush."""
        length = len(data)
        writes = ((offset_bytes, data),)
        is_small = length <= _MAX_INLINE_BYTES
        if is_small and self._is_in_memory:
            self._write_all(data, offset_bytes)
        elif fua and self._can_share_flush(writes):
            await self._flushes.commit(writes)
        elif fua:
            await self.write_through(offset_bytes, data)
        elif is_small and self.write_now(writes):
            return
        elif is_small and not (offset_bytes | length) & _PAGE_OFFSET_MASK:
            # ``_write_buffered`` times the write to detect throttling. That works only for whole pages, because a write
            # to part of a page may be slow merely from reading that page.
            await self._modify(offset_bytes, length, partial(self._write_buffered, offset_bytes, data))
        else:
            await self._modify(offset_bytes, length, partial(self._write_all, data, offset_bytes))

    async def write_through(self, offset_bytes: int, data: Buffer) -> None:
        """Write with RWF_DSYNC, which does not wait for other unflushed data."""
        work = partial(self._write_all, data, offset_bytes, durably=True)
        await self._modify_durably(offset_bytes, len(data), partial(self._errors.run_and_check, work, MediumFailure))

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Write atomically and durably: first to the atomic write log, then to the volume."""
        self.handle.raise_if_dead()
        if self._atomic_log is None:
            self._atomic_log = AtomicWriteLog(self.real_path, self.disk_id)
        journal = self._atomic_log
        length = len(data)
        work = partial(self._retry_if_full, journal.write, self._descriptor, offset_bytes, data)
        # An exception may concern only the log, so only the kernel's writeback error counts as data loss.
        await self._modify_durably(offset_bytes, length, partial(self._errors.run_and_check, work), journal.thread)

    async def erase_atomic_journal(self) -> None:
        journal = self._atomic_log
        if journal is not None:
            await self._run_in_thread(journal.erase, writes=True, threads=journal.thread)

    async def flush(self) -> None:
        if not (self._is_in_memory or self.read_only):  # tmpfs has no backing disk
            await self._flushes.commit()

    def submit_flush(self, done: Callable[[Exception | None], None]) -> bool:
        """Start a flush, unless :meth:`flush` would return at once."""
        if self._is_in_memory or self.read_only:
            return False
        self._flushes.submit((), done)
        return True

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Exception | None], None], *, fua: bool = False
    ) -> bool:
        """Start FUA writes that can share a flush. Other writes gain nothing from a batch."""
        if not (fua and self._can_share_flush(writes)):
            return False
        self._flushes.submit(writes, done)
        return True

    def _can_share_flush(self, writes: Writes) -> bool:
        """Return whether FUA writes would not delay a shared flush, as a read-modify-write does. Never blocks."""
        if self._is_in_memory or (admitted := self._admit_inline(writes)) is None:
            return False
        _, partial_ranges = admitted
        return not any(starmap(self._cache.lacks_partial_page, partial_ranges)) and self._flushes.admit_fua_write()

    async def _flush_disk(self, number: int) -> None:
        work = partial(self._errors.run_and_check, partial(os.fdatasync, self._descriptor), OSError)
        try:
            await self._run_in_thread(work, writes=True, threads=self._flush_workers)
        finally:
            self._handle_writeback_errors()
        self.unflushed.end_flush(number)
        self.needs_first_flush = False
        self._raise_if_writes_lost()

    def is_unmap_slow(self, *, is_first_piece: bool = False) -> bool:
        return self.is_unmap_proportional

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Unmap a range, in pieces if that can take long, so that a healthy disk does not count as stalled."""
        end = offset_bytes + length_bytes
        while offset_bytes < end:
            # Only an attempt shows whether a file system can punch holes.
            is_short = self.is_unmap_proportional or not self._has_unmapped
            piece_bytes = min(end - offset_bytes, UNMAP_PIECE_BYTES) if is_short else end - offset_bytes
            await self._unmap_piece(offset_bytes, piece_bytes)
            self._has_unmapped = True
            offset_bytes += piece_bytes

    async def _unmap_piece(self, offset_bytes: int, length_bytes: int) -> None:
        def punch() -> None:
            with self._extents.punching_hole():
                self._retry_if_full(self._punch_hole, offset_bytes, length_bytes)

        await self._zero(offset_bytes, length_bytes, punch)

    async def write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(offset_bytes, length_bytes, partial(self._allocate_zeros, offset_bytes, length_bytes))

    async def _zero(self, offset_bytes: int, length_bytes: int, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                self._inline_blockers.discard(work)  # here, because the thread outlasts an aborted command

        if not self._is_in_memory:
            self._inline_blockers.add(work)
        try:
            await self._modify(offset_bytes, length_bytes, run)
        except VolumeError:
            self._inline_blockers.discard(work)  # it may not have reached a thread
            raise

    async def read_allocated(
        self, extents: Sequence[tuple[int, int]], *, is_uncached: bool
    ) -> Sequence[tuple[int, Buffer]]:
        """Read the allocated parts of ``extents`` with one thread handoff."""

        def scan() -> list[tuple[int, Buffer]]:
            if is_uncached:
                self._cache.evict(extents[0][0], extents[-1][1])
            allocated = self._extents.find_allocated(extents)
            self._cache.prefetch(allocated)
            return [(start, self._read_bytes(start, end - start)) for start, end in allocated]

        return await self._run_in_thread(scan, writes=False)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self._run_in_thread(lambda: self._extents.query(offset_bytes, length_bytes), writes=False)

    async def list_written(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the start and end of the first parts of a byte range whose reads need the disk."""

        def find() -> list[tuple[int, int]]:
            try:
                return find_written(self._descriptor, start, end)
            except OSError:  # no FIEMAP, as on a device or on NFS
                mapped = [each for each in self._extents.query(start, end - start) if each.is_mapped]
                return [(each.offset_bytes, each.offset_bytes + each.length_bytes) for each in mapped]

        return await self._run_in_thread(find, writes=False)

    async def close(self) -> None:
        """Wait for I/O in flight, flush, and close the file. Idempotent."""
        if self._descriptor < 0:
            return
        if self._is_writing_inline:
            self._inline_write_done = self._inline_write_done or asyncio.Event()
            await self._inline_write_done.wait()

        self.unflushed.require_flush()  # the next open trusts the file, even if another program has written it
        try:
            await self.flush()
        finally:
            await asyncio.to_thread(self.close_now)

    def close_now(self) -> None:
        """Close the file without a flush. Blocks."""
        self._workers.shut_down()  # only abandoned commands can still be running in the threads
        self._flush_workers.shut_down()
        if self._atomic_log is not None:
            self._atomic_log.close()
        if self._descriptor >= 0:
            self._stale_pages.evict()  # the cache outlives the descriptor
        self._descriptor = -1
        self.handle.close_now()

    async def _modify(self, offset_bytes: int, length_bytes: int, work: Callable[[], None]) -> None:
        """Run a write or unmap in a worker thread, and track its range as unflushed."""
        self.handle.raise_if_dead()  # a write that never begins is not lost
        unflushed = self.unflushed
        unflushed.record_write(offset_bytes, length_bytes)
        losses = unflushed.loss_count
        self._changing_since[work] = monotonic()  # other volumes may occupy all threads of the disk
        try:
            await self._run_in_thread(partial(self._run_change, work), writes=True)
        except VolumeError:
            self._changing_since.pop(work, None)  # it may not have reached a thread
            raise
        unflushed.end_write(offset_bytes, length_bytes, losses)
        if self._should_flush_early:
            self._flushes.on_written()

    async def _modify_durably(
        self, offset_bytes: int, length_bytes: int, work: Callable[[], None], threads: WorkerThreads | None = None
    ) -> None:
        """Run a durable write, such as one with FUA, in a worker thread.

        Like a flush, it raises MediumFailure while any range of the volume is lost to a writeback error.
        """

        def run() -> None:
            try:
                work()
            finally:
                self._durable_writes.discard(work)  # here, because the thread outlasts an aborted command

        self.handle.raise_if_dead()
        unflushed = self.unflushed
        losses = unflushed.loss_count
        unflushed.awaited_durable.append((offset_bytes, length_bytes))
        self._durable_writes.add(work)

        try:
            await self._run_in_thread(run, writes=True, threads=threads)
        except BaseException as error:
            unflushed.end_write(offset_bytes, length_bytes, losses)  # its data may be only in the page cache
            if isinstance(error, VolumeError):
                self._durable_writes.discard(work)  # it may not have reached a thread
            raise
        finally:
            self._handle_writeback_errors()
            unflushed.awaited_durable.remove((offset_bytes, length_bytes))

        unflushed.end_write(offset_bytes, length_bytes, losses, is_durable=True)
        self._raise_if_writes_lost()

    def _handle_writeback_errors(self) -> None:
        """If the kernel has reported a new writeback error, mark all unflushed ranges as lost. Log the first loss."""
        if self._errors_seen != self._errors.count:
            self._errors_seen = self._errors.count
            had_lost_writes = self.has_lost_writes
            is_inherited = self.needs_first_flush
            self.unflushed.mark_all_lost(self._size_bytes)
            self.needs_first_flush = False

            lost = self.unflushed.lost_ranges
            if had_lost_writes or not lost:
                return

            if is_inherited:
                log.error(
                    "%s: writeback of data from before this start failed; any block may be lost, and"
                    " every flush fails until hosts or FORMAT UNIT rewrite the whole volume, or an"
                    " operator accepts the loss (see pairvol health)",
                    self.path,
                )
                return
            log.error(
                "%s: writeback failed; %d bytes in %d ranges may be lost, and every flush fails until hosts or"
                " FORMAT UNIT rewrite them",
                self.path,
                sum(length for _, length in lost),
                len(lost),
            )

    def _invalidate_cache(self, ranges: list[Range]) -> None:
        if not self._is_in_memory:  # there, the cache is the disk
            self._stale_pages.add(ranges)

    def _raise_if_writes_lost(self) -> None:
        lost = self.unflushed.lost_ranges
        if lost:
            raise MediumFailure(
                f"{self.path}: unflushed writes were lost in a writeback error", offset_bytes=lost[0][0]
            )

    async def _run_in_thread(self, work: Callable[[], _T], *, writes: bool, threads: WorkerThreads | None = None) -> _T:
        if self._descriptor < 0:
            raise MediumFailure(f"{self.path} is closed")
        if self.handle.death:  # saves a Python call for each request
            self.handle.raise_if_dead()
        if self._stale_pages.ranges:
            work = partial(self._stale_pages.evict_and_run, work)

        try:
            return await (self._workers if threads is None else threads).run(work)
        except (OSError, VolumeError) as error:
            self.unflushed.require_flush()  # a write may be partly applied, and callers test a failed disk with a flush
            self.handle.note_death(read_death(error))
            await self.handle.check()
            if isinstance(error, VolumeError):
                raise
            raise _to_volume_error(error, self.path, writes=writes) from error

    # The following methods block and normally run in worker threads.

    def _run_change(self, work: Callable[[], None]) -> None:
        """Run the write or unmap ``work``, and record its start time so that :attr:`is_stalled` can detect a hang."""
        self._changing_since[work] = monotonic()
        try:
            work()
        finally:
            del self._changing_since[work]

    def _read_bytes(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read a range. The usual case is one pread, which avoids zero-filling a buffer."""
        thread = get_ident()
        self._reading_since[thread] = monotonic()
        try:
            data = os.pread(self._descriptor, length_bytes, offset_bytes)
        except OSError as error:
            raise MediumFailure(f"{self.path}: {error.strerror}", offset_bytes=offset_bytes) from error
        finally:
            del self._reading_since[thread]

        if len(data) == length_bytes:
            return data
        buffer = bytearray(length_bytes)
        buffer[: len(data)] = data
        self._read_all(memoryview(buffer)[len(data) :], offset_bytes + len(data))
        return buffer

    def _read_all(self, view: memoryview, offset_bytes: int) -> None:
        thread = get_ident()
        done = 0
        while done < len(view):
            self._reading_since[thread] = monotonic()
            try:
                count = os.preadv(self._descriptor, [view[done:]], offset_bytes + done)
            except OSError as error:
                raise MediumFailure(f"{self.path}: {error.strerror}", offset_bytes=offset_bytes + done) from error
            finally:
                del self._reading_since[thread]

            if count == 0:  # the file was truncated externally
                raise MediumFailure(f"{self.path} is shorter than the volume", offset_bytes=offset_bytes + done)
            done += count

    def _write_all(self, data: Buffer, offset_bytes: int, *, durably: bool = False) -> None:
        write, step = (write_durably, len(data)) if durably else (os.pwrite, _MAX_FOLIO_BYTES)
        done = 0
        try:
            while done < len(data):
                part = memoryview(data)[done : done + step]
                done += self._retry_if_full(write, self._descriptor, part, offset_bytes + done)
        except OSError as error:
            raise _to_volume_error(error, self.path, writes=True, offset_bytes=offset_bytes + done) from error

    def _retry_if_full(self, write: Callable[..., _T], *arguments: object) -> _T:
        try:
            return write(*arguments)
        except OSError as error:
            if error.errno not in _NO_SPACE_ERRNOS or self.free_space is None:
                raise
        self.free_space(os.fstat(self._descriptor).st_dev)
        return write(*arguments)

    def _allocate_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        """Zero a range with unwritten extents. A short range is written instead, so that it does not fragment the file.

        So is a range for which fallocate(2) fails. That write reports any real error, with its offset.
        """
        if length_bytes > ZERO_CHUNK_BYTES:
            with self._extents.punching_hole(), suppress(OSError):
                self._fallocate(_FALLOC_FL_KEEP_SIZE | _FALLOC_FL_ZERO_RANGE, offset_bytes, length_bytes)
                return
        self._write_all(bytes(length_bytes), offset_bytes)

    def _fallocate(self, mode: int, offset_bytes: int, length_bytes: int) -> None:
        """Zero a range with fallocate(2). Raises OSError."""
        if _LIBC.fallocate(self._descriptor, mode, offset_bytes, length_bytes) == 0:
            return
        code = ctypes.get_errno()

        # Linux zeroes the cache first, even if the device then refuses the call.
        self._invalidate_cache([(offset_bytes, length_bytes)])
        self._stale_pages.evict()
        raise OSError(code, os.strerror(code))

    def _punch_hole(self, offset_bytes: int, length_bytes: int) -> None:
        """Unmap a range, or else overwrite its data with zeros."""
        # Without WRITE ZEROES, a device refuses to punch a hole. To zero a range, the kernel would write every zero,
        # and a copy of empty regions would fill a thin pool.
        if self._can_unmap and (not self.is_device or has_write_zeroes(self.disk_id)):
            try:
                self._fallocate(self._unmap_mode, offset_bytes, length_bytes)
                return
            except OSError as error:
                if self.is_device or error.errno == errno.EIO:
                    pass  # the failure can drop the range's unflushed writes, so older data must not reappear
                elif error.errno in (errno.EOPNOTSUPP, errno.ENOSYS):
                    self._can_unmap = False
                    self.is_unmap_proportional = True
                else:
                    raise

        for done in range(0, length_bytes, ZERO_CHUNK_BYTES):
            self._write_zeros(offset_bytes + done, min(ZERO_CHUNK_BYTES, length_bytes - done))

    def _write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        """Zero those regions of a range that have data. Writing the others would allocate them, as on a thin LV."""
        mask = 0
        if not self._stale_pages.overlaps(offset_bytes, length_bytes):
            with suppress(MediumFailure):  # the write may repair an unreadable block
                mask = find_zero_mask(self._read_bytes(offset_bytes, length_bytes))
        for run, is_zero in split_at_zeros(mask, length_bytes):
            if not is_zero:
                self._write_all(bytes(len(run)), offset_bytes + run.start)


def _voluntary_switches() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _to_volume_error(error: OSError, path: Path, *, writes: bool, offset_bytes: int | None = None) -> VolumeError:
    if writes and error.errno in (*_NO_SPACE_ERRNOS, errno.EFBIG):
        return SpaceExhausted(f"{path}: {error.strerror}")
    return MediumFailure(f"{path}: {error.strerror}", offset_bytes=offset_bytes)
