"""The outputs of a packet capture: a file, or a pipe to a program such as Wireshark. [IO]

A failed capture logs one error and ends, and hosts never wait for the reader of a pipe.
"""

import errno
import logging
import os
import select
import stat
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from storage_model.errors import UserError, fix_for_file
from storage_model.options.sizes import format_bytes

log = logging.getLogger("pairvol.trace")

MAX_BACKLOG_BYTES = 64 << 20
"""The packets that are kept for the reader of a pipe."""
_DRAIN_SECONDS = 2.0  # how long a stop waits for that reader
_POLL_SECONDS = 0.1


class Capture(Protocol):
    """An output for pcapng blocks. Only one thread at a time may call it."""

    has_ended: bool

    def append(self, blocks: bytes) -> None:
        """Add whole blocks. If that fails, log an error and set ``has_ended``."""

    def close(self) -> None: ...


def open_capture(path: Path, header: bytes) -> Capture:
    """Start a capture with the file ``header``. A named pipe need not have a reader yet. Raises UserError."""
    try:
        descriptor = _open_private(path, os.O_CREAT | os.O_TRUNC)
        if descriptor is not None and stat.S_ISREG(os.fstat(descriptor).st_mode):
            return _FileCapture(path, descriptor, header)
    except OSError as error:
        raise UserError(f"--trace {path}: {error.strerror}", fix=fix_for_file(error)) from None
    return _PipeCapture(path, descriptor, header)


def _open_private(path: Path, flags: int = 0) -> int | None:
    """Open a capture for this user alone, because it has the hosts' data and their CHAP exchanges. Raises OSError.

    Returns None for a pipe without a reader.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_NONBLOCK | flags, 0o600)
    except OSError as error:
        if error.errno == errno.ENXIO and path.is_fifo():
            return None
        raise

    try:
        if stat.S_ISREG(os.fstat(descriptor).st_mode):  # not a device, or a pipe to Wireshark
            os.fchmod(descriptor, 0o600)  # an existing file would keep its mode
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _log_end(path: Path, cause: str | None) -> None:
    log.error("--trace %s: %s; the capture has ended, and hosts are not affected", path, cause)


class _FileCapture:
    """A capture in a regular file. It is written at once, so that it is complete even if the array is killed."""

    def __init__(self, path: Path, descriptor: int, header: bytes) -> None:
        self.has_ended = False
        self._path = path
        self._file = open(descriptor, "wb", buffering=0)  # noqa: SIM115 - close
        self._file.write(header)

    def append(self, blocks: bytes) -> None:
        written = 0
        try:
            while written < len(blocks):  # a write is short if the disk fills up
                written += self._file.write(blocks[written:])
        except OSError as error:
            _log_end(self._path, error.strerror)
            self.has_ended = True
            with suppress(OSError), self._file as file:
                file.truncate(file.tell() - written)  # Wireshark would call a file with half a packet damaged

    def close(self) -> None:
        self.has_ended = True
        self._file.close()


class _PipeCapture:
    """A capture that a thread passes to a pipe or a device. ``descriptor`` is None if the pipe has no reader yet.

    Until a reader comes, a full backlog drops its oldest packets. After that it ends the capture, to leave no gap.
    """

    def __init__(self, path: Path, descriptor: int | None, header: bytes) -> None:
        self.has_ended = False
        self._path = path
        self._descriptor = descriptor
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._changed = threading.Condition()  # guards the backlog and has_ended
        self._is_closing = False
        self._abandoned = threading.Event()

        if descriptor is None:
            log.info("--trace %s: the pipe has no reader yet; the latest packets are kept for it", path)
        self._thread = threading.Thread(target=self._run, args=(header,), name="capture", daemon=True)
        self._thread.start()

    def append(self, blocks: bytes) -> None:
        with self._changed:
            self._backlog.append(blocks)
            self._backlog_bytes += len(blocks)
            while self._descriptor is None and self._backlog_bytes > MAX_BACKLOG_BYTES:
                self._backlog_bytes -= len(self._backlog.popleft())

            if self._backlog_bytes > MAX_BACKLOG_BYTES:
                self._end(f"its reader is more than {format_bytes(MAX_BACKLOG_BYTES)} behind")
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self._is_closing = True
            self._changed.notify()

        self._thread.join(_DRAIN_SECONDS)
        if self._thread.is_alive():
            self._end(f"its reader has not taken the last packets within {_DRAIN_SECONDS:g} s")
            self._abandoned.set()
            self._thread.join()
        self.has_ended = True

    def _end(self, cause: str | None) -> None:
        with self._changed:
            if not self.has_ended:
                _log_end(self._path, cause)
            self.has_ended = True

    def _run(self, header: bytes) -> None:
        try:
            if (descriptor := self._wait_for_reader()) is None:
                return
            blocks: bytes | None = header
            while blocks is not None and self._send(descriptor, blocks):
                blocks = self._take_blocks()
        except OSError as error:
            self._end(error.strerror)
        finally:
            with self._changed:
                self._backlog.clear()
            if self._descriptor is not None:
                os.close(self._descriptor)

    def _wait_for_reader(self) -> int | None:
        """Return the descriptor, or None if the capture is closed first. A blocking open could not be cancelled."""
        while self._descriptor is None:
            with self._changed:
                is_last_attempt = self._changed.wait_for(lambda: self._is_closing, _POLL_SECONDS)
            self._descriptor = _open_private(self._path)
            if is_last_attempt:
                break
        return self._descriptor

    def _take_blocks(self) -> bytes | None:
        """Wait for the oldest blocks of the backlog. Return None once no more can come."""
        with self._changed:
            self._changed.wait_for(lambda: self._backlog or self.has_ended or self._is_closing)
            if not self._backlog:
                return None
            self._backlog_bytes -= len(self._backlog[0])
            return self._backlog.popleft()

    def _send(self, descriptor: int, blocks: bytes) -> bool:
        """Write all of ``blocks``. Return False if :meth:`close` has stopped waiting for the reader."""
        rest = memoryview(blocks)
        while rest and not self._abandoned.is_set():
            try:
                rest = rest[os.write(descriptor, rest) :]
            except BlockingIOError:
                poller = select.poll()
                poller.register(descriptor, select.POLLOUT)
                poller.poll(_POLL_SECONDS * 1000)
        return not rest
