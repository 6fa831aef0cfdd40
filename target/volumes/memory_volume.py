"""A sparse in-memory volume, which allocates memory only for written chunks. [C]"""

from collections.abc import Iterator, Sequence
from typing import override

from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, Writes
from target.volume import Volume

CHUNK_BYTES = 64 << 10


class _Chunk:
    """The data of one chunk, and a bitmap of its mapped blocks."""

    __slots__ = ("data", "mapped")

    def __init__(self) -> None:
        self.data = bytearray(CHUNK_BYTES)
        self.mapped = 0


def _bit_mask(first: int, count: int) -> int:
    return ((1 << count) - 1) << first


class MemoryVolume(Volume):
    """A volume in memory. ``size_bytes`` must be a multiple of ``block_length``, which must divide 64 KiB.

    The contents are lost when the process exits. No method suspends, and flush and FUA are no-ops.
    """

    has_atomic_writes = True
    needs_write_through = False

    def __init__(self, size_bytes: int, block_length: int = 512) -> None:
        if CHUNK_BYTES % block_length or size_bytes % block_length or size_bytes <= 0:
            raise ValueError(f"{size_bytes} bytes are not a whole number of {block_length}-byte blocks")
        self._size_bytes = size_bytes
        self.block_length = block_length
        self._chunks: dict[int, _Chunk] = {}

    @property
    @override
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def used_bytes(self) -> int:
        return min(self._size_bytes, len(self._chunks) * CHUNK_BYTES)

    async def grow(self, size_bytes: int) -> None:
        """Grow the volume. The new blocks read as zeros."""
        assert size_bytes > self._size_bytes and not size_bytes % self.block_length
        self._size_bytes = size_bytes

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        index, start = divmod(offset_bytes, CHUNK_BYTES)
        end = start + length_bytes
        if end <= CHUNK_BYTES:  # the usual case
            chunk = self._chunks.get(index)
            return bytes(length_bytes) if chunk is None else bytes(memoryview(chunk.data)[start:end])

        result = bytearray(length_bytes)
        for index, start, done, count in _split_into_chunks(offset_bytes, length_bytes):
            chunk = self._chunks.get(index)
            if chunk is not None:
                result[done : done + count] = memoryview(chunk.data)[start : start + count]
        return result

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        self._copy_in(offset_bytes, data)

    @override
    def commit_now(self, writes: Writes) -> bool:
        for offset_bytes, data in writes:
            self._copy_in(offset_bytes, data)
        return True

    def _copy_in(self, offset_bytes: int, data: Buffer) -> None:
        index, start = divmod(offset_bytes, CHUNK_BYTES)
        end = start + len(data)
        if end <= CHUNK_BYTES:  # the usual case
            chunk = self._chunks.get(index)
            if chunk is None:
                chunk = self._chunks[index] = _Chunk()
            chunk.data[start:end] = data
            chunk.mapped |= _bit_mask(start // self.block_length, len(data) // self.block_length)
            return

        source = memoryview(data)
        for index, start, done, count in _split_into_chunks(offset_bytes, len(source)):
            chunk = self._chunks.get(index)
            if chunk is None:
                chunk = self._chunks[index] = _Chunk()
            chunk.data[start : start + count] = source[done : done + count]
            chunk.mapped |= _bit_mask(start // self.block_length, count // self.block_length)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Write the data. Every write is atomic here, because it never suspends and no data survives a crash."""
        await self.write(offset_bytes, data)

    @override
    async def flush(self) -> None:
        return

    @override
    def skip_flush(self) -> bool:
        return True

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        for index in self._find_chunks(offset_bytes, length_bytes):
            chunk = self._chunks[index]
            start = max(offset_bytes - index * CHUNK_BYTES, 0)
            stop = min(offset_bytes + length_bytes - index * CHUNK_BYTES, CHUNK_BYTES)
            chunk.mapped &= ~_bit_mask(start // self.block_length, (stop - start) // self.block_length)
            if chunk.mapped:
                chunk.data[start:stop] = bytes(stop - start)
            else:
                del self._chunks[index]

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        end = offset_bytes + length_bytes
        runs: list[tuple[int, int]] = []  # mapped, ascending
        for low, high in self._find_mapped(offset_bytes, end):
            if runs and runs[-1][1] == low:
                runs[-1] = (runs[-1][0], high)
                continue

            has_leading_hole = (runs[0][0] if runs else low) > offset_bytes
            if has_leading_hole + 2 * len(runs) >= limit:  # each run so far has a hole after it
                end = low
                break
            runs.append((low, high))
        return _build_extents(offset_bytes, end, runs)[:limit]

    def _find_mapped(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the start and end of the mapped parts of a byte range, chunk by chunk."""
        for index in self._find_chunks(start, end - start):
            base = index * CHUNK_BYTES
            for low, high in self._mapped_ranges(self._chunks[index].mapped):
                if base + low < end and base + high > start:
                    yield max(base + low, start), min(base + high, end)

    def _find_chunks(self, offset_bytes: int, length_bytes: int) -> Iterator[int]:
        """Yield the ascending indexes of the allocated chunks that a byte range touches.

        The nearest are looked up one by one, because the caller may need only those. All chunks are searched once that
        has become cheaper.
        """
        touched = range(offset_bytes // CHUNK_BYTES, -(-(offset_bytes + length_bytes) // CHUNK_BYTES))
        near = touched[: len(self._chunks)]
        yield from filter(self._chunks.__contains__, near)
        if far := touched[len(near) :]:
            yield from sorted(filter(far.__contains__, self._chunks))

    def _mapped_ranges(self, mapped: int) -> list[tuple[int, int]]:
        """Convert a chunk's bitmap to (start, end) byte ranges within the chunk."""
        runs = []
        position = 0
        while mapped:
            skip = (mapped & -mapped).bit_length() - 1  # the trailing zeros
            mapped >>= skip
            count = (~mapped & (mapped + 1)).bit_length() - 1  # the trailing ones
            mapped >>= count
            start = position + skip
            runs.append((start * self.block_length, (start + count) * self.block_length))
            position = start + count
        return runs

    @override
    async def close(self) -> None:
        self._chunks.clear()


def _split_into_chunks(offset_bytes: int, length_bytes: int) -> list[tuple[int, int, int, int]]:
    """Split a range into (chunk index, offset in the chunk, offset in the transfer, length) tuples."""
    pieces = []
    done = 0
    while done < length_bytes:
        index, start = divmod(offset_bytes + done, CHUNK_BYTES)
        count = min(CHUNK_BYTES - start, length_bytes - done)
        pieces.append((index, start, done, count))
        done += count
    return pieces


def _build_extents(offset_bytes: int, end: int, mapped_runs: list[tuple[int, int]]) -> list[Extent]:
    extents = []
    position = offset_bytes
    for start, stop in mapped_runs:
        if position < start:
            extents.append(Extent(position, start - position, is_mapped=False))
        extents.append(Extent(start, stop - start, is_mapped=True))
        position = stop
    if position < end:
        extents.append(Extent(position, end - position, is_mapped=False))
    return extents
