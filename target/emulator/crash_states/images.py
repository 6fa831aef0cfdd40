"""The data of a cut as a raw image file, and as the content of a volume. [IO]"""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.emulator.crash_states.model import LUN_SPAN, CrashModel, Cut
from target.emulator.crash_states.recorder import Record
from target.volume import Volume, VolumeFilter
from target.volumes.file_system import is_on_memory_fs, is_open_for_writing


class ImageFile:
    """A sparse file with the volume at ``lun``, which goes from one cut to the next by writing their difference.

    Linux does not tell where another program has changed a file, so the file is rebuilt after any change.
    The constructor raises OSError.
    """

    def __init__(self, model: CrashModel, record: Record, lun: int) -> None:
        self._model = model
        self._record = record
        self._lun = lun
        self._segments = model.find_segments(lun * LUN_SPAN, (lun + 1) * LUN_SPAN)
        self._path = Path(tempfile.mkdtemp(dir=record.directory), "unused")
        self._cut: Cut | None = None
        self._stamp: tuple[int, ...] = ()

    def show(self, cut: Cut, name: str) -> Path:
        """Give the file the data of ``cut`` and a new name, and return its path. Raises OSError.

        The same object as ``cut`` keeps the file as it is, so that a test can repair an image and then examine it.
        """
        if cut is self._cut and self._path.exists():
            return self._path

        shown = self._cut if self._is_untouched() else None
        self._cut = None  # an error leaves the file half changed
        if shown is None:
            self._path.unlink(missing_ok=True)
            self._path.touch()
        path = self._path = self._path.replace(self._path.with_name(name))

        segments = self._segments if shown is None else self._model.list_differences(shown, cut, self._segments)
        with open(path, "r+b") as file:
            for start, end, position in self._model.list_pieces(cut, segments):
                if position is not None or shown is not None:
                    file.seek(start % LUN_SPAN)
                    file.write(self._record.read_data(position, end - start))
            file.truncate(dict(self._model.get_stage(cut.point).sizes)[self._lun])

        os.utime(path, ns=(0, 0))  # a write within the same tick of the clock could keep the present time
        self._stamp = _stamp(path.stat())
        self._cut = cut
        return path

    def _is_untouched(self) -> bool:
        if not self._path.is_file() or _stamp(self._path.stat()) != self._stamp:
            return False
        with open(self._path, "rb") as file:
            # A program that still has the file open may write later. On tmpfs, a write through mmap can keep the times.
            return not (is_open_for_writing(file.fileno()) or is_on_memory_fs(file.fileno()))


def _stamp(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_nlink, status.st_size, status.st_mtime_ns, status.st_ctime_ns


class CutVolume(VolumeFilter):
    """The volume at ``lun`` in ``cut``. Each segment is copied to the empty memory volume ``backing`` at its first use.

    A memory volume never suspends, so no command can see a segment that is half copied.
    """

    has_atomic_writes = True

    def __init__(self, backing: Volume, model: CrashModel, record: Record, cut: Cut, lun: int) -> None:
        super().__init__(backing)
        self._model = model
        self._record = record
        self._cut = cut
        self._base = lun * LUN_SPAN
        self._copied: set[int] = set()

    async def _copy(self, offset_bytes: int, length_bytes: int) -> None:
        address = self._base + offset_bytes
        segments = self._model.find_segments(address, address + length_bytes)
        missing = [each for each in segments if each not in self._copied]
        self._copied.update(missing)
        for start, end, position in self._model.list_pieces(self._cut, missing):
            if position is not None:
                await self.backing.write(start - self._base, self._record.read_data(position, end - start))

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        await self._copy(offset_bytes, length_bytes)
        return await self.backing.read(offset_bytes, length_bytes)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._copy(offset_bytes, len(data))
        await self.backing.write(offset_bytes, data, fua=fua)

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        await self._copy(offset_bytes, len(data))
        await self.backing.write_atomic(offset_bytes, data)

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._copy(offset_bytes, length_bytes)
        await self.backing.unmap(offset_bytes, length_bytes)

    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        await self._copy(offset_bytes, length_bytes)
        return await self.backing.block_status(offset_bytes, length_bytes, limit)
