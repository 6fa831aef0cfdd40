"""The part of a file that takes new space when it is overwritten, although it is allocated. [IO]"""

import fcntl
import os
import struct
from contextlib import suppress
from pathlib import Path

from target.volumes.linux.allocation import count_shared_bytes
from target.volumes.linux.file_system import count_allocated_bytes, read_file_system_type

_EXT4_MAGIC = 0xEF53
_BTRFS_MAGIC = 0x9123683E
_COPY_ON_WRITE_MAGICS = (0x2FC12FC1, 0xCA451A4E, 0x3434)
"""ZFS, bcachefs and NILFS, which do not overwrite a block in place."""
_FS_IOC_GETFLAGS = 0x80006601 | struct.calcsize("l") << 16
_FS_NOCOW_FL = 0x00800000


def count_overwrite_bytes(path: Path) -> int:
    """Return the allocated bytes of a file whose overwrite needs new blocks, or 0 if that is unknown. Blocks."""
    with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        kind = read_file_system_type(file.fileno())
        if _is_copy_on_write(file.fileno(), kind):
            return count_allocated_bytes(status)
        if kind != _EXT4_MAGIC:  # which shares no extents
            return count_shared_bytes(file.fileno(), status.st_size)
    return 0


def _is_copy_on_write(descriptor: int, kind: int | None) -> bool:
    if kind == _BTRFS_MAGIC:  # unless the file has the attribute C (chattr(1))
        (flags,) = struct.unpack_from("I", fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(8)))
        return not flags & _FS_NOCOW_FL
    return kind in _COPY_ON_WRITE_MAGICS
