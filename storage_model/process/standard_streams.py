"""Standard output and error: line-buffered for every command, and non-blocking for servers. [IO]

A non-blocking stream has a bounded queue and a writer thread. Without them, a full pipe, a terminal stopped with Ctrl-S
or a hung journal would block the event loop, and with it all I/O. The descriptors are not set to O_NONBLOCK, because
other processes share them.
"""

import io
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Buffer, Iterator
from contextlib import contextmanager

from storage_model.errors import UserError

EXIT_FLUSH_TIMEOUT_SECONDS = 1.0
"""Time limit for flushing queued output at exit."""
WRITE_TIMEOUT_SECONDS = 0.1
"""Time limit for one write to drain.

While the reader keeps up, writes are synchronous, so a line appears before the program's next action. After one
timeout, writes stop waiting until the queue is empty again.
"""
MAX_QUEUED_BYTES = 1 << 20


class OutputQueue:
    """A bounded FIFO of output lines. Not thread-safe: the caller holds a lock.

    Producers call :meth:`add`; the writer calls :meth:`begin_write` and :meth:`end_write`. On overflow, the oldest
    lines are dropped, because the latest matter most, and a line with their count replaces them.
    """

    def __init__(self, limit: int = MAX_QUEUED_BYTES) -> None:
        self.error: OSError | None = None
        """The error of the most recent write, or None."""
        self._limit = limit
        self._queue: deque[bytes] = deque()
        self._bytes = 0
        self._in_flight = b""
        self._dropped = 0
        self._drop_reason = ""
        self._drops_reported = 0  # dropped lines that the write in flight reports
        self._has_partial_line = False  # the last write ended in the middle of a line

    @property
    def is_idle(self) -> bool:
        """True if no output is queued or in flight."""
        return not self._queue and not self._in_flight

    def add(self, lines: bytes) -> None:
        """Queue a chunk of lines. A chunk is never split, and the newest is kept even if it exceeds the limit."""
        self._queue.append(lines)
        self._bytes += len(lines)
        while self._bytes > self._limit and len(self._queue) > 1:
            self._record_drop(self._pop().count(b"\n"), "the reader of this output is too slow")

    def begin_write(self) -> bytes:
        """Return the next bytes to write, preceded by a note about any dropped lines, or b"" if the queue is empty."""
        if not self._queue:
            return b""
        self._in_flight = self._pop()
        self._drops_reported = self._dropped
        self._dropped = 0
        note = (
            f"({self._drops_reported} lines dropped: {self._drop_reason})\n".encode() if self._drops_reported else b""
        )
        return (b"\n" if self._has_partial_line else b"") + note + self._in_flight

    def end_write(self, written: int, error: OSError | None = None) -> None:
        """Record the result of writing the bytes from :meth:`begin_write`. After an ``error``, they are dropped."""
        self.error = error
        if error is None:
            self._has_partial_line = False
        else:
            self._has_partial_line = self._has_partial_line or written > 0
            self._record_drop(self._drops_reported + self._in_flight.count(b"\n"), error.strerror or str(error))
        self._in_flight = b""

    def _pop(self) -> bytes:
        lines = self._queue.popleft()
        self._bytes -= len(lines)
        return lines

    def _record_drop(self, count: int, reason: str) -> None:
        self._dropped += count
        self._drop_reason = reason


class NonBlockingStream(io.RawIOBase):
    """A raw stream that queues its output for a thread, which writes it to ``descriptor``."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._queue = OutputQueue()
        self._is_keeping_up = True
        self._changed = threading.Condition()
        threading.Thread(target=self._run_writer, name=f"output {descriptor}", daemon=True).start()

    def writable(self) -> bool:
        """Return True, because ``io`` requires this of a stream that supports writing."""
        return True

    def write(self, lines: Buffer, /) -> int:
        """Queue the data and wait up to WRITE_TIMEOUT_SECONDS for it to drain. Always returns the full length."""
        data = bytes(lines)
        with self._changed:
            self._queue.add(data)
            self._changed.notify_all()
            if self._is_keeping_up:
                self._is_keeping_up = self.wait_drained(WRITE_TIMEOUT_SECONDS)
        return len(data)

    def wait_drained(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the queue to drain, and return whether it has. Failed writes count as drained."""
        with self._changed:
            return self._changed.wait_for(lambda: self._queue.is_idle, seconds)

    @property
    def error(self) -> OSError | None:
        """The error of the most recent write, or None."""
        return self._queue.error

    def _run_writer(self) -> None:
        """Write the queued output to the descriptor, until the process exits. Runs in the stream's own thread."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # leave signals to other threads
        while True:
            with self._changed:
                while not (lines := self._queue.begin_write()):
                    self._changed.wait()

            # Write without the lock, so that a stalled reader blocks only this thread.
            written = 0
            error = None
            while written < len(lines) and error is None:
                try:
                    written += os.write(self._descriptor, lines[written:])
                except BlockingIOError:  # another process has set O_NONBLOCK on the shared descriptor
                    time.sleep(0.05)
                except OSError as failure:
                    error = failure

            with self._changed:
                self._queue.end_write(written, error)
                self._is_keeping_up = self._is_keeping_up or self._queue.is_idle
                self._changed.notify_all()


@contextmanager
def line_buffered_output() -> Iterator[None]:
    """Write each line of standard output at once, even to a file or a pipe, and thus in order with standard error."""
    output = sys.stdout
    if not isinstance(output, io.TextIOWrapper):  # closed, or replaced by an embedding program
        yield
        return

    output.reconfigure(line_buffering=True)
    try:
        yield
    finally:
        try:
            output.flush()
        except OSError:  # a failed line stays in the buffer, and Python would report it again at exit
            os.dup2(os.open(os.devnull, os.O_WRONLY), output.fileno())


@contextmanager
def non_blocking_streams() -> Iterator[None]:
    """Make ``sys.stdout`` and ``sys.stderr`` non-blocking. On exit, wait up to a second for queued output."""
    originals = sys.stdout, sys.stderr
    if originals != (sys.__stdout__, sys.__stderr__):  # an embedding program has redirected the streams
        yield
        return

    # Fill closed descriptors 0-2. Otherwise a data file could get one of them, and receive log lines.
    while (free := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(free)

    streams = NonBlockingStream(1), NonBlockingStream(2)
    # The type stubs require the wrapped stream to have a name, but TextIOWrapper works without one.
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(stream, "utf-8", "backslashreplace", line_buffering=True)  # type: ignore[type-var]
        for stream in streams
    )

    try:
        yield
    finally:
        deadline = time.monotonic() + EXIT_FLUSH_TIMEOUT_SECONDS
        written = [stream.wait_drained(deadline - time.monotonic()) and stream.error is None for stream in streams]
        if all(written):
            sys.stdout, sys.stderr = originals  # only if drained: the final flush at exit could block otherwise


def print_checked(*lines: str) -> None:
    """Print lines. Raises UserError if the write fails; a reader that is merely slow is not an error."""
    try:
        sys.stdout.write("\n".join(lines) + "\n")
        stream = getattr(sys.stdout, "buffer", None)
        if (
            isinstance(stream, NonBlockingStream)
            and stream.wait_drained(WRITE_TIMEOUT_SECONDS)
            and stream.error is not None
        ):
            raise stream.error
    except OSError as error:
        raise UserError(f"standard output: {error.strerror}", fix="redirect it to a writable file") from None
