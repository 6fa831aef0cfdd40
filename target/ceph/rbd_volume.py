"""A volume on a Ceph RBD image. The RBD cache is off, so every acknowledged write is durable. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from math import inf
from typing import Any, override

from storage_model.errors import UserError
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, InTransition, SpaceExhausted, VolumeError
from target.ceph.rbd_image import RbdImage
from target.runtime.shielding import shield
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS, DoneCallback, NetworkVolume, build_extents

_OFFSET_BYTES = 8
_DISCARD_BYTES = 1 << 30


class RbdVolume(NetworkVolume):
    """A volume on a Ceph RBD image.

    Its ``Gateway`` decides when requests may be sent to Ceph, and controls ``image``, the connection to Ceph.
    """

    has_batch_io = has_atomic_writes = True
    needs_write_through = False  # every write is durable

    def __init__(
        self, image: RbdImage, block_length: int, close: Callable[[], Awaitable[None]], *, is_shared: bool
    ) -> None:
        super().__init__(str(image.name), image.volume_id, image.size_bytes, block_length)
        self.image = image
        self.is_shared = is_shared
        """True if other gateways may serve the image."""
        self.reclaim_space: Callable[[], Awaitable[bool]] | None = None
        """Called, if set, when a write finds the cluster full. The write is repeated if it returns True."""
        self._close = close
        self._atomic_write_lock = asyncio.Lock()
        self._discarded_bytes = 0
        self._lock_count = 0  # the number of lock acquisitions

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        submit = partial(self._submit, "aio_read", offset_bytes, length_bytes)
        data: bytes = await self._timed_request(self.io_counters.reads, submit)
        return data

    @override
    def submit_reads(self, extents: Sequence[tuple[int, int]], done: DoneCallback) -> bool:
        """Start a single read. Batches are refused, because each request to Ceph has its own latency."""
        return len(extents) == 1 and self._try_request(
            self.io_counters.reads,
            partial(self._submit, "aio_read", *extents[0]),
            lambda result: done(result if isinstance(result, Exception) else [result]),
        )

    @override
    def submit_writes(self, writes: Sequence[tuple[int, Buffer]], done: DoneCallback, *, fua: bool = False) -> bool:
        """Start a single write, which is always durable."""
        (offset_bytes, data), *others = writes
        if others or self.reclaim_space is not None:
            return False
        submit = partial(self._submit, "aio_write", bytes(data), offset_bytes)
        return self._try_request(self.io_counters.writes, submit, done)

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        submit = partial(self._submit, "aio_write", bytes(data), offset_bytes)
        while True:
            try:
                await self._timed_request(self.io_counters.writes, submit)
                return
            except SpaceExhausted:
                if self.reclaim_space is None or not await self.reclaim_space():
                    raise

    @override
    async def flush(self) -> None:
        """Do nothing, because acknowledged writes are already durable."""

    @override
    def skip_flush(self) -> bool:
        return True

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Write zeroes, which deallocates if possible.

        A small RBD discard would succeed but leave the data in place.
        """
        await self._request(partial(self._submit, "aio_write_zeroes", offset_bytes, length_bytes))

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        mapped, end = await self._request_in_thread(lambda: self.image.read_mapped_ranges(offset_bytes, length_bytes))
        return build_extents(offset_bytes, end, mapped, self.block_length)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Write atomically, even if the range spans several RADOS objects.

        The old data is first saved in an undo record. If the write is interrupted, the next gateway to acquire the
        image's lock restores that data. A completed write empties the record, so SANITIZE has no journal to erase.
        """
        async with self._atomic_write_lock:
            undo_record = offset_bytes.to_bytes(_OFFSET_BYTES) + await self.read(offset_bytes, len(data))
            lock_count = self._lock_count  # each step below fails if the image's lock has been reacquired since
            new = bytes(data)

            try:
                await self._request_in_thread(lambda: self._checked_image(lock_count).write_undo(undo_record))
                await self._request(
                    lambda done: self._checked_image(lock_count).submit("aio_write", new, offset_bytes, done)
                )
                await self._request_in_thread(lambda: self._checked_image(lock_count).write_undo(b""))
            except BaseException:
                self.request_reconnect()  # the next lock holder rolls the write back
                raise

    def _checked_image(self, lock_count: int) -> RbdImage:
        """Return the image for the next step of an atomic write that began after ``lock_count`` acquisitions.

        Raises InTransition if the image's lock has been acquired again since then, because that rolled the write back.
        """
        if lock_count != self._lock_count:
            raise InTransition(f"{self.name}: the lock was lost during an atomic write")
        return self.image

    async def roll_back(self) -> None:
        """Restore the old data of an interrupted atomic write. Call with the image's lock held, before serving I/O."""
        self._lock_count += 1
        undo_record = await self.image.read_undo()
        offset = int.from_bytes(undo_record[:_OFFSET_BYTES])
        old = undo_record[_OFFSET_BYTES:]
        if not old:
            return

        now = await self._request_ungated(partial(self._submit, "aio_read", offset, len(old)))
        changed = _differing_ranges(old, now, self.block_length)  # rewrite only these: the cluster may be full
        await asyncio.gather(
            *(self._request_ungated(partial(self._submit, "aio_write", data, offset + at)) for at, data in changed)
        )
        await self.image.write_undo(b"")

    async def call_with_lock(self, begin: Callable[[RbdImage], asyncio.Future[None]]) -> None:
        """Make a call that needs the image's lock. Like a write, it fails at a standby and delays a switchover.

        It has no timeout and should not be cancelled, because an abandoned request would hold all host I/O.
        """
        await self._request_in_thread(lambda: begin(self.image), inf)

    @override
    async def grow(self, size_bytes: int) -> None:
        """Grow the volume, and first the image if that is smaller. Raises UserError."""
        if size_bytes > self.backing_bytes:
            resizing = asyncio.ensure_future(self.call_with_lock(lambda image: image.resize(size_bytes)))
            try:
                await asyncio.wait_for(shield(resizing), REQUEST_TIMEOUT_SECONDS)  # a late resize is harmless
            except TimeoutError:
                raise UserError(f"{self.name}: no response from Ceph", fix="check ceph status") from None
            except VolumeError as error:
                raise UserError(str(error), fix="check ceph status") from None
            self.backing_bytes = max(self.backing_bytes, size_bytes)
        await super().grow(size_bytes)

    async def discard_for(self, seconds: float) -> bool:
        """Continue to deallocate the whole image for about ``seconds``, and return True once that is complete.

        Raises VolumeError or TimeoutError.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        while self._discarded_bytes < self.size_bytes and clock() < deadline:
            length_bytes = min(_DISCARD_BYTES, self.size_bytes - self._discarded_bytes)
            await asyncio.wait_for(self.unmap(self._discarded_bytes, length_bytes), REQUEST_TIMEOUT_SECONDS)
            self._discarded_bytes += length_bytes
        return self._discarded_bytes >= self.size_bytes

    @override
    async def close(self) -> None:
        await self._close()

    def _submit(self, command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        self.image.submit(command, first, second, done)

    async def _request_in_thread(self, begin: Callable[[], asyncio.Future[Any]], deadline: float | None = None) -> Any:
        return await self._request(
            lambda done: begin().add_done_callback(lambda it: done(it.exception() or it.result())), deadline
        )


def _differing_ranges(old: bytes, new: bytes, length: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, old data) for each run of blocks in which ``old`` and ``new`` differ."""
    for differs, run in groupby(range(0, len(old), length), lambda at: old[at : at + length] != new[at : at + length]):
        if differs:
            offsets = list(run)
            yield offsets[0], old[offsets[0] : offsets[-1] + length]
