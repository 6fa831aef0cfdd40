"""The open file or block device of a volume: its descriptor, its identity and its name. [IO]"""

import os
import re
import stat
from collections.abc import Callable, Hashable
from contextlib import suppress
from pathlib import Path
from time import monotonic

from target.runtime.io_counters import IoCounters
from target.volumes.linux.file_system import FileExtents, PageCache
from target.volumes.opening.file_opening import file_size

_SILLY_NAME = re.compile(r"\.nfs[0-9a-f]{24}")
"""The name that an NFS client gives a deleted file until its last close."""


class OpenFile:
    """The state that all parts of one ``FileVolume`` share. Only that volume changes it.

    ``descriptor`` is -1 after the close. Read it for each call, because another file may then get the number.
    """

    def __init__(
        self, descriptor: int, path: Path, size_bytes: int, block_length: int, *, read_only: bool, is_in_memory: bool
    ) -> None:
        self.descriptor = descriptor
        self.path = path
        self.size_bytes = size_bytes
        """The size that the volume uses. The file may be larger."""
        self._block_length = block_length
        self._read_only = read_only
        self.is_in_memory = is_in_memory
        """True on tmpfs, where no call waits for a device."""

        self.real_path = path.resolve()
        status = os.fstat(descriptor)
        self.inode = status.st_dev, status.st_ino
        """The identity of the open file, which another one may have replaced at ``path``."""
        self.is_device = stat.S_ISBLK(status.st_mode)
        self.disk_id = status.st_rdev if self.is_device else status.st_dev
        """The device number of the file system, or of the block device. Stores that share it hang together."""

        self.cache = PageCache(descriptor, is_device=self.is_device)
        self.extents = FileExtents(descriptor, block_length)
        self.io_counters = IoCounters(monotonic)
        self.inline_blockers: set[Hashable] = set()
        """The reasons for which no I/O runs on the event loop, such as queued or running calls of fallocate(2).

        Those hold a lock that even a read with RWF_NOWAIT needs if it misses the cache, or starts the readahead.
        ``StalePages`` is a member too, while it has pages to evict, and so are a dead ``FileHandle`` and a read.
        """
        self.on_changed: Callable[[int, int], None] | None = None
        """Set only while a deleted file is being rescued. Writers test it first, which saves them a Python call."""
        self.changed_at = monotonic()
        """When the array's last change of the file ended. Every writer sets it, because a later mtime is foreign."""

    def note_change(self, offset_bytes: int, length_bytes: int) -> None:
        """Report a change that has ended, even with an error, to :attr:`on_changed`. Thread-safe."""
        if (on_changed := self.on_changed) is not None:
            on_changed(offset_bytes, length_bytes)

    def adopt_identity(self, successor: OpenFile) -> None:
        """Describe the file of ``successor``, to which the descriptor now refers."""
        self.real_path = successor.real_path
        self.inode = successor.inode
        self.disk_id = successor.disk_id
        self.changed_at = successor.changed_at
        self.extents = FileExtents(self.descriptor, self._block_length)
        self.cache = PageCache(self.descriptor)  # a query of the released handle has turned the old one off

    def file_bytes(self) -> int:
        """Return the file's size in bytes, which exceeds that of the volume after an external extension. Blocks."""
        return file_size(self.descriptor)

    def is_at_path(self) -> bool:
        """Return True unless the file has been renamed, replaced or hidden by a mount. Blocks."""
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self.descriptor))
        except OSError:
            return False

    def is_deleted(self) -> bool:
        """Return True if a writable file has lost its last name, so that closing it discards its data. Blocks."""
        if self.is_device or self._read_only:
            return False
        with suppress(OSError):  # some FUSE file systems report no links for any file
            status = os.stat(self.real_path)
            if (status.st_dev, status.st_ino) == self.inode:
                return False

        try:
            if not os.fstat(self.descriptor).st_nlink:
                return True
            return bool(_SILLY_NAME.fullmatch(Path(f"/proc/self/fd/{self.descriptor}").readlink().name))
        except OSError:
            return False

    def erase_now(self) -> None:
        """Durably discard the data of a regular file, which must then be closed. Blocks; raises OSError."""
        os.ftruncate(self.descriptor, 0)
        self.changed_at = monotonic()
        os.fsync(self.descriptor)
