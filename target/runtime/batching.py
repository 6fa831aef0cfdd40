"""Batching of concurrent calls, so that they share one request, commit or flush (group commit). [C]"""

from asyncio import Future, Task, create_task, wait
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batcher(Generic[Item, Result]):
    """Passes the submitted items to ``execute`` in batches of at most ``limit``, and ``concurrency`` batches at a time.

    Items that are submitted in one event-loop iteration, or while no further batch may start, form one batch. An item
    never joins a batch that has started. ``execute`` returns one result per item; if it raises an exception, every
    caller of that batch gets it.
    """

    def __init__(
        self, execute: Callable[[Sequence[Item]], Awaitable[Sequence[Result]]], limit: int, concurrency: int = 1
    ) -> None:
        self._execute = execute
        self._limit = limit
        self._concurrency = concurrency
        self._queue: list[tuple[Item, Future[Result]]] = []  # one entry per caller whose batch has not started
        self._tasks: list[Task[None]] = []

    def submit(self, item: Item) -> "Future[Result]":
        """Return a future of the result for ``item``. The item is executed even if that future is cancelled."""
        result: Future[Result] = Future()
        self._tasks = tasks = [task for task in self._tasks if not task.done()]
        if not tasks or (not self._queue and len(tasks) < self._concurrency):
            tasks.append(create_task(self._run()))
        self._queue.append((item, result))
        return result

    async def stop(self) -> None:
        """Cancel the batches in flight and all waiting callers."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await wait(self._tasks)
        for _, result in self._queue:
            result.cancel()
        self._queue.clear()

    async def _run(self) -> None:
        while batch := self._queue[: self._limit]:
            del self._queue[: len(batch)]
            try:
                values = await self._execute([item for item, _ in batch])
                for (_, result), value in zip(batch, values, strict=True):
                    if not result.done():
                        result.set_result(value)
            except Exception as error:
                for _, result in batch:
                    if not result.done():
                        result.set_exception(error)
            except BaseException:
                for _, result in batch:
                    result.cancel()
                raise


def call_when_done(future: "Future[Result]", done: Callable[[Result | Exception], None]) -> None:
    """Call ``done`` with the result or exception of ``future``, outside any task, unless the future is cancelled."""
    future.add_done_callback(partial(_deliver, done))


def _deliver(done: Callable[[Result | Exception], None], future: "Future[Result]") -> None:
    if not future.cancelled():
        error = future.exception()
        done(error if isinstance(error, Exception) else future.result())
