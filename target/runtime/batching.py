"""Batching of concurrent calls, so that many pairs share one request or one commit. [C]"""

from asyncio import Future, Task, create_task, wait
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batcher(Generic[Item, Result]):
    """Passes the submitted items to ``execute`` in batches of at most ``limit``, one batch at a time.

    Items that are submitted in one event-loop iteration, or while a batch is executing, form one batch. ``execute``
    returns one result per item; if it raises an exception, every caller of that batch gets it.
    """

    def __init__(self, execute: Callable[[Sequence[Item]], Awaitable[Sequence[Result]]], limit: int) -> None:
        self._execute = execute
        self._limit = limit
        self._queue: list[tuple[Item, Future[Result]]] = []  # one entry per waiting caller
        self._task: Task[None] | None = None

    async def submit(self, item: Item) -> Result:
        """Return the result for ``item``. The item is executed even if the caller is cancelled."""
        result: Future[Result] = Future()
        self._queue.append((item, result))
        if self._task is None or self._task.done():
            self._task = create_task(self._run())
        return await result

    async def stop(self) -> None:
        """Cancel the batch in flight and all waiting callers."""
        if self._task is not None:
            self._task.cancel()
            await wait([self._task])
        for _, result in self._queue:
            result.cancel()
        self._queue.clear()

    async def _run(self) -> None:
        while batch := self._queue[: self._limit]:
            try:
                values = await self._execute([item for item, _ in batch])
                for (_, result), value in zip(batch, values, strict=True):
                    if not result.done():
                        result.set_result(value)
            except Exception as error:
                for _, result in batch:
                    if not result.done():
                        result.set_exception(error)
            del self._queue[: len(batch)]
