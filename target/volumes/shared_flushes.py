"""Group commit for a volume with a write cache: waiting flushes and FUA writes share one flush of the disk. [C]

A group first applies its FUA writes to the cache, and then flushes the whole cache. No command joins a group that has
started, because that flush may have passed over a write that completed later.

A flush takes as long as all unflushed data needs, which can be gigabytes. While there is such a *backlog* of ordinary
writes, FUA writes bypass the groups, and the volume makes each of them durable by itself. That includes FUA
writes that were queued before the backlog built up, because their timeout is shorter than that of a flush.

A plain flush starts at once. A group with FUA writes runs in a task, because the disk may block those writes.
"""

from asyncio import Future, create_task
from collections.abc import Awaitable, Callable, Sequence
from operator import not_
from typing import Final, NamedTuple, Protocol, TypeAlias

from storage_model.volume import Buffer, VolumeError, Writes
from target.runtime import eager
from target.runtime.background_tasks import RunningTasks
from target.runtime.batching import Batcher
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

_Outcome: TypeAlias = "_Failure | Future[_Outcome] | None"
"""The result of one command of a group: None, its error, or a future of it if a backlog dissolved the group."""


class _Failure(NamedTuple):
    error: VolumeError


class FlushableVolume(Protocol):
    """The volume whose flushes are shared."""

    unflushed: UnflushedWrites

    async def write(self, offset_bytes: int, data: Buffer) -> None: ...

    async def write_through(self, offset_bytes: int, data: Buffer) -> None:
        """Write durably, without flushing other data."""
        ...


class SharedFlushes:
    """The flush groups of ``volume``. ``flush_disk`` makes all completed writes durable; its calls may overlap."""

    def __init__(
        self, volume: FlushableVolume, flush_disk: Callable[[], Awaitable[None]], clock: Callable[[], float]
    ) -> None:
        self._volume = volume
        self._flush_disk = flush_disk
        self._clock = clock
        self._groups = Batcher(self._commit, MAX_GROUP_SIZE, MAX_CONCURRENT_FLUSHES, is_urgent=not_)
        self._tasks = RunningTasks()
        self._backlog_flushes = 0  # in flight
        self._bypassed_since: float | None = None

    async def commit(self, writes: Writes = ()) -> None:
        """Apply ``writes``, and make them and all writes that have completed durable. Raises VolumeError."""
        outcome: _Outcome = self._groups.submit(writes)
        while isinstance(outcome, Future):
            outcome = await outcome
        if outcome is not None:
            raise outcome.error

    def submit(self, writes: Writes, done: Callable[[Exception | None], None]) -> None:
        """Start :meth:`commit`, and pass None or its exception to ``done``."""
        eager.run(self.commit(writes), self._tasks, done)

    def admit_fua_write(self) -> bool:
        """Return True if a FUA write should join a group, or False if it would wait for a backlog there."""
        if self._backlog_flushes:
            return False
        if not self._volume.unflushed.exceeds(BACKLOG_WRITES, BACKLOG_BYTES):
            return True
        now = self._clock()
        if self._bypassed_since is None:
            self._bypassed_since = now
        elif now - self._bypassed_since >= BACKLOG_FLUSH_SECONDS:
            self._bypassed_since = None
            self._groups.submit(()).cancel()  # it still runs; later flushes report any lost writes
        return False

    async def _commit(self, group: Sequence[Writes]) -> list[_Outcome]:
        """Execute one group. Return the error of each member's own writes; an error of the flush is raised for all."""
        volume = self._volume
        has_backlog = self._volume.unflushed.exceeds(BACKLOG_WRITES, BACKLOG_BYTES)
        if (has_backlog or self._backlog_flushes) and any(group):
            return [
                create_task(_apply(each, volume.write_through)) if each else self._groups.submit(()) for each in group
            ]
        self._bypassed_since = None
        errors: list[_Outcome] = [None] * len(group)
        if any(group):
            errors = [await _apply(writes, volume.write) for writes in group]
        self._backlog_flushes += has_backlog
        try:
            await self._flush_disk()
        finally:
            self._backlog_flushes -= has_backlog
        return errors


async def _apply(writes: Writes, write: Callable[[int, Buffer], Awaitable[None]]) -> _Outcome:
    """Call ``write`` for each of ``writes`` in order, until one fails. Return its error, or None."""
    try:
        for offset_bytes, data in writes:
            await write(offset_bytes, data)
    except VolumeError as error:
        return _Failure(error)
    return None
