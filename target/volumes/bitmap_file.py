"""Where a differential bitmap survives a crash: one file per pair half. [IO]

Pages are written in place. A page torn by a crash can only lose marks that were being set, whose writes had not been
started, or that were being cleared lazily; 512-byte pages are sector-sized, so that in practice none is torn.
"""

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.volume import MediumFailure
from target.volumes.file_system import sync_parent_directory
from target.volumes.worker_threads import WorkerThreads

_RECOVERY_HINT = (
    "nothing was changed. Without this file every region counts as different, and the next resync copies all"
)


class BitmapFile:
    """Implements ``dirty_regions.MarkStore``."""

    def __init__(self, path: Path) -> None:
        self._thread = WorkerThreads(1, "bitmap")
        self._path = path
        self._file = -1

    def load(self, bitmap: DirtyBitmap, *, paired: bool, new_from: int | None = None) -> bool:
        """Take over what was saved; False if there was nothing: then every region of a pair counts as different.

        That is on the medium before the file has its name: a start that ends here leaves none behind that says less.
        ``new_from``: the volume has grown since, and its regions from this one on are marked.
        """
        try:
            saved = self._path.read_bytes() if self._path.exists() else b""
            if not paired and len(saved) != len(bitmap.to_bytes()):
                saved = b""  # of a pair that is over
            if saved and new_from is not None:
                saved = saved.ljust(len(bitmap.to_bytes()), b"\0")
            if not saved:
                if paired:
                    bitmap.set_all_dirty()
                self._create(bitmap.to_bytes())
            self._file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
            bitmap.load(saved or bitmap.to_bytes())
            if new_from is not None:
                bitmap.set_dirty_from(new_from)
            # A mark that was being saved may be in the page cache only. If its flush has failed, the kernel takes it
            # for written, and has told only the process before this one. It is trusted from here.
            os.pwrite(self._file, bitmap.to_bytes(), 0)
            os.fdatasync(self._file)
        except OSError as error:
            raise UserError(f"{self._path}: {error.strerror}; {_RECOVERY_HINT}") from None
        except ValueError as error:
            raise UserError(f"{self._path}: damaged, {error}; {_RECOVERY_HINT}") from None
        return bool(saved)

    def _create(self, bits: bytes) -> None:
        """Written out, not left as a hole: a full disk must not come between a mark and its page."""
        new = self._path.with_name(self._path.name + ".new")
        file = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with open(file, "wb") as stream:
            stream.write(bits)
            stream.flush()
            os.fsync(stream.fileno())
        new.replace(self._path)
        sync_parent_directory(self._path)

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Durable on return; raises MediumFailure: a write whose mark cannot be kept must not be made."""
        if not pages:
            return
        try:
            await self._thread.run(partial(self._save, pages))
        except OSError as error:
            raise MediumFailure(f"{self._path}: {error.strerror}") from error

    def _save(self, pages: Mapping[int, bytes]) -> None:
        for page, data in sorted(pages.items()):
            os.pwrite(self._file, data, page * PAGE_BYTES)
        os.fdatasync(self._file)

    def close(self) -> None:
        """Waits for what is under way."""
        self._thread.shut_down()
        if self._file >= 0:
            os.close(self._file)
