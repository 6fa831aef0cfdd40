"""Helpers for concurrent tasks: fire-and-forget tasks, and gathering that waits for every task. [C]"""

import logging
from asyncio import Task, gather
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

from storage_model.pair.record import PairRefused
from storage_model.volume import VolumeError

log = logging.getLogger("pairvol.pair")


T = TypeVar("T")
WaitWithTimeout = Callable[[Task[T], float], Awaitable[T]]
"""A function that awaits a task for at most the given seconds.

On timeout it raises TimeoutError and leaves the task running.
"""


class BackgroundTasks:
    """The set of running background tasks of one owner. It logs their failures.

    It also keeps the tasks from being garbage collected, because asyncio holds only weak references. The owner must
    limit their number.
    """

    def __init__(self, label: str) -> None:
        self.label = label
        """The prefix of the log lines, such as ``pair data0`` or ``witness``."""
        self._tasks: dict[Task[Any], None] = {}  # ordered, so that simulated runs are repeatable

    def __bool__(self) -> bool:
        """Return True while any task is running."""
        return not all(task.done() for task in self._tasks)

    def add(self, task: Task[Any]) -> None:
        """Keep the task until it ends, and log its exception. PairRefused is not logged: the requester receives it."""
        self._tasks[task] = None
        task.add_done_callback(self._on_done)

    def _on_done(self, task: Task[Any]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, PairRefused):
            log.error("%s: %s", self.label, error if isinstance(error, VolumeError) else repr(error))

    async def stop(self) -> None:
        """Cancel all tasks and wait for them to end."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await gather(*tasks, return_exceptions=True)


async def gather_all(coroutines: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run the coroutines concurrently and wait until all have ended, even if some fail.

    If any failed, raise the exception of the failed coroutine that comes first in ``coroutines``.
    """
    for error in await gather(*coroutines, return_exceptions=True):
        if isinstance(error, BaseException):
            raise error
