"""The unmapping and zeroing of ranges of a file or block device: with fallocate(2), or else as data. [IO]"""

import ctypes
import errno
import os
from contextlib import suppress

from storage_model.pair.zeros import find_zero_mask, split_at_zeros
from storage_model.volume import ZERO_CHUNK_BYTES, MediumFailure
from target.volumes.durability.lost_writes import LostWrites
from target.volumes.file_io.blocking_io import BlockingIo
from target.volumes.linux.block_device import has_write_zeroes
from target.volumes.opening.open_file import OpenFile

_FALLOC_FL_KEEP_SIZE = 0x01
_FALLOC_FL_PUNCH_HOLE = 0x02
_FALLOC_FL_ZERO_RANGE = 0x10
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_longlong, ctypes.c_longlong)


class FileZeroing:
    """The two ways to zero a range of ``file``. They run in worker threads, and raise OSError or VolumeError.

    An unmap deallocates the range only if the file ``is_thin``.
    """

    def __init__(self, file: OpenFile, io: BlockingIo, losses: LostWrites, *, is_thin: bool) -> None:
        self._file = file
        self._io = io
        self._losses = losses
        self._unmap_mode = _FALLOC_FL_KEEP_SIZE | (_FALLOC_FL_PUNCH_HOLE if is_thin else _FALLOC_FL_ZERO_RANGE)
        self._can_unmap = True  # until a file system refuses; a device is asked each time
        self.is_unmap_proportional = file.is_device
        """True for a device, which may write zeros at any speed, and for a file without holes."""

    def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        with self._file.extents.punching_hole():
            self._io.retry_if_full(self._punch_hole, offset_bytes, length_bytes)

    def allocate_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        """Zero a range with unwritten extents. A short range is written instead, so that it does not fragment the file.

        So is a range for which fallocate(2) fails. That write reports any real error, with its offset.
        """
        if length_bytes > ZERO_CHUNK_BYTES:
            with self._file.extents.punching_hole(), suppress(OSError):
                self._fallocate(_FALLOC_FL_KEEP_SIZE | _FALLOC_FL_ZERO_RANGE, offset_bytes, length_bytes)
                return
        self._io.pwrite(bytes(length_bytes), offset_bytes)

    def _fallocate(self, mode: int, offset_bytes: int, length_bytes: int) -> None:
        """Zero a range with fallocate(2). Raises OSError."""
        if _LIBC.fallocate(self._file.descriptor, mode, offset_bytes, length_bytes) == 0:
            return
        code = ctypes.get_errno()

        # Linux zeroes the cache first, even if the device then refuses the call.
        self._losses.invalidate_cache([(offset_bytes, length_bytes)])
        self._losses.stale_pages.evict()
        raise OSError(code, os.strerror(code))

    def _punch_hole(self, offset_bytes: int, length_bytes: int) -> None:
        """Unmap a range, or else overwrite its data with zeros."""
        # Without WRITE ZEROES, a device refuses to punch a hole, but Linux 6.18 and 7.2 first discard the range's
        # cached data, including unflushed writes. To zero a range, the kernel would write every zero, and a copy of
        # empty regions would fill a thin pool.
        if self._can_unmap and (not self._file.is_device or has_write_zeroes(self._file.disk_id)):
            try:
                self._fallocate(self._unmap_mode, offset_bytes, length_bytes)
                return
            except OSError as error:
                if self._file.is_device or error.errno == errno.EIO:
                    pass  # the failure can drop the range's unflushed writes, so older data must not reappear
                elif error.errno in (errno.EOPNOTSUPP, errno.ENOSYS):
                    self._can_unmap = False
                    self.is_unmap_proportional = True
                else:
                    raise

        for done in range(0, length_bytes, ZERO_CHUNK_BYTES):
            self._write_zeros(offset_bytes + done, min(ZERO_CHUNK_BYTES, length_bytes - done))

    def _write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        """Zero those regions of a range that have data. Writing the others would allocate them, as on a thin LV."""
        mask = 0
        if not self._losses.stale_pages.overlaps(offset_bytes, length_bytes):
            with suppress(MediumFailure):  # the write may repair an unreadable block
                mask = find_zero_mask(self._io.pread(offset_bytes, length_bytes))
        for run, is_zero in split_at_zeros(mask, length_bytes):
            if not is_zero:
                self._io.pwrite(bytes(len(run)), offset_bytes + run.start)
