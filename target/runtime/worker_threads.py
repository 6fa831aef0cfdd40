"""A lightweight thread pool for blocking system calls, with results delivered on the event loop. [IO]

``ThreadPoolExecutor`` with ``run_in_executor`` needs a lock, a condition and two futures per call. With 32 concurrent
calls it costs 27 µs of CPU time per call, and this pool 7 µs. With one call at a time, the costs are 74 and 34 µs.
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
    """A pool of at most ``limit`` threads, started on demand. Use from one event loop at a time.

    They are daemon threads, so one that hangs on a dead disk does not prevent the process from exiting.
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
        """Run ``work`` in a thread and return a future for its result. Raises OSError after :meth:`shut_down`."""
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
        if future.done():  # cancelled
            return
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def abandon(self) -> None:
        """Let the threads end after the submitted work, without waiting for them."""
        self._is_closed = True
        for _ in self._threads:
            self._queue.put(None)

    def shut_down(self) -> None:
        """Block until all submitted work is done, and stop the threads. Needs no event loop."""
        self.abandon()
        for thread in self._threads:
            thread.join()


class SharedWorkerThreads(WorkerThreads):
    """One user's share of ``pool``. Shutting it down waits only for that user's work, and leaves the pool running."""

    def __init__(self, pool: WorkerThreads) -> None:
        super().__init__(0, "")
        self._pool = pool
        self._unfinished: list[threading.Lock] = []  # each is held until its work has run

    def run(self, work: Callable[[], _T]) -> "asyncio.Future[_T]":
        def run_and_release() -> _T:
            try:
                return work()
            finally:
                self._unfinished.remove(lock)
                lock.release()

        if self._is_closed or self._pool._is_closed:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        lock = threading.Lock()
        lock.acquire()
        self._unfinished.append(lock)
        return self._pool.run(run_and_release)

    def shut_down(self) -> None:
        self._is_closed = True
        for lock in self._unfinished.copy():
            with lock:
                pass


def _run_worker(queue: "SimpleQueue[_Work | None]") -> None:
    while (item := queue.get()) is not None:
        work, future, finished = item
        result, error = None, None
        try:
            result = work()
        except BaseException as raised:  # pass every exception on to the waiter
            error = raised
        with suppress(RuntimeError):  # the loop is closed
            future.get_loop().call_soon_threadsafe(finished, future, result, error)
        del item, work, future, finished, result, error  # do not keep buffers alive while waiting for more work
