"""An in-memory volume with a volatile write cache: a simulated power loss discards unflushed writes."""

import asyncio

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel
from storage_model.volume import Buffer
from target.volumes.memory_volume import MemoryVolume
from tests.support.pair_in_memory import HeldVolume, Pair


class VolatileVolume(HeldVolume):
    """Volume whose flushes persist only the writes that preceded them, and block while ``hold_flush`` is clear."""

    def __init__(self) -> None:
        super().__init__()
        self._medium = bytearray(self.size_bytes)
        self.hold_flush = asyncio.Event()
        self.hold_flush.set()
        self.flushing = asyncio.Event()

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await super().write(offset_bytes, data, fua=fua)
        if fua:
            self._medium[offset_bytes : offset_bytes + len(data)] = data

    async def flush(self) -> None:
        cached = await self.cached()
        self.flushing.set()
        await self.hold_flush.wait()
        self._medium[:] = cached

    async def cached(self) -> bytes:
        """Return the contents that reads see, including unflushed writes."""
        return bytes(await MemoryVolume.read(self, 0, self.size_bytes))

    async def lose_power(self) -> None:
        """Discard all unflushed writes. Call this only while the array is down."""
        await self.unmap(0, self.size_bytes)
        for start in range(0, self.size_bytes, REGION_BYTES):
            region = bytes(self._medium[start : start + REGION_BYTES])
            if any(region):
                await MemoryVolume.write(self, start, region)  # bypasses the write hold


class VolatilePair(Pair):
    """An in-memory pair with a ``VolatileVolume`` at each site."""

    def __init__(self, fence: FenceLevel = FenceLevel.NEVER) -> None:
        super().__init__(fence, quorum=False)
        self.volumes = {}
        for site in (self.a, self.b):
            self.volumes[site.name] = site.disk.volume = VolatileVolume()

    async def lose_power(self, name: str) -> None:
        """Simulate a power loss of array ``name``, then restart and reconnect it."""
        site = self.a if name == "a" else self.b
        await site.crash()
        await self.volumes[name].lose_power()
        await site.start()
        await self.connect()
