"""Group commit for a volume with a write cache: waiting flushes and FUA writes share one flush of the disk. [C]

A group first applies its FUA writes to the cache, and then flushes the whole cache. No command joins a group that has
started, because that flush may have passed over a write that completed later.

The writes of a group are unacknowledged (``unflushed_writes``), so a writeback error fails them and loses nothing.

Five policies decide when and where a flush runs:

1. *Empty flush.* If nothing has changed since the last flush, a plain flush does not go to the disk.
2. *Commit delay.* A group of FUA writes waits briefly for more of them (``commit_delay``). A plain flush never waits.
3. *Two groups* can be in flight, so that a write need not wait for the slow flush of another host.
4. *Flush on the event loop.* On a fast disk, the flush for FUA writes may block its callback, which saves two thread
   switches. A lone write then needs no group either (:meth:`SharedFlushes.commit_now`).
5. *Backlog bypass.* A flush takes as long as all unflushed data needs, which can be gigabytes. While there is such a
   backlog, FUA writes bypass the groups, and the volume makes each of them durable by itself.
"""

from asyncio import Future, create_task
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import chain
from operator import itemgetter, not_
from typing import Final, NamedTuple, Protocol

from storage_model.volume import Buffer, NotStarted, VolumeError, Writes
from target.runtime import eager
from target.runtime.background_tasks import RunningTasks
from target.runtime.batching import Batcher
from target.volumes.durability.commit_delay import CommitDelay
from target.volumes.durability.unflushed_writes import Range, UnflushedWrites

MAX_CONCURRENT_FLUSHES: Final = 2
MAX_GROUP_SIZE: Final = 1024
BACKLOG_WRITES: Final = 64
BACKLOG_BYTES: Final = 1 << 20
"""More unflushed writes or bytes than these are a backlog."""
BACKLOG_FLUSH_SECONDS: Final = 30.0
"""The time after which a backlog that FUA writes have been bypassing is flushed, because hosts may never flush it.

Linux has written most of the data by then (``vm.dirty_expire_centisecs``), but only a flush shows that.
"""
SHORT_FLUSH_SECONDS: Final = 0.002
"""The longest flush for which the round trip to a worker thread matters."""
_DATA: Final = itemgetter(1)
_LENGTH: Final = itemgetter(1)

type _Outcome = _Failure | Future[_Outcome] | None
"""The result of one command of a group: None, its error, or a future of it if a backlog dissolved the group."""


class _Failure(NamedTuple):
    error: VolumeError


class FlushableVolume(Protocol):
    """The volume whose flushes are shared."""

    unflushed: UnflushedWrites

    @property
    def is_writing(self) -> bool:
        """True while a write is in flight, even one that no coroutine awaits."""
        ...

    def write_now(self, writes: Writes) -> bool: ...

    async def write(self, offset_bytes: int, data: Buffer) -> None: ...

    async def write_through(self, offset_bytes: int, data: Buffer) -> None:
        """Write durably, without flushing other data."""
        ...


