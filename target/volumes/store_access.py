"""The only way in which the array, its health monitor and its commands reach the path of a backing store. [IO]

On a hung mount, such as that of a dead NFS server, even stat(2) never returns and cannot be interrupted. Each call
therefore gets a thread of its own, and its caller waits only until a deadline. While a thread is overdue, further calls
for its file, or for its directory if that is what hangs, fail at once and start no thread.

The limit is for the process, because a stuck thread outlives its array. ``tests/test_architecture.py`` checks that no
coroutine above the volumes calls the file system in another way.
"""

import asyncio
import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from storage_model.errors import UserError

QUERY_TIMEOUT_SECONDS = 3.0
CHANGE_TIMEOUT_SECONDS = 30.0
"""The deadline for work that syncs or frees data, which takes long on a busy disk."""
MAX_THREADS = 256


class StoreUnresponsive(UserError):
    """A file system call has not returned in time. It may still take effect later."""


@dataclass(eq=False, slots=True)
class _Call:
    """A running thread. ``deadline`` is a monotonic time."""

    path: Path
    deadline: float
    has_reached_directory: bool = False

    def blocks(self, path: Path) -> bool:
        """Return True if a call for ``path`` would wait for the same disk as this one, which is overdue."""
        is_same_place = path == self.path if self.has_reached_directory else path.parent == self.path.parent
        return is_same_place and monotonic() >= self.deadline


_calls: set[_Call] = set()


async def access_store[T](
    path: Path,
    work: Callable[[], T],
    timeout_seconds: float | None = QUERY_TIMEOUT_SECONDS,
    *,
    discard: Callable[[T], object] = lambda result: None,
) -> T:
    """Run ``work``, which uses the file system of ``path``, in a thread. Return its result or raise its exception.

    Raises StoreUnresponsive after ``timeout_seconds``. None is for work whose duration depends on the amount of data.
    If the caller has stopped waiting, the thread passes the result to ``discard``, which may block.
    """
    running = _calls.copy()
    if len(running) >= MAX_THREADS:
        raise StoreUnresponsive(f"{path}: {MAX_THREADS} calls are waiting for disks", fix="repair the hung mounts")

    # Fail at once if an earlier call for this place is overdue, because another thread would hang too.
    if not any(each.blocks(path) for each in running):
        call = _Call(path, math.inf if timeout_seconds is None else monotonic() + timeout_seconds)
        outcome: Future[T] = Future()
        result = asyncio.wrap_future(outcome)
        _calls.add(call)
        try:
            threading.Thread(target=_run, args=(call, work, outcome, discard), name="store-access", daemon=True).start()
        except RuntimeError:  # too many threads; the call would count as hung for ever
            _calls.discard(call)
            raise

        try:
            await asyncio.wait([result], timeout=timeout_seconds)
        except asyncio.CancelledError:
            outcome.cancel()
            raise
        if not outcome.cancel():  # it cannot be cancelled once the thread has a result
            return await result

    raise StoreUnresponsive(f"{path}: its disk does not respond", fix="check the disk or the server of its mount")


def _run[T](call: _Call, work: Callable[[], T], outcome: Future[T], discard: Callable[[T], object]) -> None:
    """Run ``work`` in the thread of ``call``. Its result goes to ``outcome``, or to ``discard`` if nobody waits."""
    try:
        try:
            # Probe the directory first, to tell a hung mount from one hung file.
            with suppress(OSError, ValueError):  # ``work`` reports a bad path better
                os.statvfs(call.path.parent)  # unlike stat(2), this is never served from a cache
            call.has_reached_directory = True

            if outcome.cancelled():  # a change must not begin after its command has reported the failure
                return
            result = work()
        finally:
            _calls.discard(call)
    except BaseException as error:  # pass every exception on to the waiter
        if outcome.set_running_or_notify_cancel():
            outcome.set_exception(error)
    else:
        if outcome.set_running_or_notify_cancel():
            outcome.set_result(result)
        else:
            discard(result)
