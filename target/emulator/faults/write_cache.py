"""An emulated volatile write cache, whose contents a power cut can discard. [C]

The cache is an undo log. Writes go to the volume at once, and the data that they replace is kept until the next flush.
"""

import re
from asyncio import Lock
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple, override

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.emulator.faults.fault import draw
from target.volume import Volume, VolumeFilter

CACHE_BYTES = 64 << 20
"""The capacity of the cache. Older writes become durable without a flush, as they do in a disk."""
_MIN_ENTRY_BYTES = 4096
"""The size with which a smaller entry counts, which limits the number of entries."""


class _Write(NamedTuple):
    """A write since the last flush. ``old_data`` is None if it is durable, so that older writes cannot reappear."""

    blocks: range
    old_data: bytes | None

    @property
    def cost_bytes(self) -> int:
        return max(len(self.old_data or b""), _MIN_ENTRY_BYTES)


class WriteCache(VolumeFilter):
    """A filter that can undo unflushed writes. It declines the fast path and batches, so that it sees each write.

    FUA writes, atomic writes and UNMAP are durable at once.
    """

    def __init__(self, volume: Volume) -> None:
        super().__init__(volume)
        self.has_atomic_writes = volume.has_atomic_writes
        self.can_replace_key = volume.can_replace_key
        self.needs_write_through = False  # a test wants to see which writes its initiator leaves unflushed
        self._writes: deque[_Write] = deque()
        self._used_bytes = 0
        self.lock = Lock()  # keeps the log in the order in which the writes took effect

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self.backing.read(offset_bytes, length_bytes)

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        async with self.lock:
            old_data = None if fua else bytes(await self.backing.read(offset_bytes, len(data)))
            await self.backing.write(offset_bytes, data, fua=fua)
            self._record(offset_bytes, len(data), old_data)

    @override
    async def flush(self) -> None:
        async with self.lock:
            await self.backing.flush()
            self._clear()

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        async with self.lock:
            await self.backing.unmap(offset_bytes, length_bytes)
            self._record(offset_bytes, length_bytes, None)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return await self.backing.block_status(offset_bytes, length_bytes, limit)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        async with self.lock:
            await self.backing.write_atomic(offset_bytes, data)
            self._record(offset_bytes, len(data), None)

    @override
    async def replace_key(self) -> None:
        async with self.lock:
            await self.backing.replace_key()
            self._clear()  # a power cut must not bring erased data back

    async def discard(self, seed: int | None, lun: int) -> int:
        """Undo the unflushed writes, and return their number. Raises ``VolumeError``.

        With a ``seed``, each write survives with a probability of one half. Each ``lun`` has its own random numbers.
        """
        async with self.lock:
            lost = 0
            # The blocks that an undo can restore, each with a flag that is set until a surviving write covers it.
            # Bisection finds the flags of a write, because an UNMAP can cover the whole volume.
            cached = sorted({block for write in self._writes if write.old_data is not None for block in write.blocks})
            exposed = bytearray(b"\1") * len(cached)

            # Newest first, so that a block that several lost writes have changed ends with its oldest data.
            for age, (blocks, old_data) in enumerate(reversed(self._writes)):
                first, end = bisect_left(cached, blocks.start), bisect_left(cached, blocks.stop)
                if old_data is None or (seed is not None and draw(seed, lun << 32 | age) < 0.5):
                    exposed[first:end] = bytes(end - first)
                else:
                    await self._restore(blocks, old_data, exposed[first:end])
                    lost += 1

            await self.backing.flush()
            self._clear()
            return lost

    async def _restore(self, blocks: range, old_data: bytes, exposed: bytearray) -> None:
        """Write back each run of ``blocks`` whose flags in ``exposed`` are set."""
        length = self.block_length
        for run in re.finditer(b"\1+", exposed):
            data = old_data[run.start() * length : run.end() * length]
            await self.backing.write(blocks[run.start()] * length, data)

    def _record(self, offset_bytes: int, length_bytes: int, old_data: bytes | None) -> None:
        blocks = range(offset_bytes // self.block_length, (offset_bytes + length_bytes) // self.block_length)
        self._writes.append(write := _Write(blocks, old_data))
        self._used_bytes += write.cost_bytes
        while self._used_bytes > CACHE_BYTES:
            self._used_bytes -= self._writes.popleft().cost_bytes

    def _clear(self) -> None:
        self._writes.clear()
        self._used_bytes = 0