class SharedFlushes:
    """The flush groups of ``volume``.

    ``flush_disk`` makes all completed writes durable, and passes its first argument to ``end_flush``. Its calls may
    overlap. The second argument is True if the flush should block its callback instead of using a thread. That is only
    so while ``has_idle_time`` returns True.
    """

    def __init__(
        self,
        volume: FlushableVolume,
        flush_disk: Callable[[int, bool], Awaitable[None]],
        clock: Callable[[], float],
        has_idle_time: Callable[[], bool] = lambda: True,
    ) -> None:
        self._volume = volume
        self._flush_disk = flush_disk
        self._clock = clock
        self._has_idle_time = has_idle_time

        # A plain flush is an empty member of its group. FUA writes start in their own callback, because they may block.
        self._groups = Batcher(
            self._commit_group,
            MAX_GROUP_SIZE,
            MAX_CONCURRENT_FLUSHES,
            is_urgent=not_,
            needs_task=False,
            should_wait=self._should_wait,
        )
        self._delay = CommitDelay(clock)
        self._tasks = RunningTasks()

        self._running_flushes = 0
        self._running_backlog_flushes = 0
        self._bypassed_since: float | None = None

    async def commit(self, writes: Writes = ()) -> None:
        """Apply ``writes``, and make them and all writes that have completed durable. Raises VolumeError."""
        if writes:
            self._delay.on_submitted(sum(map(len, map(_DATA, writes))))
        elif self.skip_flush():
            return

        outcome: _Outcome = self._groups.submit(writes)
        while isinstance(outcome, Future):
            outcome = await outcome
        if outcome is not None:
            raise outcome.error

    def submit(self, writes: Writes, done: Callable[[Exception | None], None]) -> None:
        """Start :meth:`commit`, and pass None or its exception to ``done``."""
        eager.run(self.commit(writes), self._tasks, done)

    def skip_flush(self) -> bool:
        """Return True if a flush has nothing to do."""
        return not (self._running_flushes or self._volume.unflushed.needs_flush or self._volume.is_writing)

    def commit_now(self, writes: Writes) -> bool:
        """Implement ``Volume.commit_now``."""
        is_alone = len(writes) == 1 and self._delay.is_alone(len(writes[0][1])) and self.skip_flush()
        if not (is_alone and self._can_block()):
            return False
        is_durable = False

        async def write_and_flush() -> None:
            nonlocal is_durable
            try:
                with self._volume.unflushed.unacknowledged(_list_extents(writes)):
                    if not self._volume.write_now(writes):
                        raise NotStarted("the write would block")
                    await self._flush(can_block=True)  # even if the write has blocked: the caller cannot wait
            except VolumeError:
                return  # the caller repeats the write, which reports an error that persists
            is_durable = True

        eager.run(write_and_flush(), self._tasks)  # it suspends only to handle an error
        return is_durable

    def admit_fua_write(self) -> bool:
        """Return True if a FUA write should join a group, or False if it would wait for a backlog there."""
        if self._running_backlog_flushes:
            return False
        if not self._has_backlog():
            return True

        now = self._clock()
        if self._bypassed_since is None:
            self._bypassed_since = now
        elif now - self._bypassed_since >= BACKLOG_FLUSH_SECONDS:
            self._bypassed_since = None
            self._groups.submit(()).cancel()  # it still runs; later flushes report any lost writes
        return False

    def _has_backlog(self) -> bool:
        return self._volume.unflushed.exceeds(BACKLOG_WRITES, BACKLOG_BYTES)

    def _can_block(self) -> bool:
        return self._delay.flush_seconds < SHORT_FLUSH_SECONDS and self._has_idle_time()

    def _should_wait(self, group: Sequence[Writes]) -> bool:
        return self._delay.poll(can_wait=all(group) and len(group) < MAX_GROUP_SIZE)

    async def _commit_group(self, group: Sequence[Writes]) -> list[_Outcome]:
        """Make the writes of a group durable, and return the outcome of each member. A failed flush raises for all.

        Each member holds the FUA writes of one command or batch, and is empty for a plain flush.
        """
        if not any(group):
            await self._flush_only()
            return [None] * len(group)

        extents = _list_extents(chain.from_iterable(group))
        try:
            # A backlog may have built up while these writes were queued.
            if self._running_backlog_flushes or self._has_backlog():
                return [self._bypass(writes) for writes in group]

            self._bypassed_since = None
            with self._volume.unflushed.unacknowledged(extents):
                return await self._write_and_flush(group)
        finally:
            self._delay.on_completed(sum(map(_LENGTH, extents)))

    async def _write_and_flush(self, group: Sequence[Writes]) -> list[_Outcome]:
        volume = self._volume
        outcomes: list[_Outcome] = [None] * len(group)
        if not volume.write_now([*chain.from_iterable(group)]):
            for index, writes in enumerate(group):
                if writes and not volume.write_now(writes):
                    outcomes[index] = await _apply(writes, volume.write)

        await self._flush(can_block=self._can_block())
        return outcomes

    def _bypass(self, writes: Writes) -> _Outcome:
        """Start FUA writes without a flush, or pass a plain flush on to a later group."""
        return create_task(_apply(writes, self._volume.write_through)) if writes else self._groups.submit(())

    async def _flush_only(self) -> None:
        """Flush for a group without writes, which is the only kind that takes on a backlog."""
        has_backlog = self._has_backlog()
        self._bypassed_since = None
        self._running_backlog_flushes += has_backlog
        try:
            await self._flush(can_block=False)
        finally:
            self._running_backlog_flushes -= has_backlog

    async def _flush(self, *, can_block: bool) -> None:
        unflushed = self._volume.unflushed
        number = unflushed.begin_flush()
        if self._volume.is_writing:
            unflushed.require_flush()  # this flush may pass over that write, whose end is not recorded after an abort

        self._running_flushes += 1
        started = self._clock()
        try:
            await self._flush_disk(number, can_block)
        except BaseException:
            unflushed.require_flush()
            raise
        finally:
            self._running_flushes -= 1
        self._delay.flush_seconds = self._clock() - started


def _list_extents(writes: Iterable[tuple[int, Buffer]]) -> list[Range]:
    return [(offset_bytes, len(data)) for offset_bytes, data in writes]


async def _apply(writes: Writes, write: Callable[[int, Buffer], Awaitable[None]]) -> _Outcome:
    """Call ``write`` for each of ``writes`` in order, until one fails. Return its error, or None."""
    try:
        for offset_bytes, data in writes:
            await write(offset_bytes, data)
    except VolumeError as error:
        return _Failure(error)
    return None
