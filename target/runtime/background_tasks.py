"""Helpers for concurrent tasks: fire-and-forget tasks, and gathering that waits for every task. [C]"""

import logging
from asyncio import Task, gather
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from typing import Any

from storage_model.pair.record import PairRefused
from storage_model.volume import VolumeError

log = logging.getLogger("pairvol.pair")


type WaitWithTimeout[T] = Callable[[Task[T], float], Awaitable[T]]
"""A function that awaits a task for at most the given seconds.

On timeout it raises TimeoutError and leaves the task running.
"""
type Offload = Callable[[Callable[[], Any]], Awaitable[Any]]
"""A function that calls a CPU-bound function outside the event loop, and returns its result."""


async def run_inline[T](work: Callable[[], T]) -> T:
    """The ``Offload`` for an event loop that must not use threads, such as the simulator's."""
    return work()


class RunningTasks:
    """The tasks that an owner has started and that have not ended, oldest first. The owner must limit their number.

    It keeps them from being garbage collected, because asyncio holds only weak references. An exception goes to the
    code that awaits the task, or else to the event loop's exception handler.
    """

    def __init__(self) -> None:
        self._tasks: dict[Task[Any], None] = {}  # ordered, so that simulated runs are repeatable

    def __bool__(self) -> bool:
        """Return True while any task is running."""
        return not all(task.done() for task in self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[Task[Any]]:
        return iter(self._tasks)

    def add(self, task: Task[Any]) -> None:
        """Keep the task until it ends."""
        self._tasks[task] = None
        task.add_done_callback(self._on_done)

    def _on_done(self, task: Task[Any]) -> None:
        self._tasks.pop(task, None)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all tasks and wait for them to end."""
        self.cancel()
        await gather(*self._tasks, return_exceptions=True)


class BackgroundTasks(RunningTasks):
    """Running tasks whose failures are logged. PairRefused is not logged, because the requester receives it."""

    def __init__(self, label: str) -> None:
        super().__init__()
        self.label = label
        """The prefix of the log lines, such as ``pair data0`` or ``witness``."""

    def _on_done(self, task: Task[Any]) -> None:
        super()._on_done(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, PairRefused):
            log.error("%s: %s", self.label, error if isinstance(error, VolumeError) else repr(error))


async def gather_all(coroutines: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run the coroutines concurrently and wait until all have ended, even if some fail.

    If any failed, raise the exception of the failed coroutine that comes first in ``coroutines``.
    """
    for error in await gather(*coroutines, return_exceptions=True):
        if isinstance(error, BaseException):
            raise error
