"""Batching of concurrent calls, so that they share one request, commit or flush (group commit). [C]"""

from asyncio import Future, create_task
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from target.runtime import eager
from target.runtime.background_tasks import RunningTasks
from target.runtime.eager import EagerFuture


class Batcher[Item, Result]:
    """Passes the submitted items to ``execute`` in batches of at most ``limit``, and ``concurrency`` batches at a time.

    Items that are submitted in one event-loop iteration, or while no further batch may start, form one batch. An item
    never joins a batch that has started. ``execute`` returns one result per item; if it raises an exception, every
    caller of that batch gets it.

    ``is_urgent`` selects the items that are executed eagerly (``eager.run``). Such an item does not wait for the end of
    the iteration if no batch is running and the last one had a single item, because nothing is likely to join it.
    If ``needs_task`` is false, the other batches are executed eagerly too, but from a callback of their own.
    Such a batch collects items for further iterations while ``should_wait`` returns True for those that it has.
    """

    def __init__(
        self,
        execute: Callable[[Sequence[Item]], Coroutine[Any, Any, Sequence[Result]]],
        limit: int,
        concurrency: int = 1,
        is_urgent: Callable[[Item], bool] = lambda item: False,
        *,
        needs_task: bool = True,
        should_wait: Callable[[Sequence[Item]], bool] = lambda items: False,
    ) -> None:
        self._execute = execute
        self._limit = limit
        self._concurrency = concurrency
        self._is_urgent = is_urgent
        self._needs_task = needs_task
        self._should_wait = should_wait

        self._items: list[Item] = []  # those whose batch has not started
        self._waiting: list[EagerFuture[Result]] = []  # their results
        self._running: list[list[EagerFuture[Result]]] = []  # the results of each batch; empty while it collects items
        self._was_alone = False  # the last batch had a single item
        self._tasks = RunningTasks()

    def submit(self, item: Item) -> Future[Result]:
        """Return a future of the result for ``item``. The item is executed even if that future is cancelled."""
        result: EagerFuture[Result] = EagerFuture()
        if self._was_alone and not (self._running or self._items) and self._is_urgent(item):
            self._running.append(results := [result])
            eager.run(self._execute([item]), self._tasks, partial(self._finish, results))
            return result
        self._items.append(item)
        self._waiting.append(result)
        if len(self._items) == 1 and len(self._running) < self._concurrency:
            self._start(at_once=False)
        return result

    async def stop(self) -> None:
        """Cancel the batches in flight and all waiting callers."""
        await self._tasks.stop()
        for results in (*self._running, self._waiting):
            for result in results:
                result.cancel()
        self._items = []
        self._waiting = []
        self._running = []

    def _start(self, *, at_once: bool) -> None:
        results: list[EagerFuture[Result]] = []
        self._running.append(results)
        if at_once:
            self._run_eagerly(results)
        elif self._needs_task:
            self._tasks.add(create_task(self._run_in_task(results)))
        else:
            eager.call_soon(partial(self._collect, results))

    def _collect(self, results: list[EagerFuture[Result]]) -> None:
        if self._should_wait(self._items):
            eager.call_soon(partial(self._collect, results))
        else:
            self._run_eagerly(results)

    def _run_eagerly(self, results: list[EagerFuture[Result]]) -> None:
        if results in self._running:  # not stopped
            eager.run(self._take(results), self._tasks, partial(self._finish, results))

    def _take(self, results: list[EagerFuture[Result]]) -> Coroutine[Any, Any, Sequence[Result]]:
        """Move the futures of the next batch to ``results``, and return the coroutine that executes it."""
        items = self._items[: self._limit]
        self._items = self._items[self._limit :]
        results += self._waiting[: self._limit]
        del self._waiting[: self._limit]
        self._was_alone = len(items) == 1
        return self._execute(items)

    async def _run_in_task(self, results: list[EagerFuture[Result]]) -> None:
        await eager.report(self._take(results), partial(self._finish, results))

    def _finish(self, results: list[EagerFuture[Result]], values: Sequence[Result] | Exception) -> None:
        if results not in self._running:  # stopped
            return
        self._running.remove(results)
        if self._items and all(self._running):  # no other batch is about to take them
            self._start(at_once=all(map(self._is_urgent, self._items)))
        for index, result in enumerate(results):
            result.complete(values if isinstance(values, Exception) else values[index])
