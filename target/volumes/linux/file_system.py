"""File system calls: flagged reads and writes, page cache queries, and the map of data and holes. [IO]

A Python that was built against an old C library, such as conda-forge's, rejects all flags of ``os.preadv`` and
``os.pwritev``. The C library that it runs with usually has preadv2(2) and pwritev2(2), so they are called directly. If
it lacks them too (glibc before 2.26, musl before 1.2.5), no read counts as cached and fdatasync(2) follows each write.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from threading import Lock
from typing import Final

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent

RWF_DSYNC: Final = 0x02  # linux/fs.h; the same on every architecture
RWF_NOWAIT: Final = 0x08
_FALLOC_FL_PUNCH_HOLE_KEEP_SIZE: Final = 0x03

_LIBC = ctypes.CDLL(None, use_errno=True)
# On 32-bit machines glibc's functions of the plain names take a 32-bit offset. Those of musl never do.
_preadv2 = getattr(_LIBC, "preadv64v2", None) or getattr(_LIBC, "preadv2", None)
_pwritev2 = getattr(_LIBC, "pwritev64v2", None) or getattr(_LIBC, "pwritev2", None)
_BufferStart = ctypes.c_char * 0

PAGE_BYTES = mmap.PAGESIZE
"""The unit of the page cache, which is 16 or 64 KiB on some ARM and POWER machines."""
FILE_BLOCK_BYTES = 4096
"""The unit in which a file is searched for data. Callers align their ranges to it, whatever the size of a page."""
LARGEST_FOLIO_BYTES = 2 << 20
_CACHESTAT = 451
"""The system call number of cachestat(2) on every architecture, available since Linux 6.5."""
_CachestatRange = ctypes.c_uint64 * 2  # off, len
_Cachestat = ctypes.c_uint64 * 5  # in pages: nr_cache, nr_dirty, nr_writeback, and two unused counters


def read_cached(descriptor: int, buffers: Sequence[bytearray | memoryview], offset_bytes: int) -> int:
    """Read from the page cache without waiting for the disk; return the number of bytes, which may be short.

    Raises OSError: EAGAIN if the first page is not cached, EOPNOTSUPP if the system cannot read without waiting.
    """
    return _flagged_preadv(descriptor, buffers, offset_bytes, RWF_NOWAIT)


def write_durably(descriptor: int, data: Buffer, offset_bytes: int) -> int:
    """Write to stable storage; return the number of bytes, which may be short.

    Raises OSError, also for an earlier write-back error anywhere in the file, as fdatasync(2) does.
    """
    try:
        return os.pwritev(descriptor, (data,), offset_bytes, RWF_DSYNC)
    except NotImplementedError:
        pass

    if _pwritev2 is not None:  # ctypes takes the address of writable buffers only, hence the copy
        return _call_libc(_pwritev2, descriptor, (bytearray(data),), offset_bytes, RWF_DSYNC)
    done = os.pwrite(descriptor, data, offset_bytes)
    os.fdatasync(descriptor)
    return done


def _call_libc(
    function: Callable[..., int],
    descriptor: int,
    buffers: Sequence[bytearray | memoryview],
    offset_bytes: int,
    flags: int,
) -> int:
    """Call preadv2 or pwritev2, and retry after a signal as the ``os`` module does."""
    vector = (ctypes.c_size_t * (2 * len(buffers)))()  # struct iovec: address, length
    for index, buffer in enumerate(buffers):
        vector[2 * index] = ctypes.addressof(_BufferStart.from_buffer(buffer))
        vector[2 * index + 1] = len(buffer)

    while (done := function(descriptor, vector, len(buffers), ctypes.c_int64(offset_bytes), flags)) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return done


def _refuse_flags(*_arguments: object) -> int:
    raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))


def _choose_flagged_preadv() -> Callable[[int, Sequence[bytearray | memoryview], int, int], int]:
    """Return a function that is like ``os.preadv``, and accepts flags if Python or the C library does."""
    try:
        with suppress(OSError):  # the descriptor is invalid, but Python checks the flags first
            os.preadv(-1, [], 0, RWF_NOWAIT)
    except NotImplementedError:
        return _refuse_flags if _preadv2 is None else partial(_call_libc, _preadv2)
    return os.preadv


_flagged_preadv = _choose_flagged_preadv()


def round_to_folios(start: int, end: int) -> tuple[int, int]:
    """Return the start and end of a byte range that covers every folio that the given one can touch."""
    return start & -LARGEST_FOLIO_BYTES, end + -end % LARGEST_FOLIO_BYTES


@cache
def _open_null_device() -> int:
    return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)


class PageCache:
    """The cached pages of one open file. The queries are not thread-safe, because they share one result buffer.

    The methods that read with RWF_NOWAIT can block (``tests/upstream_bugs/linux-nowait-read-waits.sh``).
    """

    def __init__(self, descriptor: int, *, is_device: bool = False) -> None:
        self._is_device = is_device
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
        if self._count_missing_pages(offset_bytes, length_bytes) != 0:
            return False

        last = (offset_bytes + length_bytes - 1) // PAGE_BYTES
        try:
            return read_cached(self._descriptor.value, self._probe_buffers, last * PAGE_BYTES) > 0
        except OSError as error:
            return error.errno == errno.EOPNOTSUPP

    def prepare_send(self, descriptor: int, length_bytes: int, offset_bytes: int) -> bool:
        """Return whether sendfile(2) can now send the range without waiting for the disk. May block; raises OSError.

        sendfile has no RWF_NOWAIT, and even a cached page can start the readahead. A send to /dev/null copies nothing,
        and takes any such wait before a PDU has been partly sent.
        """
        if not self.is_cached(offset_bytes, length_bytes):
            return False
        return os.sendfile(_open_null_device(), descriptor, offset_bytes, length_bytes) == length_bytes

    def _count_missing_pages(self, offset_bytes: int, length_bytes: int) -> int | None:
        """Return the number of pages of a range that are neither cached nor being read, or None if that is unknown."""
        if not self._cachestat(offset_bytes, length_bytes):
            return None
        first = offset_bytes // PAGE_BYTES
        last = (offset_bytes + length_bytes - 1) // PAGE_BYTES
        return int(last - first + 1 - self._result[0])

    def read(self, descriptor: int, buffers: Sequence[bytearray | memoryview], offset_bytes: int) -> int:
        """Like :func:`read_cached`, but a miss does not start the readahead of a block device.

        The readahead waits while the device's queue is full, as that of a hung device is. The kernels that lack
        cachestat do not start it. Raises BlockingIOError for a miss, or another OSError.
        """
        if self._is_device and self._count_missing_pages(offset_bytes, sum(map(len, buffers))):
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return read_cached(descriptor, buffers, offset_bytes)

    def has_partial_pages(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether the pages that the range covers only in part are cached. False if unknown.

        A write to the range then needs no read from the disk. The probe is a read with RWF_NOWAIT, because cachestat
        also counts a page that is still being read. In a file, it succeeds in a hole, and starts reading a missing
        page.
        """
        descriptor = self._descriptor.value
        end = offset_bytes + length_bytes
        last_page = end - end % PAGE_BYTES
        try:
            if offset_bytes % PAGE_BYTES and not self.read(descriptor, self._probe_buffers, offset_bytes):
                return False
            return not offset_bytes <= last_page < end or self.read(descriptor, self._probe_buffers, last_page) > 0
        except OSError:
            return False

    def lacks_partial_page(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether a page that the range covers only in part is missing. False if unknown. Never blocks."""
        edges = offset_bytes, offset_bytes + length_bytes
        return any(self._count_missing_pages(edge, 1) for edge in edges if edge % PAGE_BYTES)

    def is_clean(self, size_bytes: int) -> bool:
        """Return whether the first ``size_bytes`` have no dirty pages and none under writeback. False if unknown."""
        return self._cachestat(0, size_bytes) and not self._result[1] and not self._result[2]

    def has_any_page(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether any page of the range is cached. False if unknown."""
        return self._cachestat(offset_bytes, length_bytes) and self._result[0] > 0

    def evict(self, start: int, end: int) -> None:
        """Drop the clean pages of a byte range. Blocks, and may be called from any thread. Raises OSError.

        The range is rounded outwards, because the kernel keeps a large folio that lies only partly inside it.
        """
        start, end = round_to_folios(start, end)
        os.posix_fadvise(self._descriptor.value, start, end - start, os.POSIX_FADV_DONTNEED)

    def prefetch(self, extents: Iterable[tuple[int, int]]) -> None:
        """Start reading the byte ranges (start, end) in parallel. May be called from any thread. Raises OSError."""
        for start, end in extents:
            os.posix_fadvise(self._descriptor.value, start, end - start, os.POSIX_FADV_WILLNEED)

    def _cachestat(self, offset_bytes: int, length_bytes: int) -> bool:
        """Fill the result buffer for the range, and return whether the call succeeded."""
        if not self.is_supported:
            return False
        self._range[0] = offset_bytes
        self._range[1] = length_bytes
        if _LIBC.syscall(*self._arguments, ctypes.byref(self._result), ctypes.c_uint(0)) != 0:
            self.is_supported = ctypes.get_errno() == errno.EINTR
            return False
        return True


_STATFS_BYTES = 256
"""An upper bound for the size of struct statfs. Its first field is f_type, a long (statfs(2))."""
_TMPFS_MAGIC = 0x01021994
_RAMFS_MAGIC = 0x858458F6
_LOCAL_MAGICS = (_TMPFS_MAGIC, _RAMFS_MAGIC, 0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0x794C7630)
"""These two, ext4, XFS, Btrfs, ZFS, F2FS and overlayfs. NFS and SMB also refuse a lease if they have no delegation."""


def is_on_memory_fs(descriptor: int) -> bool:
    """Return whether the file is on tmpfs or ramfs, where I/O never waits for a device. False if fstatfs fails.

    False for a block device, although its node in /dev is on such a file system.
    """
    in_memory = read_file_system_type(descriptor) in (_TMPFS_MAGIC, _RAMFS_MAGIC)
    return in_memory and not stat.S_ISBLK(os.fstat(descriptor).st_mode)


def is_on_local_fs(descriptor: int) -> bool:
    """Return whether the file is on one of the common file systems that only this kernel can change."""
    return read_file_system_type(descriptor) in _LOCAL_MAGICS


def read_file_system_type(descriptor: int) -> int | None:
    """Return the magic number of the file system (statfs(2)), or None if fstatfs fails."""
    status = (ctypes.c_long * (_STATFS_BYTES // ctypes.sizeof(ctypes.c_long)))()
    if _LIBC.fstatfs(ctypes.c_int(descriptor), ctypes.byref(status)) != 0:
        return None
    return int(status[0]) & 0xFFFFFFFF


def is_open_for_writing(descriptor: int) -> bool:
    """Return whether any process has the file of the read-only ``descriptor`` open for writing. False if unknown.

    The kernel refuses a read lease in that case (fcntl(2)). Only the file's owner and root can request one.
    """
    if not is_on_local_fs(descriptor):
        return False
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # a broken lease would send SIGIO, which kills
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN
    return False


@contextmanager
def evicting_on_error(descriptor: int) -> Iterator[None]:
    """Evict the clean pages of a file if the block, which syncs it, raises OSError. Blocks.

    Linux keeps the data of a failed writeback as clean pages. A volume that is in service uses ``stale_pages`` instead.
    """
    try:
        yield
    except OSError:
        with suppress(OSError):
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        raise


class FileExtents:
    """Thread-safe extent queries on one file. Hole punching must be wrapped in :meth:`punching_hole`.

    SEEK_HOLE scans to the end of the data, possibly the whole file. The last data range is therefore cached, so that
    piecewise queries of a long extent scan it only once.
    """

    def __init__(self, descriptor: int, block_length: int) -> None:
        self._descriptor = descriptor
        self._block_length = block_length
        self._lock = Lock()
        self._invalidations = 0
        self._cached_data_range = range(0)  # known to be data; invalidated by hole punching

    @contextmanager
    def punching_hole(self) -> Iterator[None]:
        """Invalidate the cached data range before and after the caller punches a hole."""
        self._invalidate()
        try:
            yield
        finally:
            self._invalidate()  # a concurrent query may have cached the old state

    def _invalidate(self) -> None:
        with self._lock:
            self._invalidations += 1
            self._cached_data_range = range(0)

    def query(self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS) -> list[Extent]:
        """Return contiguous, ascending, block-aligned extents of the range, at most ``limit`` of them."""
        extents: list[Extent] = []
        position = offset_bytes
        end = offset_bytes + length_bytes
        while position < end and len(extents) < limit:
            # Data is rounded outwards, so a partly allocated block counts as mapped.
            first_byte = min(self._next_data(position), end)
            data_start = first_byte - first_byte % self._block_length
            if data_start > position:
                extents.append(Extent(position, data_start - position, is_mapped=False))
                position = data_start
                continue

            # The block may begin with a hole, and a concurrent unmap may have removed the data.
            data_end = min(max(self._next_hole(first_byte), first_byte + 1), end)
            data_end = min(data_end + -data_end % self._block_length, end)
            if extents and extents[-1].is_mapped:  # the next data begins inside the block where the last ended
                position = extents.pop().offset_bytes
            extents.append(Extent(position, data_end - position, is_mapped=True))
            position = data_end
        return extents

    def find_allocated(self, extents: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
        """Return the parts of the aligned byte ranges (start, end) with data, rounded outwards to FILE_BLOCK_BYTES."""
        allocated = []
        for position, end in extents:
            while position < end and (start := self._next_data(position)) < end:
                hole = max(self._next_hole(start), start + 1)  # a concurrent unmap may have removed the data
                position = min(hole + -hole % FILE_BLOCK_BYTES, end)
                allocated.append((start & -FILE_BLOCK_BYTES, position))
        return allocated

    def _next_data(self, position: int) -> int:
        return position if position in self._cached_data_range else self._seek(position, os.SEEK_DATA)

    def _next_hole(self, position: int) -> int:
        cached = self._cached_data_range
        if position in cached:
            return cached.stop

        invalidations = self._invalidations
        hole = self._seek(position, os.SEEK_HOLE)
        with self._lock:
            if invalidations == self._invalidations:
                self._cached_data_range = range(position, hole)
        return hole

    def _seek(self, position: int, whence: int) -> int:
        """Call lseek, returning sys.maxsize if there is no match. No other I/O depends on the file position."""
        try:
            return os.lseek(self._descriptor, position, whence)
        except OSError as error:
            if error.errno == errno.ENXIO:  # no data after this
                return sys.maxsize
            if error.errno == errno.EINVAL:  # a block device reports no holes: treat all of it as data
                return position if whence == os.SEEK_DATA else sys.maxsize
            raise


def punch_hole(descriptor: int, offset_bytes: int, length_bytes: int) -> bool:
    """Deallocate a range of a file. Return False if its file system cannot do that. Blocks; raises OSError."""
    place = ctypes.c_longlong(offset_bytes), ctypes.c_longlong(length_bytes)
    if _LIBC.fallocate(descriptor, _FALLOC_FL_PUNCH_HOLE_KEEP_SIZE, *place) == 0:
        return True
    if (code := ctypes.get_errno()) not in (errno.EOPNOTSUPP, errno.ENOSYS):
        raise OSError(code, os.strerror(code))
    return False


def count_allocated_bytes(status: os.stat_result) -> int:
    """Return the space that a regular file occupies. The file system's own blocks cannot make it exceed the size."""
    return min(status.st_size, status.st_blocks * 512)
