"""The on-disk copy of a replica's dirty bitmap (write-intent bitmap), one file per replica. [IO]

Pages are written in place. A torn page can only affect bits that were being set, whose writes had not started, or bits
of clean regions. Pages are 512 bytes, one sector, so in practice they are not torn.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import groupby
from pathlib import Path

from storage_model.errors import UserError, fix_for_file
from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.process.atomic_files import write_atomically
from storage_model.volume import MediumFailure
from target.runtime.state_watchdog import StateWatchdog
from target.runtime.worker_threads import WorkerThreads

_RECOVERY_HINT = (
    "nothing was changed. If you delete this file, all regions become dirty and the next resync is a full copy"
)
_ZERO_WRITE_BYTES = 4096
"""The size of each write that extends a file. Larger ones make Linux cache it in large folios, which sync slowly."""


class BitmapFile:
    """The file that persists one replica's dirty bitmap for ``DirtyRegions``."""

    def __init__(self, path: Path, watchdog: StateWatchdog | None = None) -> None:
        self._watchdog = watchdog or StateWatchdog()
        self._thread = WorkerThreads(1, "bitmap", path.parent)  # not the pool of the volumes, which data can saturate
        self._path = path
        self._file = -1

    def load(self, bitmap: DirtyBitmap, *, paired: bool) -> bool:
        """Load the file into ``bitmap``. If no bitmap was saved, create the file and return False. Raises UserError.

        If no bitmap was saved and the volume is ``paired``, all regions are set dirty. The new file is synced before it
        is renamed into place, so a crash cannot leave a file with fewer dirty bits.
        """
        try:
            saved = self._path.read_bytes() if self._path.exists() else b""
            if not paired and len(saved) < bitmap.page_count * PAGE_BYTES:
                saved = b""  # left over from a deleted pair

            if saved:
                bitmap.load(saved)
            else:
                if paired:
                    bitmap.set_all_dirty()
                self._create(bitmap)
            self._file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)

            # A dirty bit may exist only in the page cache: after a failed flush, the kernel marks the page clean and
            # reports the error only to the previous process. Rewrite the file before trusting it.
            if len(bitmap):
                os.pwrite(self._file, bitmap.to_bytes(), 0)
            if paired or len(bitmap):
                os.fdatasync(self._file)
        except OSError as error:
            raise UserError(f"{self._path}: {error.strerror}", fix=_RECOVERY_HINT) from None
        except ValueError as error:
            raise UserError(f"{self._path}: damaged, {error}", fix=_RECOVERY_HINT) from None
        return bool(saved)

    def _create(self, bitmap: DirtyBitmap) -> None:
        """Create the file atomically and without holes, so that setting a dirty bit cannot fail with ENOSPC."""
        with write_atomically(self._path) as file:
            _extend(file.fileno(), bitmap.page_count * PAGE_BYTES)
            _write_pages(file.fileno(), {page: bitmap.page_bytes(page) for page in bitmap.used_pages})

    def reserve(self, size_bytes: int) -> None:
        """Durably extend the file with clean pages, for a volume of ``size_bytes``. Blocks; raises UserError."""
        length = DirtyBitmap(size_bytes).page_count * PAGE_BYTES
        try:
            if os.fstat(self._file).st_size < length:
                _extend(self._file, length)
                os.fsync(self._file)
        except OSError as error:
            raise UserError(
                f"{self._path}: cannot extend it to {length} bytes: {error.strerror}", fix=fix_for_file(error)
            ) from None

    async def reserve_in_thread(self, size_bytes: int) -> None:
        """Run :meth:`reserve` in turn with the saves, so that neither consumes a writeback error of the other."""
        await self._thread.run(partial(self.reserve, size_bytes))

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Durably write bitmap pages, keyed by page number. On MediumFailure, the data write must not proceed."""
        if not pages:
            return
        try:
            await self._watchdog.run(lambda: self._thread.run(partial(self._save, pages)))
        except OSError as error:
            raise MediumFailure(f"{self._path}: {error.strerror}") from error

    def _save(self, pages: Mapping[int, bytes]) -> None:
        _write_pages(self._file, pages)
        os.fdatasync(self._file)

    def close(self) -> None:
        """Wait for saves in flight, then close the file."""
        self._thread.shut_down()
        if self._file >= 0:
            os.close(self._file)


def check_bitmap_file(path: Path) -> None:
    """Raise UserError if the file exists, but cannot be opened and read. Blocks."""
    try:
        with suppress(FileNotFoundError), path.open("r+b") as file:
            file.read(PAGE_BYTES)
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}", fix=_RECOVERY_HINT) from None


def _extend(descriptor: int, length_bytes: int) -> None:
    """Extend a file to ``length_bytes`` with clean pages.

    The zeros are written, because the first save to a block that is only allocated must also sync the file system's
    metadata, which takes twice as long.
    """
    start = os.fstat(descriptor).st_size
    os.posix_fallocate(descriptor, 0, length_bytes)
    for offset in range(start, length_bytes, _ZERO_WRITE_BYTES):
        os.pwrite(descriptor, bytes(min(_ZERO_WRITE_BYTES, length_bytes - offset)), offset)


def _write_pages(descriptor: int, pages: Mapping[int, bytes]) -> None:
    """Write ``pages``, keyed by page number, with one call for each run of adjacent pages."""
    for _, run in groupby(enumerate(sorted(pages)), lambda each: each[1] - each[0]):
        numbers = [page for _, page in run]
        data = memoryview(b"".join(pages[page] for page in numbers))
        offset = numbers[0] * PAGE_BYTES
        while data:
            written = os.pwrite(descriptor, data, offset)
            data = data[written:]
            offset += written
