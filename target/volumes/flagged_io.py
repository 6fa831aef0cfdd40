"""Reads with RWF_NOWAIT and writes with RWF_DSYNC, on every build of Python. [IO]

A Python that was built against an old C library, such as conda-forge's, rejects all flags of ``os.preadv`` and
``os.pwritev``. The C library that it runs with usually has preadv2(2) and pwritev2(2), so they are called directly. If
it lacks them too (glibc before 2.26, musl before 1.2.5), no read counts as cached and fdatasync(2) follows each write.
"""

import ctypes
import errno
import os
from collections.abc import Callable, Sequence
from typing import Final

from storage_model.volume import Buffer

RWF_DSYNC: Final = 0x02  # linux/fs.h; the same on every architecture
RWF_NOWAIT: Final = 0x08

_LIBC = ctypes.CDLL(None, use_errno=True)
# On 32-bit machines glibc's functions of the plain names take a 32-bit offset. Those of musl never do.
_preadv2 = getattr(_LIBC, "preadv64v2", None) or getattr(_LIBC, "preadv2", None)
_pwritev2 = getattr(_LIBC, "pwritev64v2", None) or getattr(_LIBC, "pwritev2", None)
_BufferStart = ctypes.c_char * 0


def read_cached(descriptor: int, buffers: Sequence[bytearray | memoryview], offset_bytes: int) -> int:
    """Read from the page cache without waiting for the disk; return the number of bytes, which may be short.

    Raises OSError: EAGAIN if the first page is not cached, EOPNOTSUPP if the system cannot read without waiting.
    """
    try:
        return os.preadv(descriptor, buffers, offset_bytes, RWF_NOWAIT)
    except NotImplementedError:
        if _preadv2 is None:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP)) from None
    return _call_libc(_preadv2, descriptor, buffers, offset_bytes, RWF_NOWAIT)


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
