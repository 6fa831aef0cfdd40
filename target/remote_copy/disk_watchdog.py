"""The local volume of a half, and what becomes of its commands when the disk does not answer. [C]

A frozen file system or a dead NFS server may hold a system call up for ever. Nobody has to wait for that where the
other half has all data: what is under way is given up, and this half counts as failed. It may still land, whenever the
disk goes on. So nothing else is read or written here before all of it has ended, and what it may change is marked.
"""

import logging
from asyncio import Future, Task, create_task
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from storage_model.pair.timeouts import DISK_FLUSH_TIMEOUT_TICKS, DISK_IO_TIMEOUT_TICKS
from storage_model.volume import Buffer, Extent, InTransition, Volume
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.pair")


T = TypeVar("T")


class DiskStalled(InTransition):
    """The disk does not answer: the host has to try again, as the other half takes the place of this one."""


class WatchedIo:
    """Something that the disk has to do before the beat ``until``; ``give_up`` is called if it does not."""

    __slots__ = ("deadline_tick", "has_timed_out", "on_timeout")

    def __init__(self, until: int, give_up: Callable[[DiskStalled], None]) -> None:
        self.deadline_tick = until
        self.on_timeout = give_up
        self.has_timed_out = False


class DiskWatchdog:
    """Without ``watched`` it is ``volume``, and no more.

    ``may_fail`` says whether the pair can do without this half at this moment; ``failed`` has it do so.
    """

    def __init__(
        self,
        name: str,
        volume: Volume,
        may_fail: Callable[[], bool],
        failed: Callable[[DiskStalled], Coroutine[Any, Any, None]],
        on_recovered: Callable[[], None] = lambda: None,
        *,
        watched: bool,
    ) -> None:
        self.on_recovered = on_recovered
        """Called when a disk that was given up has ended all that it had."""
        self._name = name
        self._volume = volume
        self._can_fail_over = may_fail
        self._on_stalled = failed
        self._is_enabled = watched
        self._tasks = BackgroundTasks(name)
        self._operations: set[Task[Any]] = set()
        self._ticks = 0
        self._in_flight: set[WatchedIo] = set()
        self._timed_out_count = 0  # so many were given up, and have not ended

    @property
    def is_stalled(self) -> bool:
        """True while something may yet land that was given up."""
        return self._timed_out_count > 0

    def check_not_stalled(self) -> None:
        """Raises DiskHangs while :attr:`is_stalled`."""
        if self._timed_out_count:
            raise DiskStalled("the disk does not answer")

    def begin_io(self, give_up: Callable[[DiskStalled], None], patience: int = DISK_IO_TIMEOUT_TICKS) -> WatchedIo:
        """Something goes to the disk, which does not hang; :meth:`leave` when it has ended."""
        visit = WatchedIo(self._ticks + patience, give_up)
        self._in_flight.add(visit)
        return visit

    def end_io(self, visit: WatchedIo) -> None:
        """It has ended, however it did."""
        if not visit.has_timed_out:
            self._in_flight.remove(visit)
            return
        self._timed_out_count -= 1
        if not self._timed_out_count:
            log.warning("pair %s: the disk here answers again", self._name)
            self.on_recovered()

    def tick(self) -> None:
        """Half a second has passed. Counted and not measured: a machine that was paused has not waited for its disk."""
        self._ticks += 1
        if not any(visit.deadline_tick < self._ticks for visit in self._in_flight) or not self._can_fail_over():
            return
        log.error("pair %s: the disk here does not answer: the pair goes on without it", self._name)
        error = DiskStalled("the disk does not answer")
        visits, self._in_flight = self._in_flight, set()
        self._timed_out_count += len(visits)
        self._tasks.add(create_task(self._on_stalled(error)))
        for visit in visits:
            visit.has_timed_out = True
            visit.on_timeout(error)

    def read(self, offset_bytes: int, length_bytes: int) -> Awaitable[Buffer]:
        """See ``Volume``; this and the others raise DiskHangs as well."""
        return self._run_with_timeout(self._volume.read(offset_bytes, length_bytes))

    def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> Awaitable[None]:
        """See ``Volume``."""
        return self._run_with_timeout(self._volume.write(offset_bytes, data, fua=fua))

    def flush(self) -> Awaitable[None]:
        """See ``Volume``."""
        return self._run_with_timeout(self._volume.flush(), DISK_FLUSH_TIMEOUT_TICKS)

    def unmap(self, offset_bytes: int, length_bytes: int) -> Awaitable[None]:
        """See ``Volume``."""
        return self._run_with_timeout(self._volume.unmap(offset_bytes, length_bytes))

    def block_status(self, offset_bytes: int, length_bytes: int) -> Awaitable[Sequence[Extent]]:
        """See ``Volume``."""
        return self._run_with_timeout(self._volume.block_status(offset_bytes, length_bytes))

    def _run_with_timeout(
        self, operation: Coroutine[Any, Any, T], patience: int = DISK_IO_TIMEOUT_TICKS
    ) -> Awaitable[T]:
        if not self._is_enabled:
            return operation
        result: Future[T] = Future()
        if self._timed_out_count:
            operation.close()
            result.set_exception(DiskStalled("the disk does not answer"))
            return result
        visit = self.begin_io(partial(_fail_future, result), patience)
        task = create_task(operation)  # of its own: the disk may hold up whoever runs it
        self._operations.add(task)
        task.add_done_callback(partial(self._on_io_done, visit, result))
        return result

    def _on_io_done(self, visit: WatchedIo, result: "Future[T]", task: Task[T]) -> None:
        self._operations.remove(task)
        self.end_io(visit)
        if task.cancelled():  # as the array ends
            result.cancel()
        elif error := task.exception():
            _fail_future(result, error)
        elif not result.done():
            result.set_result(task.result())


def _fail_future(result: "Future[Any]", error: BaseException) -> None:
    if not result.done():  # who has waited may have given up
        result.set_exception(error)
