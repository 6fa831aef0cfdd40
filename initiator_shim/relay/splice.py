"""Zero-copy forwarding between two sockets, with ``splice(2)`` through a pipe. [IO]

The kernel moves pages from one socket's receive queue to the other socket, so a long data segment passes through the
shim without the two copies of a read and a write.
"""

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress

_PIPE_BYTES = 1 << 20
_MAX_SPLICE_BYTES = 512 << 10


class SplicePipe:
    """The pipe that all connections share for splicing. It is empty between calls to :meth:`splice`."""

    def __init__(self) -> None:
        self._open()

    def _open(self) -> None:
        self._read_end, self._write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        with suppress(OSError):  # above the user's pipe size limit: splice in smaller pieces
            fcntl.fcntl(self._write_end, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)

    def close(self) -> None:
        os.close(self._write_end)
        os.close(self._read_end)

    def splice(self, source: int, target: int, count: int, left_over: Callable[[bytes], None]) -> int:
        """Move at most ``count`` bytes from descriptor ``source`` to ``target`` without blocking.

        Returns the number of bytes taken from ``source``. Bytes that ``target`` does not accept are passed to
        ``left_over``. Returns 0 on no data, end of file or an error; the next read of the socket distinguishes them.
        """
        try:
            moved = os.splice(
                source, self._write_end, min(count, _MAX_SPLICE_BYTES), flags=os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE
            )
        except OSError:
            return 0

        try:
            self._drain(target, moved, left_over)
        except BaseException:  # data left in the pipe must not reach another connection
            self.close()
            self._open()
            raise
        return moved

    def _drain(self, target: int, count: int, left_over: Callable[[bytes], None]) -> None:
        with suppress(OSError):  # the target socket is full or disconnected
            while count:
                count -= os.splice(self._read_end, target, count, flags=os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE)
        while count:
            rest = os.read(self._read_end, count)
            count -= len(rest)
            left_over(rest)
