"""Detection and release of a dead handle: a descriptor whose file system or block device has gone away. [IO]

That happens if the server of a FUSE or NFS mount restarts, a file system is shut down, or a device is unplugged. Only
ESTALE from a read or a write proves it. EIO is also a bad block, and a FUSE server can fail every call by name for a
renamed file whose data it still serves. Otherwise, a handle is dead only if it can be neither opened again nor read.
"""

import errno
import logging
import os
import stat
from collections.abc import Callable, Hashable
from contextlib import suppress
from pathlib import Path
from threading import Lock

from storage_model.volume import MediumFailure
from target.runtime.worker_threads import WorkerThreads
from target.volumes.companions.volume_identity import VOLUME_ID_XATTR
from target.volumes.durability.write_back_errors import WriteBackErrors

log = logging.getLogger("pairvol.array")

_DEAD_ERRNOS = (errno.ESTALE, errno.ENOTCONN, errno.ECONNABORTED, errno.EIO, errno.ENXIO, errno.ENODEV)
_EVICTED_BYTES = 2 << 20
"""The size of the largest folio. The kernel does not evict a part of one."""


class FileHandle:
    """The descriptor of a ``FileVolume``. It keeps its number until the close, so all objects that have it stay valid.

    While it is dead, this object is a member of ``inline_blockers``, which keeps I/O off the event loop. ``on_error``
    is called after an error has been added to ``errors``.
    """

    def __init__(
        self,
        descriptor: int,
        path: Path,
        errors: WriteBackErrors,
        workers: WorkerThreads,
        inline_blockers: set[Hashable],
        on_error: Callable[[], None],
    ) -> None:
        self._descriptor = descriptor
        self._lock = Lock()  # a release must not hit a number that a close has freed
        self._path = path
        self._is_device = stat.S_ISBLK(os.fstat(descriptor).st_mode)
        self._errors = errors
        self._workers = workers
        self._inline_blockers = inline_blockers
        self._on_error = on_error
        self.death = ""
        """The error with which the handle has died, or "". All I/O then fails, until :meth:`take`."""

    def find_death(self) -> str:
        """Return the error that shows the handle to be dead, or "". Blocks."""
        return _find_death(self._descriptor, is_device=self._is_device)

    def note_death(self, death: str) -> None:
        """Apply a result of :meth:`find_death`. The unflushed writes are lost together with the handle."""
        if death and self._descriptor >= 0 and not self.death:
            self.death = death
            self._inline_blockers.add(self)
            log.error("%s: its file system or device is gone (%s); I/O fails until it is reopened", self._path, death)
            self._lose_unflushed_writes()

    def _lose_unflushed_writes(self) -> None:
        self._errors.add()
        self._on_error()

    async def check(self) -> None:
        """Test the handle, and raise MediumFailure if it is dead."""
        if not self.death:
            with suppress(OSError):  # the volume is closed
                self.note_death(await self._workers.run(self.find_death))
        self.raise_if_dead()

    def raise_if_dead(self) -> None:
        if self.death:
            raise MediumFailure(f"{self._path}: its file system or device is gone ({self.death})")

    def release_now(self) -> None:
        """Close the file, but keep the number in use, so that I/O on it fails. Blocks; raises OSError."""
        with self._lock:
            if self._descriptor >= 0:
                _replace_with_placeholder(self._descriptor)
                self._errors.close()

    def take(self, successor: FileHandle) -> None:
        """After :meth:`release_now`, continue on the file of ``successor``, with its lock."""
        self._lose_unflushed_writes()  # those that were in flight at the death
        with self._lock:
            if self._descriptor >= 0:
                os.dup2(successor._descriptor, self._descriptor, inheritable=False)
                self._errors.swap_probes(successor._errors)  # opening one could block the event loop

        self._inline_blockers.discard(self)
        self.death = ""

    def close_now(self) -> None:
        """Close the file, and free the number. Blocks; idempotent."""
        with self._lock:
            descriptor = self._descriptor
            self._descriptor = -1
        self._errors.close()
        if descriptor >= 0:
            with suppress(OSError):  # a dead mount fails even this, and only a flush makes a promise
                os.close(descriptor)


def read_death(error: Exception) -> str:
    """Return the text of an I/O error, or of its cause, if that alone shows the handle to be dead. Else return ""."""
    cause = error if isinstance(error, OSError) else error.__cause__
    return os.strerror(errno.ESTALE) if isinstance(cause, OSError) and cause.errno == errno.ESTALE else ""


def _find_death(descriptor: int, *, is_device: bool) -> str:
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


def _replace_with_placeholder(descriptor: int) -> None:
    placeholder = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        os.dup2(placeholder, descriptor, inheritable=False)
    finally:
        os.close(placeholder)
