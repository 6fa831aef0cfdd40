"""The reads and writes of a file that wait for the disk, and so normally run in worker threads. [IO]"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from threading import get_ident
from time import monotonic
from typing import Final

from storage_model.volume import Buffer, MediumFailure, SpaceExhausted, VolumeError
from target.volumes.linux.file_system import write_durably
from target.volumes.opening.open_file import OpenFile

_MAX_FOLIO_BYTES: Final = 256 << 10
"""The largest buffered write per system call, which limits the size of the folios that it adds to the page cache.

On ext4, each later write to a folio visits all of its blocks
(``tests/upstream_bugs/ext4-small-write-to-large-folio.sh``).
"""
_NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


class BlockingIo:
    """Complete reads and writes of ``file``, which raise VolumeError. Thread-safe.

    If the file system is full, ``free_space`` is called with its device ID, and the write is then repeated once.
    """

    def __init__(self, file: OpenFile, free_space: Callable[[int], None] | None) -> None:
        self._file = file
        self._free_space = free_space
        self._reading_since = file.io_counters.reads.waiting  # by worker thread
        self._writing_since = file.io_counters.writes.waiting

    def has_read_older_than(self, seconds: float) -> bool:
        return self._file.io_counters.reads.measure_wait() > seconds

    def pread(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read a range. The usual case is one pread, which avoids zero-filling a buffer."""
        thread = get_ident()
        self._reading_since[thread] = started = monotonic()
        try:
            data = os.pread(self._file.descriptor, length_bytes, offset_bytes)
        except OSError as error:
            raise MediumFailure(f"{self._file.path}: {error.strerror}", offset_bytes=offset_bytes) from error
        finally:
            del self._reading_since[thread]

        self._file.io_counters.reads.add(1, 0, started)
        if len(data) == length_bytes:
            return data
        buffer = bytearray(length_bytes)
        buffer[: len(data)] = data
        self.pread_into(memoryview(buffer)[len(data) :], offset_bytes + len(data))
        return buffer

    def pread_into(self, view: memoryview, offset_bytes: int) -> None:
        thread = get_ident()
        done = 0
        while done < len(view):
            self._reading_since[thread] = started = monotonic()
            try:
                count = os.preadv(self._file.descriptor, [view[done:]], offset_bytes + done)
            except OSError as error:
                raise MediumFailure(f"{self._file.path}: {error.strerror}", offset_bytes=offset_bytes + done) from error
            finally:
                del self._reading_since[thread]

            self._file.io_counters.reads.add(1, 0, started)
            if count == 0:  # the file was truncated externally
                raise MediumFailure(f"{self._file.path} is shorter than the volume", offset_bytes=offset_bytes + done)
            done += count

    def pwrite(self, data: Buffer, offset_bytes: int, *, durably: bool = False) -> None:
        write, step = (write_durably, len(data)) if durably else (os.pwrite, _MAX_FOLIO_BYTES)
        done = 0
        thread = get_ident()
        self._writing_since[thread] = started = monotonic()
        try:
            while done < len(data):
                part = memoryview(data)[done : done + step]
                done += self.retry_if_full(write, self._file.descriptor, part, offset_bytes + done)
        except OSError as error:
            raise to_volume_error(error, self._file.path, writes=True, offset_bytes=offset_bytes + done) from error
        finally:
            del self._writing_since[thread]
            self._file.changed_at = monotonic()
            if self._file.on_changed is not None:
                self._file.note_change(offset_bytes, len(data))
        self._file.io_counters.writes.add(1, 0, started)

    def retry_if_full[T](self, write: Callable[..., T], *arguments: object) -> T:
        """Call ``write``, which raises OSError, and once more if freeing space may help."""
        try:
            return write(*arguments)
        except OSError as error:
            if error.errno not in _NO_SPACE_ERRNOS or self._free_space is None:
                raise
        self._free_space(os.fstat(self._file.descriptor).st_dev)
        return write(*arguments)


def to_volume_error(error: OSError, path: Path, *, writes: bool, offset_bytes: int | None = None) -> VolumeError:
    if writes and error.errno in (*_NO_SPACE_ERRNOS, errno.EFBIG):
        return SpaceExhausted(f"{path}: {error.strerror}")
    return MediumFailure(f"{path}: {error.strerror}", offset_bytes=offset_bytes)
