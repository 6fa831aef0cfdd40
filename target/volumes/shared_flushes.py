"""Group commit for a volume with a write cache: waiting flushes and FUA writes share one flush of the disk. [C]

A group first applies its FUA writes to the cache, and then flushes the whole cache. No command joins a group that has
started, because that flush may have passed over a write that completed later.

A flush takes as long as all unflushed data needs, which can be gigabytes. While there is such a *backlog* of ordinary
writes, FUA writes bypass the groups, and the volume makes each of them durable by itself.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, TypeAlias

from storage_model.volume import Buffer, VolumeError
from target.runtime.batching import Batcher, call_when_done
from target.volumes.unflushed_writes import UnflushedWrites

MAX_CONCURRENT_FLUSHES: Final = 2
"""The number of groups in flight. The second one keeps the disk busy while the first is being completed."""
MAX_GROUP_SIZE: Final = 1024
BACKLOG_WRITES: Final = 64
BACKLOG_BYTES: Final = 1 << 20
"""More unflushed writes or bytes than these are a backlog."""
BACKLOG_FLUSH_SECONDS: Final = 30.0
"""The time after which a backlog that FUA writes have been bypassing is flushed, because hosts may never flush it.

Linux has written most of the data by then (``vm.dirty_expire_centisecs``), but only a flush shows that.
"""

Writes: TypeAlias = Sequence[tuple[int, Buffer]]


class WriteCache(Protocol):
    """The volume whose flushes are shared."""

    unflushed: UnflushedWrites

    async def write(self, offset_bytes: int, data: Buffer) -> None: ...


class SharedFlushes:
    """The flush groups of ``volume``. ``flush_disk`` makes all completed writes durable; its calls may overlap."""

    def __init__(
        self, volume: WriteCache, flush_disk: Callable[[], Awaitable[None]], clock: Callable[[], float]
    ) -> None:
        self._volume = volume
        self._flush_disk = flush_disk
        self._clock = clock
        self._groups = Batcher(self._commit, MAX_GROUP_SIZE, MAX_CONCURRENT_FLUSHES)
        self._backlog_flushes = 0  # in flight
        self._bypassed_since: float | None = None

    async def commit(self, writes: Writes = ()) -> None:
        """Apply ``writes``, and make them and all writes that have completed durable. Raises VolumeError."""
        if error := await self._groups.submit(writes):
            raise error

    def submit(self, writes: Writes, done: Callable[[Exception | None], None]) -> None:
        """Start :meth:`commit`, and pass None or its exception to ``done``."""
        call_when_done(self._groups.submit(writes), done)

    def admit_fua_write(self) -> bool:
        """Return True if a FUA write should join a group, or False if it would wait for a backlog there."""
        if self._backlog_flushes:
            return False
        if not self._has_backlog:
            return True
        now = self._clock()
        if self._bypassed_since is None:
            self._bypassed_since = now
        elif now - self._bypassed_since >= BACKLOG_FLUSH_SECONDS:
            self._bypassed_since = None
            self._groups.submit(()).cancel()  # it still runs; later flushes report any lost writes
        return False

    @property
    def _has_backlog(self) -> bool:
        return self._volume.unflushed.exceeds(BACKLOG_WRITES, BACKLOG_BYTES)

    async def _commit(self, group: Sequence[Writes]) -> list[VolumeError | None]:
        """Execute one group. Return the error of each member's own writes; an error of the flush is raised for all."""
        has_backlog, self._bypassed_since = self._has_backlog, None
        errors: list[VolumeError | None] = [None] * len(group)
        for index, writes in enumerate(group):
            try:
                for offset_bytes, data in writes:
                    await self._volume.write(offset_bytes, data)
            except VolumeError as error:
                errors[index] = error
        self._backlog_flushes += has_backlog
        try:
            await self._flush_disk()
        finally:
            self._backlog_flushes -= has_backlog
        return errors
