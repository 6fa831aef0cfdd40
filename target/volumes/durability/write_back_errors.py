"""Reliable detection of writeback errors on a file. [IO]

Linux reports an error once per open file description (``errseq_t``), so only one of several concurrent flushes would
fail. A second description, the probe, is never flushed. Every flush polls it afterwards under a lock, and errors are
recorded in a shared counter.
"""

import ctypes
import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_SYNC_FILE_RANGE_WAIT_BEFORE: Final = 1
_SYNC_FILE_RANGE_WRITE_AND_WAIT: Final = 7
_OFFSET_PAST_EOF: Final = 1 << 62
"""An offset beyond any data, so that sync_file_range(2) does not wait but still reports errors for the whole file."""
_DATA_LOSS_ERRNOS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
_NO_WRITEBACK_ERRNOS: Final = (errno.EBADF, errno.EINVAL, errno.ESPIPE, errno.ENOSYS, errno.EPERM)
"""The errors with which sync_file_range(2) fails before it has written or reported anything."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_longlong, ctypes.c_longlong, ctypes.c_uint)


class WriteBackErrors:
    """A thread-safe counter of the writeback errors of one open file."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._probe_descriptor = -1
        self._lock = threading.Lock()
        self.count = 0
        """The number of errors detected so far."""
        self._open_probe()

    @property
    def has_probe(self) -> bool:
        """Whether the second file description, used to poll for writeback errors, could be opened.

        Without it, only one of several concurrent flushes sees an error.
        """
        return self._probe_descriptor >= 0

    def run_and_check[T](self, work: Callable[[], T], *losses: type[Exception]) -> T:
        """Run ``work``, a flush or durable write, then poll for writeback errors. Return the result of ``work``.

        The data is durable if ``work`` does not raise and :attr:`count` is unchanged. If ``work`` raises one of the
        exception types in ``losses``, that counts as a writeback error. Other exceptions do not, because they may occur
        before any data is at risk.
        """
        self._open_probe()
        try:
            return work()
        except losses:
            self.add()
            raise
        finally:
            self._poll()

    def add(self) -> None:
        """Count an error that the probe does not report."""
        with self._lock:
            self.count += 1

    def _open_probe(self) -> None:
        """Open a second description of the file, to poll for writeback errors, unless it is already open.

        This must happen before any flush consumes an error. The file is opened through /proc, which works after a
        rename.
        """
        if self._probe_descriptor >= 0:
            return
        with self._lock, suppress(OSError):  # without /proc, only concurrent flushes can miss an error
            if self._probe_descriptor < 0:
                self._probe_descriptor = os.open(f"/proc/self/fd/{self._descriptor}", os.O_RDONLY | os.O_CLOEXEC)

    def swap_probes(self, other: WriteBackErrors) -> None:
        """Exchange the probes, after the descriptor has been switched to the file of ``other``, which is idle."""
        with self._lock:
            self._probe_descriptor, other._probe_descriptor = other._probe_descriptor, self._probe_descriptor

    def drain(self) -> None:
        """Count all pending errors now, so that the next flush does not report them. Does not wait for the disk."""
        self._open_probe()
        if _consume_error(self._descriptor):
            self.add()
        self._poll()

    def write_dirty_pages(self, offset_bytes: int, length_bytes: int) -> None:
        """Write back the dirty pages of a range, and leave any error for the next flush to report. Blocks."""
        failed = _LIBC.sync_file_range(self._descriptor, offset_bytes, length_bytes, _SYNC_FILE_RANGE_WRITE_AND_WAIT)
        code = ctypes.get_errno() if failed else 0
        is_left_to_probe = self.has_probe and code in _DATA_LOSS_ERRNOS  # it ignores others, such as ESTALE on NFS
        if failed and code not in _NO_WRITEBACK_ERRNOS and not is_left_to_probe:
            with self._lock:
                self.count += 1

    def _poll(self) -> None:
        with self._lock:
            if _consume_error(self._probe_descriptor):
                self.count += 1

    def close(self) -> None:
        """Close the extra file descriptor that is used to poll for writeback errors."""
        with self._lock:
            descriptor = self._probe_descriptor
            self._probe_descriptor = -1
        if descriptor >= 0:
            with suppress(OSError):  # a dead mount fails even this
                os.close(descriptor)


def _consume_error(descriptor: int) -> bool:
    """Return whether the open file description has an unreported writeback error, and clear it."""
    failed: int = _LIBC.sync_file_range(descriptor, _OFFSET_PAST_EOF, 1, _SYNC_FILE_RANGE_WAIT_BEFORE)
    return failed != 0 and ctypes.get_errno() in _DATA_LOSS_ERRNOS
