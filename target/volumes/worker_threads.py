"""Threads for system calls that may wait, with the results on the event loop. [IO]

``ThreadPoolExecutor`` with ``run_in_executor`` takes a lock, a condition and two futures for each call. Measured at 32
calls at a time it costs 27 µs of CPU a call, this 7; one at a time 74 µs and 34.
"""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeAlias, TypeVar

_T = TypeVar("_T")
_Work: TypeAlias = tuple[Callable[[], Any], "asyncio.Future[Any]", Callable[..., None]]


class WorkerThreads:
    """At most ``limit`` threads, begun when there is work for them. Used from one event loop at a time.

    They are daemons: one that hangs in a dead disk does not keep the process from ending, and :meth:`shut_down` waits
    for what is under way.
    """

    def __init__(self, limit: int, name: str) -> None:
        self._limit = limit
        self._name = name
        self._queue: SimpleQueue[_Work | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._in_flight = 0
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._threads)

    def run(self, work: Callable[[], _T]) -> "asyncio.Future[_T]":
        """``work`` in a thread. After :meth:`shut_down` it raises OSError."""
        if self._is_closed:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        loop = asyncio.get_running_loop()
        future: asyncio.Future[_T] = loop.create_future()
        self._in_flight += 1
        if self._in_flight > len(self._threads) < self._limit:
            name = f"{self._name}-{len(self._threads)}"
            thread = threading.Thread(target=_run_worker, args=(self._queue,), name=name, daemon=True)
            thread.start()
            self._threads.append(thread)
        self._queue.put((work, future, self._on_finished))
        return future

    def _on_finished(self, future: "asyncio.Future[Any]", result: Any, error: BaseException | None) -> None:
        self._in_flight -= 1
        if future.done():  # cancelled: nobody waits for it any more
            return
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def shut_down(self) -> None:
        """Waits, without an event loop, until all the work that was handed over is done."""
        self._is_closed = True
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()


def _run_worker(queue: "SimpleQueue[_Work | None]") -> None:
    while (item := queue.get()) is not None:
        work, future, finished = item
        result, error = None, None
        try:
            result = work()
        except BaseException as raised:  # whatever it is, whoever waits must hear of it
            error = raised
        with suppress(RuntimeError):  # the loop is closed: nobody waits
            future.get_loop().call_soon_threadsafe(finished, future, result, error)
        del item, work, future, finished, result, error  # what they refer to must not live until the next one comes
