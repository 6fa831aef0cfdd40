"""Lightweight thread pools for blocking system calls, with results delivered on the event loop. [IO]

All users of one disk share a pool, so the number of threads does not grow with the number of volumes, and a hung disk
occupies only its own threads. Each user has a limit within the pool, and users with more work take turns.

``ThreadPoolExecutor`` with ``run_in_executor`` needs a condition and two futures per call. It therefore costs several
times as much CPU time as this pool.
"""

import asyncio
import errno
import os
import threading
from collections import deque
from collections.abc import Callable, Hashable
from queue import Empty, SimpleQueue
from typing import Any
from weakref import WeakSet

from target.runtime.eager import EagerFuture

THREADS_PER_DISK = 16
_IDLE_SECONDS = 10.0
"""How long a thread waits for work before it ends."""

type _Call = tuple[WorkerThreads, Callable[[], Any], EagerFuture[Any], asyncio.AbstractEventLoop]


class WorkerThreads:
    """One user's access to worker threads: at most ``limit`` of its calls run at once, and they start in order.

    Users with the same ``disk`` share the threads. Without a disk, the user has threads of its own. They are daemon
    threads, so one that hangs on a dead disk does not prevent the process from exiting.
    """

    def __init__(self, limit: int, name: str, disk: Hashable = None) -> None:
        self._limit = limit
        self._pool = _Pool(limit, name) if disk is None else _pools.setdefault(disk, _Pool(THREADS_PER_DISK, name))
        self._backlog: deque[_Call] = deque()  # the calls over the limit
        self._unfinished = 0
        self._is_closed = False
        self._drained = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None  # that of the latest call
        with self._pool.lock:
            self._pool.users.add(self)

    def __len__(self) -> int:
        """Return the number of threads in the pool."""
        return len(self._pool.threads)

    def run[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run ``work`` in a thread and return a future for its result.

        Raises OSError after :meth:`shut_down`, and if no thread can be started.
        """
        self._loop = loop = asyncio.get_running_loop()
        future: EagerFuture[T] = EagerFuture(loop=loop)
        pool = self._pool
        call = (self, work, future, loop)

        with pool.lock:
            if self._is_closed:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))

            if self._unfinished >= self._limit:
                self._backlog.append(call)  # a worker queues it when one of this user's calls ends
            else:
                if pool.load >= len(pool.threads) < pool.limit:  # all threads are busy, and the pool may grow
                    pool.start_thread()
                pool.load += 1
                pool.queue.put(call)
            self._unfinished += 1
        return future

    def abandon(self) -> None:
        """Reject further work, without waiting for the submitted work."""
        with self._pool.lock:
            self._is_closed = True
            if not self._unfinished:
                self._on_drained()

    def shut_down(self) -> None:
        """Block until this user's work is done, and stop the threads unless others use them. Needs no event loop."""
        self.abandon()
        self._drained.wait()
        for thread in self._pool.stopped:
            thread.join()

    def _on_drained(self) -> None:
        self._pool.users.discard(self)
        if all(user._loop is None or user._loop.is_closed() for user in self._pool.users):
            self._pool.stop_if_idle()
        self._drained.set()


class _Pool:
    """At most ``limit`` threads, started on demand. ``lock`` guards the pool and its users; callers must hold it."""

    def __init__(self, limit: int, name: str) -> None:
        self.limit = limit
        self._name = name
        self.lock = threading.Lock()
        self.queue: SimpleQueue[_Call | None] = SimpleQueue()
        self.load = 0  # the calls that are queued or running
        self.users: WeakSet[WorkerThreads] = WeakSet()
        self.threads: list[threading.Thread] = []
        self.stopped: list[threading.Thread] = []

    def start_thread(self) -> None:
        """Add a thread if the system allows it. Raises OSError if the pool is left without any."""
        name = f"{self._name}-{len(self.threads)}"
        thread = threading.Thread(target=self._run_worker, args=(self.queue, self.threads), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            if not self.threads:
                raise OSError(errno.EAGAIN, f"{error}; check the process's limits on tasks and memory") from None
        else:
            self.threads.append(thread)

    def stop_if_idle(self) -> None:
        if self.threads and not self.load:
            for _ in self.threads:
                self.queue.put(None)
            self.stopped = self.threads
            self.threads = []
            self.queue = SimpleQueue()

    def _run_worker(self, queue: SimpleQueue[_Call | None], threads: list[threading.Thread]) -> None:
        """Execute queued calls, and send their results to the event loop, until this thread is idle or receives None.

        ``queue`` and ``threads`` are arguments because :meth:`stop_if_idle` gives the pool new ones.
        """
        while True:
            try:
                call = queue.get(timeout=_IDLE_SECONDS)
            except Empty:
                with self.lock:
                    # A call may have been queued since the timeout, so end only if the other threads suffice.
                    if threads is self.threads and self.load < len(threads):
                        threads.remove(threading.current_thread())
                        return
                continue
            if call is None:
                return

            user, work, future, loop = call
            try:
                result = work()
            except BaseException as error:  # pass every exception on to the waiter
                result = error

            # Count this thread as free before sending the result, so that the waiter's next call starts no new thread.
            with self.lock:
                self.load -= 1
            try:  # noqa: SIM105  # suppress() would add three Python calls to every flush
                loop.call_soon_threadsafe(future.complete, result)
            except RuntimeError:  # the loop is closed
                pass

            # ``user`` is the WorkerThreads that made the call. Its next call is released only after the result was
            # sent, so that its results arrive in order if it runs one call at a time.
            with self.lock:
                user._unfinished -= 1
                if user._backlog:
                    # The user's next call goes to the end of the queue, so that the users of a disk take turns.
                    if self.load >= len(self.threads) < self.limit:  # all threads are busy, and the pool may grow
                        self.start_thread()
                    self.load += 1
                    self.queue.put(user._backlog.popleft())
                elif user._is_closed and not user._unfinished:
                    user._on_drained()
            del call, user, work, future, loop, result  # do not keep buffers alive while waiting for more work


_pools: dict[Hashable, _Pool] = {}
os.register_at_fork(after_in_child=_pools.clear)
