"""The reads and writes of a file that run on the event loop, because they should not wait for the disk. [IO]

Reads are tried with RWF_NOWAIT, which succeeds if all data is cached.
Writes run inline on the event loop, because a thread round trip costs several times as much as the copy into the page
cache. A write to part of an uncached page needs a read-modify-write and uses a thread, as do all writes while the
kernel throttles writers. Files on tmpfs never wait for a device.

Any inline call can block nevertheless, even a read with RWF_NOWAIT. Another thread then takes over the event loop
(``loop_handoff``). On a loop without the handoff, all writes use threads.
"""

import asyncio
import errno
import os
import resource
from collections.abc import Callable
from functools import cached_property
from itertools import starmap
from time import monotonic
from typing import Final

from storage_model.volume import Buffer, FileRange, Writes
from target.runtime.loop_handoff import Handoff, current_handoff
from target.volumes.durability.unflushed_writes import Range, UnflushedWrites
from target.volumes.opening.open_file import OpenFile

MAX_INLINE_BYTES: Final = 256 << 10
"""The largest read or write that runs on the event loop.

At 256 KiB, inline I/O needs less CPU time per command than a thread, and has a lower latency. At 1 MiB, threads cost no
more, and the copy would noticeably delay other work on the loop.
"""
_MAX_ZERO_COPY_BYTES: Final = 1 << 20
"""The largest zero-copy read from the page cache. The loop has to copy any part that the socket does not accept."""
_STALL_SECONDS: Final = 0.02
"""A buffered write that takes longer than this has probably been throttled by the kernel to the disk's speed."""
_STALL_BACKOFF_SECONDS = 1.0
PAGE_OFFSET_MASK: Final = 4095
_READING: Final = "inline read"


