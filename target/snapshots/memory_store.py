"""Side files in memory, for the snapshots of a volume in memory. [C]"""

from collections.abc import Collection
from typing import override

from target.volume import Volume
from target.volumes.memory_volume import MemoryVolume


class _MemoryFile(MemoryVolume):
    @override
    async def close(self) -> None:
        """Keep the data. A read in flight must not see zeros."""


class MemorySideFiles:
    """A ``SideFileStore`` without a size limit. Each snapshot holds at most as much data as its volume."""

    def __init__(self) -> None:
        self._files: dict[int, Volume] = {}

    async def list_numbers(self) -> Collection[int]:
        return list(self._files)

    async def create(self, number: int, size_bytes: int) -> Volume:
        self._files[number] = _MemoryFile(size_bytes)
        return self._files[number]

    async def open(self, number: int) -> Volume:
        return self._files[number]

    async def delete(self, number: int) -> None:
        self._files.pop(number, None)

    async def discard(self, number: int) -> None:
        await self.delete(number)

    async def check_space(self, length_bytes: int, *, is_low_priority: bool = False) -> None:
        return
