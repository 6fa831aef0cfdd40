"""Fake volumes that let a test control when and how a read or write completes."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import (
    Buffer,
    Extent,
    FileRange,
    MediumFailure,
)
from target.runtime.completion import Completion
from target.volumes.file_volume import FileVolume
from tests.support.pair_in_memory import REGIONS, HeldVolume

T = TypeVar("T")


class MirroredVolume(FileVolume):
    """File volume with a simulated peer that acknowledges writes in the next loop iteration.

    While ``silent`` is set, writes stay pending until ``answer``. A write that covers offset ``bad`` fails.
    """

    is_mirroring = can_read_locally = True
    silent = False
    bad = -1

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._is_in_memory = False
        self.commands: list[int] = []
        self._waiting: list[tuple[Completion[Any], Any]] = []

    def submit_read(self, offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]) -> Awaitable[T] | None:
        return None

    def submit_write(
        self, offset_bytes: int, data: Buffer, result: T, commands: int = 1, *, more: bool = False
    ) -> Awaitable[T] | None:
        if not self.can_write_now(offset_bytes, data):
            return None
        self.write_now(offset_bytes, data)
        self.commands.append(commands)
        later: Completion[T] = Completion()
        failed = offset_bytes <= self.bad < offset_bytes + len(data)
        self._waiting.append((later, MediumFailure("worn out") if failed else result))
        if not self.silent:
            asyncio.get_running_loop().call_soon(self.answer)
        return later

    def answer(self, error: Exception | None = None) -> None:
        """Complete all pending writes, with ``error`` if it is given, and clear ``silent``."""
        self.silent = False
        waiting, self._waiting = self._waiting, []
        for later, result in waiting:
            later.complete(error or result)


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