class InlineIo:
    """The ``*_now`` methods of ``Volume`` for ``file``.

    Each write is recorded in ``unflushed``.
    """

    def __init__(self, file: OpenFile, unflushed: UnflushedWrites) -> None:
        self._file = file
        self._unflushed = unflushed
        self.supports_nowait = not file.is_in_memory  # until RWF_NOWAIT fails with EOPNOTSUPP
        self._read_since = 0.0  # valid while ``_READING`` is one of the file's ``inline_blockers``

        self.is_writing = False
        """True during a write. Other callbacks see that only if it has blocked, and another thread runs the loop."""
        self._write_done: asyncio.Event | None = None

        # After a slow write, writes are watched for stalls, and then diverted to worker threads, until these monotonic
        # times (see ``_record_stall``).
        self._write_in_threads_until = self._detect_stalls_until = 0.0

    @cached_property
    def handoff(self) -> Handoff | None:
        return current_handoff()

    def has_read_older_than(self, seconds: float) -> bool:
        return _READING in self._file.inline_blockers and monotonic() - self._read_since > seconds

    async def wait_for_write(self) -> None:
        """Wait for the end of a write that has blocked, if there is one."""
        if self.is_writing:
            self._write_done = self._write_done or asyncio.Event()
            await self._write_done.wait()

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Read without blocking if the whole range is cached, else return None."""
        if (
            self._file.inline_blockers
            or length_bytes > _MAX_ZERO_COPY_BYTES
            or not (self.supports_nowait or self._file.is_in_memory)
        ):
            return None

        if self._file.is_in_memory:
            try:
                data = os.pread(self._file.descriptor, length_bytes, offset_bytes)
            except OSError:
                return None
            return data if len(data) == length_bytes else None

        buffer = bytearray(length_bytes)
        return buffer if self.read_with(self._file.cache.read, (buffer,), offset_bytes) == length_bytes else None

    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        """Fill the buffers without blocking if the whole range is cached; return success."""
        done = self.read_with(os.preadv if self._file.is_in_memory else self._file.cache.read, buffers, offset_bytes)
        return done == (len(buffers[0]) if len(buffers) == 1 else sum(map(len, buffers)))

    def read_with[T](self, read: Callable[[int, T, int], int], wanted: T, offset_bytes: int) -> int:
        """Call ``read``, which is like ``os.preadv``, on the event loop. Return 0 if it must not run there, or fails.

        Even with RWF_NOWAIT, Linux waits for the disk to look up an extent or to queue the readahead. Another thread
        then takes over the loop, and other I/O of this volume uses worker threads. Such a read counts as a miss,
        because the caller's checks are outdated when it returns.
        """
        blockers = self._file.inline_blockers
        if blockers:
            return 0

        # This comes first, because the loop can move to another thread as soon as the call is registered.
        self._read_since = started = monotonic()
        blockers.add(_READING)

        # This is Handoff.run_watched, inlined for speed.
        call = (self, started)
        if (handoff := self.handoff) is not None:
            handoff.blocking_calls.append(call)
            if handoff.is_monitor_idle:
                handoff.wake_monitor()

        try:
            done = read(self._file.descriptor, wanted, offset_bytes)
        except OSError as error:  # the caller falls back to a blocking read, which reports any real error
            done = 0
            if error.errno == errno.EOPNOTSUPP:
                self.supports_nowait = False
        finally:
            if handoff is not None:
                try:
                    handoff.blocking_calls.remove(call)
                except ValueError:
                    handoff.reacquire_loop()
                    done = 0
            blockers.discard(_READING)
        return done

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """Return a FileRange for a zero-copy send if the whole range is cached, else None."""
        if self._file.inline_blockers or length_bytes > _MAX_ZERO_COPY_BYTES:
            return None
        if not (self._file.is_in_memory or self.read_with(self._file.cache.prepare_send, length_bytes, offset_bytes)):
            return None
        return FileRange(self._file.descriptor, offset_bytes, length_bytes)

    def write_now(self, writes: Writes) -> bool:
        """Write to the page cache on the event loop, unless that may wait for the disk.

        Returns False if the caller must repeat the writes with ``Volume.write``, which reports any error. If the disk
        hangs nevertheless, another thread takes over the loop (``loop_handoff``).
        """
        admitted = self.admit(writes)
        handoff = self.handoff
        unflushed = self._unflushed
        if admitted is None or handoff is None:
            return False
        ranges, partial_ranges = admitted

        change = unflushed.record_writes(ranges)
        losses = unflushed.loss_count

        descriptor = self._file.descriptor
        pwrite = os.pwrite
        counters = self._file.io_counters.writes
        self.is_writing = True
        counters.waiting[self] = started = monotonic()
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
            self._file.changed_at = ended = monotonic()
            if ended - started > _STALL_SECONDS:
                self._record_stall(ended, switches)

            try:
                handoff.blocking_calls.remove(call)
            except ValueError:
                # The write blocked, so the monitor has removed the call and let another thread run the loop. Meanwhile,
                # a close may have begun to wait for this write, and a flush may have missed it. Wake the close, and
                # record the ranges again.
                handoff.reacquire_loop()
                if self._write_done is not None:
                    self._write_done.set()
                unflushed.end_writes(ranges, change, losses)
            if self._file.on_changed is not None:
                for offset, length in ranges:
                    self._file.note_change(offset, length)
            del counters.waiting[self]
            self.is_writing = False

        counters.add(1, 0, started)
        return True

    def _has_partial_pages(self, ranges: list[Range]) -> bool:
        return all(starmap(self._file.cache.has_partial_pages, ranges))

    def admit(self, writes: Writes) -> tuple[list[Range], list[Range]] | None:
        """Return the ranges of all writes, and those that cover part of a page. Makes no system call.

        Return None if a write is large, or if the disk is stalled or throttled.
        """
        if self.is_writing or self._file.inline_blockers or self.handoff is None:
            return None
        if self._write_in_threads_until and monotonic() < self._write_in_threads_until:
            return None

        ranges = []
        partial_ranges = []
        for offset, data in writes:
            if (length := len(data)) > MAX_INLINE_BYTES:
                return None
            ranges.append((offset, length))
            if (offset | length) & PAGE_OFFSET_MASK and not self._file.is_in_memory:
                partial_ranges.append((offset, length))
        return None if partial_ranges and not self.supports_nowait else (ranges, partial_ranges)

    def time_write(self, write: Callable[[Buffer, int], None], data: Buffer, offset_bytes: int) -> None:
        """Call ``write`` in a worker thread, and record a stall if it is slow. That prolongs the diversion."""
        started = monotonic()
        switches = _voluntary_switches() if started < self._detect_stalls_until else None
        write(data, offset_bytes)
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


def _voluntary_switches() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
