"""What the page cache has of a file. [IO]

Whether a file lies in memory, where no read or write of it ever waits for a device.

Makes it durable that a file has been made, linked or removed.
"""

import ctypes
import errno
import os
import stat
from pathlib import Path

PAGE_BYTES = 4096
_CACHESTAT = 451
"""The number of cachestat(2) on every architecture; Linux 6.5 has it."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_CachestatRange = ctypes.c_uint64 * 2  # off, len
_Cachestat = ctypes.c_uint64 * 5  # nr_cache, nr_dirty, nr_writeback, and what else it counts: pages


class PageCache:
    """Asks what the page cache has of one open file. Not for threads: every answer lands in the same place."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = ctypes.c_uint(descriptor)
        self._range = _CachestatRange()
        self._result = _Cachestat()
        self._arguments = (ctypes.c_long(_CACHESTAT), self._descriptor, ctypes.byref(self._range))
        self.is_supported = True
        """False as soon as the kernel has said that it does not tell: too old, or the file is not ours."""

    def is_cached(self, offset_bytes: int, length_bytes: int) -> bool:
        """Whether it has all of it now; False as well when it cannot be known."""
        if not self._cachestat(offset_bytes, length_bytes):
            return False
        first, last = offset_bytes // PAGE_BYTES, (offset_bytes + length_bytes - 1) // PAGE_BYTES
        return self._result[0] == last - first + 1

    def is_clean(self, size_bytes: int) -> bool:
        """Whether nothing in a file of this size waits to be written back; False as well when it cannot be known."""
        return self._cachestat(0, size_bytes) and not self._result[1] and not self._result[2]

    def _cachestat(self, offset_bytes: int, length_bytes: int) -> bool:
        """False: the kernel does not tell."""
        if not self.is_supported:
            return False
        self._range[0], self._range[1] = offset_bytes, length_bytes
        if _LIBC.syscall(*self._arguments, ctypes.byref(self._result), ctypes.c_uint(0)) != 0:
            self.is_supported = ctypes.get_errno() == errno.EINTR
            return False
        return True


_STATFS_BYTES = 256
"""More than struct statfs has on any machine; it begins with f_type, a long (statfs(2))."""
_TMPFS_MAGIC = 0x01021994
_RAMFS_MAGIC = 0x858458F6


def is_on_memory_fs(descriptor: int) -> bool:
    """True for tmpfs and ramfs. False when the kernel does not say: then the file is taken for one on a disk.

    Of a block device only the node lies in memory, as /dev does.
    """
    status = (ctypes.c_long * (_STATFS_BYTES // ctypes.sizeof(ctypes.c_long)))()
    if _LIBC.fstatfs(ctypes.c_int(descriptor), ctypes.byref(status)) != 0:
        return False
    in_memory = int(status[0]) & 0xFFFFFFFF in (_TMPFS_MAGIC, _RAMFS_MAGIC)
    return in_memory and not stat.S_ISBLK(os.fstat(descriptor).st_mode)


def sync_parent_directory(path: Path) -> None:
    """Make the name of the file ``path`` durable, which fsync of the file does not (fsync(2)).

    Blocks; raises OSError.
    """
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
