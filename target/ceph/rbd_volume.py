"""The blocks of a Ceph RBD image. Without a cache, all that Ceph has acknowledged is durable. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any

from storage_model.volume import Buffer, Extent, InTransition
from target.ceph.rbd_image import RbdImage
from target.volumes.network_volume import DoneCallback, NetworkVolume, build_extents

MAX_STATUS_OBJECTS = 64
"""So many objects one question about holes looks at, which has 256 MiB as a rule. What lies behind counts as mapped."""
_OFFSET_BYTES = 8


class RbdVolume(NetworkVolume):
    """Implements ``Volume``, ``CallbackVolume`` and ``AtomicVolume``. Its gateway opens and closes the gate, and
    replaces ``image``."""

    def __init__(self, image: RbdImage, block_length: int, close: Callable[[], Awaitable[None]]) -> None:
        super().__init__(str(image.name), image.volume_id, image.size_bytes, block_length)
        self.image = image
        self._close = close
        self._atomic_write_lock = asyncio.Lock()
        self._lock_generation = 0  # times

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data: bytes = await self._request(partial(self._submit, "aio_read", offset_bytes, length_bytes))
        return data

    def begin_read(self, offset_bytes: int, length_bytes: int, done: DoneCallback) -> bool:
        return self._try_request(partial(self._submit, "aio_read", offset_bytes, length_bytes), done)

    def begin_write(self, offset_bytes: int, data: Buffer, done: DoneCallback) -> bool:
        return self._try_request(partial(self._submit, "aio_write", bytes(data), offset_bytes), done)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._request(partial(self._submit, "aio_write", bytes(data), offset_bytes))

    async def flush(self) -> None:
        """Nothing is left to do."""

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """By writing zeros, which makes holes where it can: a small discard succeeds, and leaves the data."""
        await self._request(partial(self._submit, "aio_write_zeroes", offset_bytes, length_bytes))

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        looked_at = min(length_bytes, MAX_STATUS_OBJECTS * self.image.object_bytes)
        mapped = await self._request_in_thread(lambda: self.image.read_mapped_ranges(offset_bytes, looked_at))
        rest = offset_bytes + looked_at, length_bytes - looked_at
        return build_extents(offset_bytes, offset_bytes + length_bytes, [*mapped, rest], self.block_length)

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """The range may lie in several objects: the old data are kept beside the image until all have the new."""
        async with self._atomic_write_lock:
            note = offset_bytes.to_bytes(_OFFSET_BYTES) + await self.read(offset_bytes, len(data))
            locked, new = self._lock_generation, bytes(data)
            try:
                await self._request_in_thread(lambda: self._checked_image(locked).write_undo(note))
                await self._request(
                    lambda done: self._checked_image(locked).submit("aio_write", new, offset_bytes, done)
                )
                await self._request_in_thread(lambda: self._checked_image(locked).write_undo(b""))
            except BaseException:
                self.request_reconnect()  # whoever locks the image next rolls it back
                raise

    def _checked_image(self, locked: int) -> RbdImage:
        """The image, unless its lock was given up and taken again, which has rolled an atomic write back."""
        if locked != self._lock_generation:
            raise InTransition(f"{self.name} has changed hands")
        return self.image

    async def erase_atomic_journal(self) -> None:
        """Those that have ended have left nothing."""

    async def roll_back(self) -> None:
        """Undo an atomic write that did not end; with the image's lock, before the gate opens."""
        self._lock_generation += 1
        note = await self.image.read_undo()
        offset, old = int.from_bytes(note[:_OFFSET_BYTES]), note[_OFFSET_BYTES:]
        if not old:
            return
        now = await self._request_ungated(partial(self._submit, "aio_read", offset, len(old)))
        changed = _differing_ranges(old, now, self.block_length)  # no more than that: the cluster may be full
        await asyncio.gather(
            *(self._request_ungated(partial(self._submit, "aio_write", data, offset + at)) for at, data in changed)
        )
        await self.image.write_undo(b"")

    async def close(self) -> None:
        await self._close()

    def _submit(self, command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        self.image.submit(command, first, second, done)

    async def _request_in_thread(self, begin: "Callable[[], asyncio.Future[Any]]") -> Any:
        return await self._request(
            lambda done: begin().add_done_callback(lambda it: done(it.exception() or it.result()))
        )


def _differing_ranges(old: bytes, new: bytes, length: int) -> Iterator[tuple[int, bytes]]:
    """Offset and old data of each run of blocks that differ."""
    for differs, run in groupby(range(0, len(old), length), lambda at: old[at : at + length] != new[at : at + length]):
        if differs:
            offsets = list(run)
            yield offsets[0], old[offsets[0] : offsets[-1] + length]
