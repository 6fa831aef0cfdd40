"""File system helpers: page cache queries, detection of tmpfs and ramfs, and directory syncs. [IO]"""

import ctypes
import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from target.volumes.flagged_io import read_cached

PAGE_BYTES = 4096
_MAX_FOLIO_BYTES = 2 << 20
_CACHESTAT = 451
"""The system call number of cachestat(2) on every architecture, available since Linux 6.5."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_CachestatRange = ctypes.c_uint64 * 2  # off, len
_Cachestat = ctypes.c_uint64 * 5  # in pages: nr_cache, nr_dirty, nr_writeback, and two unused counters


class PageCache:
    """The cached pages of one open file. The queries are not thread-safe, because they share one result buffer."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = ctypes.c_uint(descriptor)
        self._probe_buffers = (bytearray(1),)
        self._range = _CachestatRange()
        self._result = _Cachestat()
        self._arguments = (ctypes.c_long(_CACHESTAT), self._descriptor, ctypes.byref(self._range))
        self.is_supported = True
        """False once cachestat has failed, because the kernel is too old or denies the query for this file."""

    def is_cached(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether the whole range is in the page cache. False if unknown.

        cachestat also counts pages that are still being read, so the last one is probed with RWF_NOWAIT. Readahead
        normally completes that page last.
        """
        if not self._cachestat(offset_bytes, length_bytes):
            return False
        first, last = offset_bytes // PAGE_BYTES, (offset_bytes + length_bytes - 1) // PAGE_BYTES
        if self._result[0] != last - first + 1:
            return False
        try:
            return read_cached(self._descriptor.value, self._probe_buffers, last * PAGE_BYTES) > 0
        except OSError as error:
            return error.errno == errno.EOPNOTSUPP

    def has_partial_pages(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether the pages that the range covers only in part are cached. False if unknown.

        A write to the range then needs no read from the disk. The probe is a read with RWF_NOWAIT, because cachestat
        also counts a page that is still being read. It succeeds in a hole, and starts reading a missing page.
        """
        descriptor, end = self._descriptor.value, offset_bytes + length_bytes
        last_page = end - end % PAGE_BYTES
        try:
            if offset_bytes % PAGE_BYTES and not read_cached(descriptor, self._probe_buffers, offset_bytes):
                return False
            return not offset_bytes <= last_page < end or read_cached(descriptor, self._probe_buffers, last_page) > 0
        except OSError:
            return False

    def is_clean(self, size_bytes: int) -> bool:
        """Return whether the first ``size_bytes`` have no dirty pages and none under writeback. False if unknown."""
        return self._cachestat(0, size_bytes) and not self._result[1] and not self._result[2]

    def evict(self, start: int, end: int) -> None:
        """Drop the clean pages of a byte range. Blocks, and may be called from any thread. Raises OSError.

        The range is rounded outwards, because the kernel keeps a large folio that lies only partly inside it.
        """
        start, end = start & -_MAX_FOLIO_BYTES, end + -end % _MAX_FOLIO_BYTES
        os.posix_fadvise(self._descriptor.value, start, end - start, os.POSIX_FADV_DONTNEED)

    def prefetch(self, extents: Iterable[tuple[int, int]]) -> None:
        """Start reading the byte ranges (start, end) in parallel. May be called from any thread. Raises OSError."""
        for start, end in extents:
            os.posix_fadvise(self._descriptor.value, start, end - start, os.POSIX_FADV_WILLNEED)

    def _cachestat(self, offset_bytes: int, length_bytes: int) -> bool:
        """Fill the result buffer for the range, and return whether the call succeeded."""
        if not self.is_supported:
            return False
        self._range[0], self._range[1] = offset_bytes, length_bytes
        if _LIBC.syscall(*self._arguments, ctypes.byref(self._result), ctypes.c_uint(0)) != 0:
            self.is_supported = ctypes.get_errno() == errno.EINTR
            return False
        return True


_STATFS_BYTES = 256
"""An upper bound for the size of struct statfs. Its first field is f_type, a long (statfs(2))."""
_TMPFS_MAGIC = 0x01021994
_RAMFS_MAGIC = 0x858458F6


def is_on_memory_fs(descriptor: int) -> bool:
    """Return whether the file is on tmpfs or ramfs, where I/O never waits for a device. False if fstatfs fails.

    False for a block device, although its node in /dev is on such a file system.
    """
    status = (ctypes.c_long * (_STATFS_BYTES // ctypes.sizeof(ctypes.c_long)))()
    if _LIBC.fstatfs(ctypes.c_int(descriptor), ctypes.byref(status)) != 0:
        return False
    in_memory = int(status[0]) & 0xFFFFFFFF in (_TMPFS_MAGIC, _RAMFS_MAGIC)
    return in_memory and not stat.S_ISBLK(os.fstat(descriptor).st_mode)


def sync_parent_directory(path: Path) -> None:
    """Sync the directory of ``path``, so that creating, linking or removing the file is durable (fsync(2)).

    Blocks; raises OSError.
    """
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
