"""Several things at a time: tasks that nobody waits for, and such as somebody waits for together. [C]"""

import logging
from asyncio import Task, gather
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

from storage_model.pair.record import PairRefused
from storage_model.volume import VolumeError

log = logging.getLogger("pairvol.pair")

COMMIT_TIMEOUT_SECONDS = 2.0
"""How long a request waits for its decision; shorter than the shim's deadline, longer than a slow fsync."""

T = TypeVar("T")
WaitWithTimeout = Callable[[Task[T], float], Awaitable[T]]
"""Waits for a task, but not longer than so many seconds: raises TimeoutError and leaves the task running."""


class BackgroundTasks:
    """A pair's own tasks: asyncio holds only weak references, and an error must not vanish with its task.

    A handful: requests are refused while one is being decided.
    """

    def __init__(self, about: str) -> None:
        self.label = about
        """The names of the pairs, for the log."""
        self._tasks: set[Task[Any]] = set()

    def add(self, task: Task[Any]) -> None:
        """Hold the task until it ends; log its error, unless that is a refusal, which its requester has been told."""
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, PairRefused):
            log.error("pair %s: %s", self.label, error if isinstance(error, VolumeError) else repr(error))

    async def stop(self) -> None:
        """Cancel them all, and wait until they have ended."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await gather(*tasks, return_exceptions=True)


async def gather_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Side by side; an error is raised when all have ended."""
    for ended in await gather(*coroutines, return_exceptions=True):
        if ended is not None:
            raise ended
