"""The data of a cut as a raw image file, and as the content of a volume. [IO]"""

import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import BinaryIO, NamedTuple, override

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.emulator.crash_states.model import LUN_SPAN, CrashModel, Cut, Piece
from target.emulator.crash_states.recorder import Record
from target.volume import Volume, VolumeFilter
from target.volumes.linux.file_system import FileExtents, is_on_memory_fs, is_open_for_writing

_COMPARED_BYTES = 64 << 10
"""Longer buffers miss the CPU's cache, and get new pages for each read."""


class _Condition(Enum):
    """The result of a checker's use of an image."""

    UNTOUCHED = auto()
    CHANGED = auto()
    UNUSABLE = auto()
    """The file is missing, was replaced or linked, or is still open for writing."""


class _Stamp(NamedTuple):
    identity: tuple[int, ...]
    version: tuple[int, ...]


class ImageFile:
    """A sparse file with the volume at ``lun``, which goes from one cut to the next by writing their difference.

    Linux does not tell where another program has changed a file, so all its data is compared after any change.
    The constructor raises OSError.
    """

    def __init__(self, model: CrashModel, record: Record, lun: int) -> None:
        self._model = model
        self._record = record
        self._lun = lun
        self._segments = model.find_segments(lun * LUN_SPAN, (lun + 1) * LUN_SPAN)
        self._path = Path(tempfile.mkdtemp(dir=record.directory), "unused")
        self._cut: Cut | None = None
        self._stamp = _Stamp((), ())

    def show(self, cut: Cut, name: str) -> Path:
        """Give the file the data of ``cut`` and a new name, and return its path. Raises OSError.

        The same object as ``cut`` keeps the file as it is, so that a test can repair an image and then examine it.
        """
        if cut is self._cut and self._path.exists():
            return self._path

        shown, self._cut = self._cut, None  # an error leaves the file half changed
        condition = _Condition.UNUSABLE if shown is None else self._examine()
        if condition is _Condition.UNUSABLE:
            self._path.unlink(missing_ok=True)
            self._path.touch()
        path = self._path = self._path.replace(self._path.with_name(name))

        with open(path, "r+b") as file:
            size_bytes = dict(self._model.get_stage(cut.point).sizes)[self._lun]
            if shown is not None and condition is _Condition.UNTOUCHED:
                differences = self._model.list_differences(shown, cut, self._segments)
                self._write(file, self._model.list_pieces(cut, differences))
            elif condition is _Condition.UNUSABLE:
                self._write(file, self._list_data(cut))
            else:
                self._repair(file, cut, size_bytes)
            file.truncate(size_bytes)

        os.utime(path, ns=(0, 0))  # a write within the same tick of the clock could keep the present time
        self._stamp = _stamp(path.stat())
        self._cut = cut
        return path

    def _examine(self) -> _Condition:
        if not self._path.is_file() or (stamp := _stamp(self._path.lstat())).identity != self._stamp.identity:
            return _Condition.UNUSABLE
        with open(self._path, "rb") as file:
            if is_open_for_writing(file.fileno()):  # that program may write later
                return _Condition.UNUSABLE
            # On tmpfs, a write through mmap can keep the times.
            is_untouched = stamp == self._stamp and not is_on_memory_fs(file.fileno())
        return _Condition.UNTOUCHED if is_untouched else _Condition.CHANGED

    def _list_data(self, cut: Cut) -> Iterator[Piece]:
        return (piece for piece in self._model.list_pieces(cut, self._segments) if piece.position is not None)

    def _write(self, file: BinaryIO, pieces: Iterable[Piece]) -> None:
        for start, end, position in pieces:
            file.seek(start % LUN_SPAN)
            file.write(self._record.read_data(position, end - start))

    def _repair(self, file: BinaryIO, cut: Cut, size_bytes: int) -> None:
        """Write only the data that differs from ``cut``, so that a checker's fsync need not store all of it again."""

        pieces = list(self._list_data(cut))

        # The checker may also have written between those pieces.
        edges = [0, *(edge % LUN_SPAN for piece in pieces for edge in (piece.start, piece.end)), size_bytes]
        extents = FileExtents(file.fileno(), block_length=1)
        for gap in zip(edges[::2], edges[1::2], strict=True):
            pieces += (Piece(max(start, gap[0]), end, None) for start, end in extents.find_allocated([gap]))

        for start, end, position in pieces:
            for address in range(start, end, _COMPARED_BYTES):
                source = None if position is None else position + address - start
                data = self._record.read_data(source, min(_COMPARED_BYTES, end - address))
                if os.pread(file.fileno(), len(data), address % LUN_SPAN) != data:
                    file.seek(address % LUN_SPAN)
                    file.write(data)


def _stamp(status: os.stat_result) -> _Stamp:
    return _Stamp(
        (status.st_ino, status.st_nlink, status.st_mode), (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    )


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

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        await self._copy(offset_bytes, length_bytes)
        return await self.backing.read(offset_bytes, length_bytes)

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._copy(offset_bytes, len(data))
        await self.backing.write(offset_bytes, data, fua=fua)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        await self._copy(offset_bytes, len(data))
        await self.backing.write_atomic(offset_bytes, data)

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._copy(offset_bytes, length_bytes)
        await self.backing.unmap(offset_bytes, length_bytes)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        await self._copy(offset_bytes, length_bytes)
        return await self.backing.block_status(offset_bytes, length_bytes, limit)
