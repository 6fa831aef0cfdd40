"""Detection and release of a dead handle: a descriptor whose file system or block device has gone away. [IO]

That happens if the server of a FUSE or NFS mount restarts, a file system is shut down, or a device is unplugged. Only
ESTALE from a read or a write proves it. EIO is also a bad block, and a FUSE server can fail every call by name for a
renamed file whose data it still serves. Otherwise, a handle is dead only if it can be neither opened again nor read.
"""

import errno
import os
from contextlib import suppress

from target.volumes.volume_identity import VOLUME_ID_XATTR

_DEAD_ERRNOS = (errno.ESTALE, errno.ENOTCONN, errno.ECONNABORTED, errno.EIO, errno.ENXIO, errno.ENODEV)
_EVICTED_BYTES = 2 << 20
"""The size of the largest folio. The kernel does not evict a part of one."""


def read_death(error: Exception) -> str:
    """Return the text of an I/O error, or of its cause, if that alone shows the handle to be dead. Else return ""."""
    cause = error if isinstance(error, OSError) else error.__cause__
    return os.strerror(errno.ESTALE) if isinstance(cause, OSError) and cause.errno == errno.ESTALE else ""


def find_death(descriptor: int, *, is_device: bool) -> str:
    """Return the error that shows a handle to be dead, or "". Blocks, but reads no data if the handle is healthy."""
    if not is_device and _has_file_system(descriptor):
        return ""

    try:
        os.close(os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK))
    except OSError as error:
        if error.errno in _DEAD_ERRNOS and not _can_read(descriptor):
            return os.strerror(error.errno)
    return ""


def _has_file_system(descriptor: int) -> bool:
    """Return True if the file system responds. This test is cheaper than an open and a close, which can flush."""
    try:
        os.fstatvfs(descriptor)  # it always reaches the server of a mount
        os.getxattr(descriptor, VOLUME_ID_XATTR)  # it fails on a local file system that has been shut down
    except OSError as error:
        return error.errno not in _DEAD_ERRNOS
    return True


def _can_read(descriptor: int) -> bool:
    with suppress(OSError):
        os.posix_fadvise(descriptor, 0, _EVICTED_BYTES, os.POSIX_FADV_DONTNEED)
        return bool(os.pread(descriptor, 1, 0))  # a device that is gone has no bytes
    return False


def release_handle(descriptor: int) -> None:
    """Close the file of ``descriptor``, but keep the number in use, so that I/O on it fails. Blocks; raises OSError."""
    placeholder = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        os.dup2(placeholder, descriptor, inheritable=False)
    finally:
        os.close(placeholder)
