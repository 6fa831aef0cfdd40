"""The volume filter that makes each change durable before it completes. [C]

A host outlives a power loss of the array, and repeats no write that got GOOD. Its next flush would succeed without the
lost data. Unless the write cache is on, a logical unit therefore reaches its volume only through this filter, and no
command handler decides on durability. A replica applies the same rule to both disks
(``target.replication.replica.cache_mode``).
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import override

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, FileRange, Pieces, Writes
from target.volume import Volume, VolumeFilter


class WriteThrough(VolumeFilter):
    """``backing``, with FUA on each write and a flush after each other change. It declines ``write_now``."""

    def __init__(self, backing: Volume) -> None:
        super().__init__(backing)
        self.has_fast_path = backing.has_fast_path
        self.has_batch_io = backing.has_batch_io
        self.has_atomic_writes = backing.has_atomic_writes
        self.can_replace_key = backing.can_replace_key

    # Changes

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.backing.write(offset_bytes, data, fua=True)

    @override
    def submit_writes(self, writes: Writes, done: Callable[[Exception | None], None], *, fua: bool = False) -> bool:
        return self.backing.submit_writes(writes, done, fua=True)

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(self.backing.unmap, offset_bytes, length_bytes)

    @override
    async def write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(self.backing.write_zeros, offset_bytes, length_bytes)

    async def _zero(self, zero: Callable[[int, int], Awaitable[None]], offset_bytes: int, length_bytes: int) -> None:
        with self.backing.unacknowledged([(offset_bytes, length_bytes)]):
            await zero(offset_bytes, length_bytes)
            await self.backing.flush()

    @override
    async def skip_holes(self, pieces: Pieces) -> Pieces:
        holes = await self.backing.skip_holes(pieces)
        if holes:
            await self.backing.flush()  # an unmap that is still in flight, or was aborted, may have made them
        return holes

    # Changes that are durable by themselves

    @override
    def commit_now(self, writes: Writes) -> bool:
        return self.backing.commit_now(writes)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        await self.backing.write_atomic(offset_bytes, data)

    @override
    async def replace_key(self) -> None:
        await self.backing.replace_key()

    # Reads and flushes

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self.backing.read(offset_bytes, length_bytes)

    @override
    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return self.backing.read_now(offset_bytes, length_bytes)

    @override
    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        return self.backing.readv_now(offset_bytes, buffers)

    @override
    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        return self.backing.file_range_now(offset_bytes, length_bytes)

    @override
    def submit_reads(
        self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]
    ) -> bool:
        return self.backing.submit_reads(extents, done)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return await self.backing.block_status(offset_bytes, length_bytes, limit)

    @override
    def skip_flush(self) -> bool:
        return self.backing.skip_flush()

    @override
    def submit_flush(self, done: Callable[[Exception | None], None]) -> bool:
        return self.backing.submit_flush(done)
