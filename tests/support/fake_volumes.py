"""Fake volumes that let a test control when and how a read or write completes."""

import asyncio
import os
from collections.abc import Callable, Sequence
from typing import Any

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import (
    Buffer,
    Extent,
    FileRange,
    MediumFailure,
)
from target.volumes.file_volume import FileVolume
from tests.support.pair_in_memory import REGIONS, HeldVolume


class MirroredVolume(FileVolume):
    """File volume with a simulated peer that acknowledges each batch in the next loop iteration.

    While ``silent`` is set, batches stay pending until ``answer``. A batch that covers offset ``bad`` fails. Reads are
    deferred only at the offsets in ``slow``. While ``refuses`` is set, no batch is accepted.
    """

    silent = refuses = False
    bad = -1

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._is_in_memory = False
        self.slow: set[int] = set()
        self.batches: list[tuple[str, int]] = []
        """The kind and the bytes of each accepted batch."""
        self._waiting: list[tuple[Callable[[Any], None], Any]] = []

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return None if offset_bytes in self.slow else super().read_now(offset_bytes, length_bytes)

    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        return offset_bytes not in self.slow and super().readv_now(offset_bytes, buffers)

    def can_write_now(self, offset_bytes: int, data: Buffer) -> bool:
        return False

    def writev_now(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        os.pwritev(self._descriptor, parts, offset_bytes)  # later reads see the data, as on the general path
        return False

    def submit_reads(self, extents: Sequence[tuple[int, int]], done: Callable[[Any], None]) -> bool:
        return self._submit("read", extents, done, [os.pread(self._descriptor, size, at) for at, size in extents])

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Any], None], *, fua: bool = False
    ) -> bool:
        for offset, data in () if self.refuses else writes:
            os.pwrite(self._descriptor, data, offset)
        return self._submit("FUA" if fua else "write", [(at, len(data)) for at, data in writes], done, None)

    def submit_flush(self, done: Callable[[Any], None]) -> bool:
        return self._submit("flush", [], done, None)

    def _submit(self, kind: str, extents: Sequence[tuple[int, int]], done: Callable[[Any], None], result: Any) -> bool:
        if self.refuses:
            return False
        self.batches.append((kind, sum(length for _, length in extents)))
        failed = any(offset <= self.bad < offset + length for offset, length in extents)
        self._waiting.append((done, MediumFailure("worn out") if failed else result))
        if not self.silent:
            asyncio.get_running_loop().call_soon(self.answer)
        return True

    def answer(self, error: Exception | None = None) -> None:
        """Complete all pending batches, with ``error`` if it is given, and clear ``silent``."""
        self.silent = False
        waiting, self._waiting = self._waiting, []
        for done, result in waiting:
            done(error or result)


class DirectHeldVolume(HeldVolume):
    """Volume whose ``*_now`` calls always succeed without blocking, like a file in the page cache."""

    def __init__(self) -> None:
        super().__init__()
        self.contents = bytearray(REGIONS * REGION_BYTES)
        self.taken: list[tuple[int, int]] = []
        """Offset and length of each write."""

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return bytes(self.contents[offset_bytes : offset_bytes + length_bytes])

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        return FileRange(-1, offset_bytes, length_bytes)

    def can_write_now(self, offset_bytes: int, data: Buffer) -> bool:
        return True

    def write_now(self, offset_bytes: int, data: Buffer) -> None:
        self.contents[offset_bytes : offset_bytes + len(data)] = data
        self.taken.append((offset_bytes, len(data)))

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        await self.hold_reads.wait()
        return bytes(self.contents[offset_bytes : offset_bytes + length_bytes])

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.hold.wait()
        self.write_now(offset_bytes, data)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return [Extent(offset_bytes, length_bytes, is_mapped=True)]

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        self.write_now(offset_bytes, bytes(length_bytes))


class PlainVolume(DirectHeldVolume):
    """Volume that behaves like a plain file; if ``fault`` is set, writes raise it."""

    def __init__(self) -> None:
        super().__init__()
        self.fault: Exception | None = None

    def write_now(self, offset_bytes: int, data: bytes | bytearray | memoryview) -> None:
        if self.fault is not None:
            raise self.fault
        super().write_now(offset_bytes, data)

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        return False

    def writev_now(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        return False
