"""Standard output and error that nobody has to read: a thread writes them out. [IO]

A pipe, a terminal that was stopped with Ctrl-S, or a journal that hangs would otherwise stop all I/O, with the first
line that it does not take. The descriptors stay as they are, since other processes share them.

What a program has said and nobody has taken yet: whole lines, in their order, and not without limit.
"""

import io
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from storage_model.errors import UserError

EXIT_FLUSH_TIMEOUT_SECONDS = 1.0
"""What the reader has for the rest when the program ends."""
WRITE_TIMEOUT_SECONDS = 0.1
"""A line is out before what follows it can be seen, as long as the reader keeps up. Once it does not, nobody waits any
more until all is read."""


class NonBlockingStream(io.RawIOBase):
    """Takes everything at once, and writes it to ``descriptor`` as that can be done."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._queue = OutputQueue()
        self._is_keeping_up = True
        self._changed = threading.Condition()
        threading.Thread(target=self._run_writer, name=f"output {descriptor}", daemon=True).start()

    def writable(self) -> bool:
        """Always."""
        return True

    def write(self, lines: "bytes | memoryview", /) -> int:  # type: ignore[override]
        """All of it, whatever becomes of it."""
        with self._changed:
            self._queue.add(bytes(lines))
            self._changed.notify_all()
            if self._is_keeping_up:
                self._is_keeping_up = self.wait_drained(WRITE_TIMEOUT_SECONDS)
        return len(lines)

    def wait_drained(self, seconds: float) -> bool:
        """Waits so long for what is left; what could not be written is not."""
        with self._changed:
            return self._changed.wait_for(lambda: self._queue.is_idle, seconds)

    @property
    def error(self) -> OSError | None:
        """What kept the last lines from being written."""
        return self._queue.error

    def _run_writer(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for others
        while True:
            with self._changed:
                while not (lines := self._queue.begin_write()):
                    self._changed.wait()
            written, error = 0, None
            while written < len(lines) and error is None:
                try:
                    written += os.write(self._descriptor, lines[written:])
                except BlockingIOError:  # somebody else who has the descriptor made it so
                    time.sleep(0.05)
                except OSError as failure:
                    error = failure
            with self._changed:
                self._queue.end_write(written, error)
                self._is_keeping_up = self._is_keeping_up or self._queue.is_idle
                self._changed.notify_all()


@contextmanager
def non_blocking_streams() -> Iterator[None]:
    """``print`` and ``logging`` use them meanwhile, and at the end their reader has a second for the rest."""
    own = sys.stdout, sys.stderr
    if own != (sys.__stdout__, sys.__stderr__):  # the program around us has others, and reads them itself
        yield
        return
    while (free := os.open(os.devnull, os.O_RDWR)) <= 2:  # it was closed: no file of ours must get its number
        pass
    os.close(free)
    streams = NonBlockingStream(1), NonBlockingStream(2)
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(stream, "utf-8", "backslashreplace", line_buffering=True)  # type: ignore[type-var]
        for stream in streams
    )
    try:
        yield
    finally:
        end = time.monotonic() + EXIT_FLUSH_TIMEOUT_SECONDS
        written = [stream.wait_drained(end - time.monotonic()) and stream.error is None for stream in streams]
        if all(written):
            sys.stdout, sys.stderr = own  # else the interpreter, too, would wait for the reader


def print_checked(*lines: str) -> None:
    """Print them. Raises UserError if they cannot be written; whether anybody reads them does not matter."""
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
        raise UserError(f"standard output: {error.strerror}") from None


MAX_QUEUED_BYTES = 1 << 20


class OutputQueue:
    """One thread writes out what others :meth:`add`: it takes it with :meth:`next`, and tells :meth:`ended` what came
    of it. None of the three may be called while another one runs.

    Of too much the oldest lines are left out, since the last words matter most. How many, a line in their place says.
    """

    def __init__(self, limit: int = MAX_QUEUED_BYTES) -> None:
        self.error: OSError | None = None
        """What kept the latest lines from being written."""
        self._limit = limit
        self._queue: deque[bytes] = deque()
        self._bytes = 0
        self._in_flight = b""
        self._dropped = 0
        self._drop_reason = ""
        self._drops_reported = 0  # of those left out, by the line that is leaving
        self._has_partial_line = False  # the last line that was written has no end

    @property
    def is_idle(self) -> bool:
        """Nothing waits, and nothing is being written."""
        return not self._queue and not self._in_flight

    def add(self, lines: bytes) -> None:
        """What was printed at once stays together, however long it is."""
        self._queue.append(lines)
        self._bytes += len(lines)
        while self._bytes > self._limit and len(self._queue) > 1:
            self._record_drop(self._pop().count(b"\n"), "nobody has read them")

    def begin_write(self) -> bytes:
        """What to write now; empty: nothing waits."""
        if not self._queue:
            return b""
        self._in_flight = self._pop()
        self._drops_reported, self._dropped = self._dropped, 0
        note = (
            f"({self._drops_reported} lines were left out here: {self._drop_reason})\n".encode()
            if self._drops_reported
            else b""
        )
        return (b"\n" if self._has_partial_line else b"") + note + self._in_flight

    def end_write(self, written: int, error: OSError | None = None) -> None:
        """So many bytes of :meth:`next` were written: all, unless there is an ``error``."""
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
