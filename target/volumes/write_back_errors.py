"""Whether the kernel has failed to write back some of a file. [IO]

Linux tells that once to each open file description (``errseq_t``). Of commands that flush at the same time one would
hear it, and the others succeed. So there is a second description, which nobody flushes: whoever has flushed asks there
as well, one after the other.
"""

import ctypes
import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

_SYNC_FILE_RANGE_WAIT_BEFORE: Final = 1
_OFFSET_PAST_EOF: Final = 1 << 62
"""An offset that no file has data at: there is nothing to wait for, and the answer is about all of the file."""
_DATA_LOSS_ERRNOS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
_LIBC = ctypes.CDLL(None, use_errno=True)

_T = TypeVar("_T")


class WriteBackErrors:
    """Counts the write-back errors of one open file; threads may share it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._probe_descriptor = -1
        self._lock = threading.Lock()
        self.count = 0
        """How many there were, as far as anybody has asked."""
        self._open_probe()

    @property
    def has_probe(self) -> bool:
        """False where only who flushes can be told."""
        return self._probe_descriptor >= 0

    def run_and_check(self, work: Callable[[], _T], *losses: type[Exception]) -> _T:
        """``work`` makes data durable. It has, if it raises nothing and :attr:`count` has not changed since it began.

        ``losses`` are the errors that count by themselves; others may come before there is anything to lose.
        """
        self._open_probe()
        try:
            return work()
        except losses:
            with self._lock:
                self.count += 1
            raise
        finally:
            self._poll()

    def _open_probe(self) -> None:
        """Before anybody is told anything, and again if it failed. The same file, whatever has become of its name."""
        with self._lock, suppress(OSError):  # without /proc: then only commands at the same time may miss an error
            if self._probe_descriptor < 0:
                self._probe_descriptor = os.open(f"/proc/self/fd/{self._descriptor}", os.O_RDONLY | os.O_CLOEXEC)

    def drain(self) -> None:
        """Whoever flushes next is told of no error that there has been until now. Waits for no disk."""
        self._open_probe()
        _consume_error(self._descriptor)
        self._poll()

    def _poll(self) -> None:
        with self._lock:
            if _consume_error(self._probe_descriptor):
                self.count += 1

    def close(self) -> None:
        """Nobody asks any more."""
        if self._probe_descriptor >= 0:
            os.close(self._probe_descriptor)
            self._probe_descriptor = -1


def _consume_error(descriptor: int) -> bool:
    """The kernel tells it once to each open file description."""
    arguments = ctypes.c_longlong(_OFFSET_PAST_EOF), ctypes.c_longlong(1), ctypes.c_uint(_SYNC_FILE_RANGE_WAIT_BEFORE)
    failed: int = _LIBC.sync_file_range(ctypes.c_int(descriptor), *arguments)
    return failed != 0 and ctypes.get_errno() in _DATA_LOSS_ERRNOS
