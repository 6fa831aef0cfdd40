"""A copy of a file that is still being written, made in passes as in the pre-copy of a live migration. [IO]"""

import errno
import logging
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Lock
from time import monotonic

from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.process.atomic_files import sync_parent_directory
from storage_model.snapshot import compute_reserve_bytes
from target.volumes.linux.file_system import FILE_BLOCK_BYTES, FileExtents, count_allocated_bytes, punch_hole

log = logging.getLogger("pairvol.array")

PARTIAL_SUFFIX = ".rescuing"
COMPLETE_SUFFIX = ".rescued"
_CHUNK_BYTES = 1 << 20
_FLUSH_BYTES = 64 << 20
"""The most unflushed data, so that neither a stop nor the hosts of that disk wait for a long flush."""
_MAX_SPARED_BYTES = 1 << 30
_SPARED_SHARE = 10
"""A copy leaves a tenth of its file system to the hosts and the state directory, up to ``_MAX_SPARED_BYTES``."""
_PROGRESS_SECONDS = 10.0


class LiveCopy:
    """A new file in ``directory`` that follows the open file ``source``, which was at ``path``. Raises OSError.

    Pass each change to :meth:`note_change` when it has ended. The other methods block, and must not overlap.
    """

    def __init__(self, source: int, path: Path, directory: Path) -> None:
        self._source = source
        self._source_path = path
        self._descriptor, name = tempfile.mkstemp(PARTIAL_SUFFIX, f"{path.name}.", directory)
        self.path = Path(name)
        self.should_spare_space = True
        """False once hosts no longer write, so that the copy may fill its file system."""
        self.is_cancelled = False
        """Any thread can set this to end a pass with ECANCELED."""

        self._changes = DirtyBitmap(0)
        self._changes_lock = Lock()
        self._size_bytes = 0  # as of the last pass
        self._unflushed_bytes = 0

    def note_change(self, offset_bytes: int, length_bytes: int) -> None:
        """Have the next pass copy a range. Thread-safe."""
        with self._changes_lock:
            self._changes.set_each(DirtyBitmap.regions(offset_bytes, length_bytes))

    def catch_up(self) -> None:
        """Durably copy all changes that have ended before this call. Blocks."""
        with self._changes_lock:
            changes, self._changes = self._changes, DirtyBitmap(0)
        status = os.fstat(self._source)
        old_bytes, size_bytes = self._size_bytes, status.st_size
        if not changes and size_bytes == old_bytes:
            return

        # The first pass is a growth from 0 bytes.
        if not old_bytes:
            self._check_spared_space(count_allocated_bytes(status))
        os.ftruncate(self._descriptor, size_bytes)
        self._size_bytes = size_bytes
        changes.resize(size_bytes)
        changes.set_range(DirtyBitmap.regions(old_bytes, size_bytes - old_bytes))

        reported_at = monotonic()
        for start, end, is_mapped in self._list_extents(changes):
            if not is_mapped and self._try_make_hole(start, end):
                continue
            for offset in range(start, end, _CHUNK_BYTES):
                self._copy_chunk(offset, min(offset + _CHUNK_BYTES, end))
                if monotonic() - reported_at > _PROGRESS_SECONDS:
                    reported_at = monotonic()
                    place = f"{format_bytes(offset)} of {format_bytes(size_bytes)}"
                    log.info("volume file %s: rescuing, at %s", self._source_path, place)
        self._sync_copy()

    def _list_extents(self, changes: DirtyBitmap) -> Iterator[tuple[int, int, bool]]:
        """Yield the start and end of each changed extent of the source, and whether it has data. Blocks."""
        extents = FileExtents(self._source, FILE_BLOCK_BYTES)
        run = range(0)
        while run := changes.next_run(run.stop):
            position = run.start * REGION_BYTES
            run_end = min(run.stop * REGION_BYTES, self._size_bytes)
            while position < run_end:
                # The query needs whole blocks, which the end of the file may not have.
                length_bytes = run_end - position + -run_end % FILE_BLOCK_BYTES
                for extent in extents.query(position, length_bytes):
                    position = min(extent.offset_bytes + extent.length_bytes, run_end)
                    yield extent.offset_bytes, position, extent.is_mapped

    def _try_make_hole(self, start: int, end: int) -> bool:
        """Return False if the copy keeps data in the range. Most are holes already, and punching is slow. Blocks."""
        has_data = FileExtents(self._descriptor, FILE_BLOCK_BYTES).find_allocated([(start, end)])
        return not has_data or punch_hole(self._descriptor, start, end - start)

    def _copy_chunk(self, offset: int, end: int) -> None:
        """Copy the bytes from ``offset`` to ``end``. Blocks."""
        if self.is_cancelled:
            raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
        self._check_spared_space(end - offset)
        self._unflushed_bytes += end - offset
        while offset < end and (data := os.pread(self._source, end - offset, offset)):
            offset += os.pwrite(self._descriptor, data, offset)
        if self._unflushed_bytes >= _FLUSH_BYTES:
            self._sync_copy()

    def _check_spared_space(self, needed_bytes: int) -> None:
        """Raise ENOSPC if ``needed_bytes`` would take the space that the copy spares. Blocks."""
        if self.should_spare_space:
            space = os.fstatvfs(self._descriptor)
            total_bytes = space.f_blocks * space.f_frsize
            snapshot_bytes = 2 * compute_reserve_bytes(total_bytes)  # snapshots stop copying at their reserve
            spared_bytes = max(min(_MAX_SPARED_BYTES, total_bytes // _SPARED_SHARE), snapshot_bytes)
            if space.f_bavail * space.f_frsize < needed_bytes + spared_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _sync_copy(self) -> None:
        """Make the copied data durable. Blocks."""
        os.fdatasync(self._descriptor)
        self._unflushed_bytes = 0

    def complete(self) -> None:
        """After the last change, catch up and take the source's path, if that is free and in the same directory.

        Otherwise the name ends with ``COMPLETE_SUFFIX``. Blocks.
        """
        self.catch_up()
        self._copy_attributes()
        os.fsync(self._descriptor)

        is_path_free = self.path.parent == self._source_path.parent and not os.path.lexists(self._source_path)
        self.path = self.path.rename(self._source_path if is_path_free else self.path.with_suffix(COMPLETE_SUFFIX))
        with suppress(OSError):  # an error from here on must not have the only copy discarded
            try:
                sync_parent_directory(self.path)
            finally:
                os.close(self._descriptor)

    def _copy_attributes(self) -> None:
        """Copy the extended attributes with the volume ID, the mode and the owner, if that is allowed. Blocks."""
        status = os.fstat(self._source)
        with suppress(OSError):
            for name in os.listxattr(self._source):
                with suppress(OSError):
                    os.setxattr(self._descriptor, name, os.getxattr(self._source, name))
        with suppress(OSError):
            os.fchown(self._descriptor, status.st_uid, status.st_gid)
        with suppress(OSError):
            os.fchmod(self._descriptor, stat.S_IMODE(status.st_mode))

    def delete_copy(self) -> None:
        """Delete and close the copy, ignoring errors. Blocks."""
        with suppress(OSError):
            self.path.unlink()
        with suppress(OSError):
            os.close(self._descriptor)
