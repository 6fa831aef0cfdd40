"""The extents of a file on its disk, and the preallocation of those parts that have none yet. [IO]

XFS refuses fallocate(2) unless it has free space for the range, even if the range is allocated already. Only the gaps
between the extents of the file are therefore allocated. FIEMAP finds them. SEEK_HOLE cannot, because it also reports
the extents that are allocated but unwritten.
"""

import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from typing import Final

from target.volumes.linux.file_system import count_allocated_bytes

_FS_IOC_FIEMAP: Final = 0xC020660B
_FIEMAP: Final = struct.Struct("=QQIII4x")  # linux/fiemap.h: start, length, flags, mapped_extents, extent_count
_FIEMAP_EXTENT: Final = struct.Struct("=Q8xQ16xI12x")  # logical, length, flags
_FIEMAP_EXTENT_UNWRITTEN: Final = 0x800
_FIEMAP_EXTENT_SHARED: Final = 0x2000
_EXTENTS_PER_CALL = 512


def allocate_missing(descriptor: int, start: int, end: int) -> None:
    """Allocate the holes in a byte range, which must be inside the file. Blocks; raises OSError."""
    try:
        holes = list(_find_holes(descriptor, start, end))
        missing_bytes = sum(length for _, length in holes)
    except OSError:  # no FIEMAP, as on tmpfs, NFS and ZFS: only the total is known
        status = os.fstat(descriptor)
        missing_bytes = min(end - start, status.st_size - count_allocated_bytes(status))
        holes = [(start, end - start)] if missing_bytes else []

    # An attempt that cannot succeed would fill the file system first, so that writes to other files would fail.
    space = os.fstatvfs(descriptor)
    if space.f_blocks and missing_bytes > space.f_bavail * space.f_frsize:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for offset, length in holes:
        os.posix_fallocate(descriptor, offset, length)


def find_written(descriptor: int, start: int, end: int) -> list[tuple[int, int]]:
    """Return the start and end of the first parts of a byte range that have data on the disk. Blocks; raises OSError.

    SEEK_DATA would also report an unwritten extent, once a read has put its zeros into the page cache.
    """
    return [
        (max(offset, start), min(offset + length, end))
        for offset, length, flags in _read_extents(descriptor, start, end)
        if not flags & _FIEMAP_EXTENT_UNWRITTEN
    ]


def count_shared_bytes(descriptor: int, size_bytes: int) -> int:
    """Return the size of the extents that a file shares with another, as after ``cp``. Blocks; raises OSError."""
    position = shared_bytes = 0
    while position < size_bytes and (extents := _read_extents(descriptor, position, size_bytes)):
        for offset, length, flags in extents:
            shared_bytes += length if flags & _FIEMAP_EXTENT_SHARED else 0
            position = offset + length
    return shared_bytes


def _find_holes(descriptor: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each part of a byte range that is in no extent. Raises OSError."""
    position = start
    while position < end and (extents := _read_extents(descriptor, position, end)):
        for offset, length, _ in extents:
            if offset > position:
                yield position, offset - position
            position = offset + length

    if position < end:
        yield position, end - position


def _read_extents(descriptor: int, start: int, end: int) -> list[tuple[int, int, int]]:
    """Return the offset, length and flags of the first extents that overlap a byte range. Raises OSError."""
    buffer = bytearray(_FIEMAP.size + _EXTENTS_PER_CALL * _FIEMAP_EXTENT.size)
    _FIEMAP.pack_into(buffer, 0, start, end - start, 0, 0, _EXTENTS_PER_CALL)
    fcntl.ioctl(descriptor, _FS_IOC_FIEMAP, buffer)

    _, _, _, count, _ = _FIEMAP.unpack_from(buffer)
    return list(_FIEMAP_EXTENT.iter_unpack(buffer[_FIEMAP.size :]))[:count]
