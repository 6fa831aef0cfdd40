"""The blocks of a Ceph RBD image. Without a cache, all that Ceph has acknowledged is durable. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any

from storage_model.volume import Buffer, Extent, InTransition
from target.ceph.rbd_image import RbdImage
from target.volumes.network_volume import Done, NetworkVolume, extents

STATUS_OBJECTS = 64
"""So many objects one question about holes looks at, which has 256 MiB as a rule. What lies behind counts as mapped."""
_OFFSET_BYTES = 8


class RbdVolume(NetworkVolume):
    """Implements ``Volume``, ``DistantVolume`` and ``AtomicVolume``. Its gateway opens and closes the gate, and
    replaces ``image``."""

    def __init__(self, image: RbdImage, block_length: int, close: Callable[[], Awaitable[None]]) -> None:
        super().__init__(str(image.name), image.identity, image.size_bytes, block_length)
        self.image = image
        self._close = close
        self._atomic = asyncio.Lock()
        self._locked = 0  # times

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data: bytes = await self._request(partial(self._begin, "aio_read", offset_bytes, length_bytes))
        return data

    def begin_read(self, offset_bytes: int, length_bytes: int, done: Done) -> bool:
        return self._request_now(partial(self._begin, "aio_read", offset_bytes, length_bytes), done)

    def begin_write(self, offset_bytes: int, data: Buffer, done: Done) -> bool:
        return self._request_now(partial(self._begin, "aio_write", bytes(data), offset_bytes), done)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._request(partial(self._begin, "aio_write", bytes(data), offset_bytes))

    async def flush(self) -> None:
        """Nothing is left to do."""

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """By writing zeros, which makes holes where it can: a small discard succeeds, and leaves the data."""
        await self._request(partial(self._begin, "aio_write_zeroes", offset_bytes, length_bytes))

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        looked_at = min(length_bytes, STATUS_OBJECTS * self.image.object_bytes)
        mapped = await self._in_thread(lambda: self.image.mapped(offset_bytes, looked_at))
        rest = offset_bytes + looked_at, length_bytes - looked_at
        return extents(offset_bytes, offset_bytes + length_bytes, [*mapped, rest], self.block_length)

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """The range may lie in several objects: the old data are kept beside the image until all have the new."""
        async with self._atomic:
            note = offset_bytes.to_bytes(_OFFSET_BYTES) + await self.read(offset_bytes, len(data))
            locked, new = self._locked, bytes(data)
            try:
                await self._in_thread(lambda: self._still(locked).keep_undo(note))
                await self._request(lambda done: self._still(locked).begin("aio_write", new, offset_bytes, done))
                await self._in_thread(lambda: self._still(locked).keep_undo(b""))
            except BaseException:
                self.lose()  # whoever locks the image next rolls it back
                raise

    def _still(self, locked: int) -> RbdImage:
        """The image, unless its lock was given up and taken again, which has rolled an atomic write back."""
        if locked != self._locked:
            raise InTransition(f"{self.name} has changed hands")
        return self.image

    async def forget_atomic_writes(self) -> None:
        """Those that have ended have left nothing."""

    async def roll_back(self) -> None:
        """Undo an atomic write that did not end; with the image's lock, before the gate opens."""
        self._locked += 1
        note = await self.image.undo()
        offset, old = int.from_bytes(note[:_OFFSET_BYTES]), note[_OFFSET_BYTES:]
        if not old:
            return
        now = await self._ask(partial(self._begin, "aio_read", offset, len(old)))
        changed = _differences(old, now, self.block_length)  # no more than that: the cluster may be full
        await asyncio.gather(*(self._ask(partial(self._begin, "aio_write", data, offset + at)) for at, data in changed))
        await self.image.keep_undo(b"")

    async def close(self) -> None:
        await self._close()

    def _begin(self, command: str, first: int | bytes, second: int, done: Done) -> None:
        self.image.begin(command, first, second, done)

    async def _in_thread(self, begin: "Callable[[], asyncio.Future[Any]]") -> Any:
        return await self._request(
            lambda done: begin().add_done_callback(lambda it: done(it.exception() or it.result()))
        )


def _differences(old: bytes, new: bytes, length: int) -> Iterator[tuple[int, bytes]]:
    """Offset and old data of each run of blocks that differ."""
    for differs, run in groupby(range(0, len(old), length), lambda at: old[at : at + length] != new[at : at + length]):
        if differs:
            offsets = list(run)
            yield offsets[0], old[offsets[0] : offsets[-1] + length]
