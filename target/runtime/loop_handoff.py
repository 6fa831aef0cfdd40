"""Event-loop handoff: another thread takes over the loop while a callback is blocked in disk I/O. [IO]

A write to the page cache takes a few microseconds, and a round trip to a worker thread several times as long, so
callbacks write inline. But a frozen file system, a dead NFS server or a failed disk can block a write for minutes or
indefinitely, which would stall all other volumes, sessions and pairs.

A callback therefore registers each blocking call. If the call lasts too long, a monitor thread hands the loop to
another thread. When the call returns, the blocked thread waits to get the loop back, so only one callback runs at a
time. To the callback, this looks like an ``await``. Do not wrap such a write in ``asyncio.timeout``: Python 3.11 does
not undo a cancellation that the timeout issues during the handoff.

The handoff uses private names of asyncio, which are looked up only when they are used. ``handoff_check`` decides
whether this interpreter can run it. On any other event loop, volumes write in worker threads.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from selectors import BaseSelector
from typing import Any, Final, TypeAlias

HANDOFF_AFTER_SECONDS: Final = 0.004
"""The monitor's poll interval. A call that blocks longer triggers a handoff, within twice this time."""
_MAX_IDLE_POLLS: Final = 25
"""The number of polls without a blocking call after which the monitor sleeps until it is woken."""


BlockingCall: TypeAlias = tuple[object, float]
"""A blocking call in a loop callback: its owner, and its start time on the monotonic clock."""


def current_handoff() -> "Handoff | None":
    """Return the handoff of the running loop. If it has none, callbacks must not write to a disk."""
    loop = asyncio.get_running_loop()
    return loop.handoff if isinstance(loop, HandoffLoop) else None


def noop() -> None:
    """Do nothing. The default for :attr:`HandoffLoop.on_handoff`."""


_CURRENT_TASK_IS_PER_LOOP: Final = sys.version_info < (3, 14)
"""True before Python 3.14, which tracks the current task per thread instead of per loop."""


class _ReadyQueue(deque[asyncio.Handle]):
    """The loop's queue of callbacks, from which it takes every callback immediately before running it."""

    __slots__ = ("_loop", "blocked_callbacks")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self.blocked_callbacks = 0

    def popleft(self) -> asyncio.Handle:
        """Return the next callback, in a context that can be entered.

        A blocked callback stays inside its ``contextvars`` context, which no second thread can enter. Other callbacks
        may have the same one (those of the same transport, or of tasks that share it), and get a copy.
        """
        if not self:  # a resumed thread finishes its iteration, but other threads have already run its callbacks
            return asyncio.Handle(noop, (), self._loop)
        handle: Any = deque.popleft(self)
        if self.blocked_callbacks:
            try:
                handle._context.run(noop)
            except RuntimeError:
                handle._context = handle._context.copy()
        return handle  # type: ignore[no-any-return]


class _ParkedThread:
    """A thread that is suspended in the middle of a loop iteration until it is given the loop again."""

    __slots__ = ("_loop", "_task", "_wakeup")

    def __init__(self, loop: "HandoffLoop", task: asyncio.Task[Any] | None = None) -> None:
        self._loop = loop
        self._task = task  # the task that the thread was running
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    def wake(self) -> None:
        """Give the loop to the parked thread. The caller must stop running the loop."""
        self._wakeup.release()

    def wait(self) -> None:
        """Block until :meth:`wake` is called, then restore the thread's current task."""
        self._wakeup.acquire()
        if self._task is not None:
            asyncio.tasks._enter_task(self._loop, self._task)


class Handoff:
    """The handoff of one loop: its blocking calls, the thread that watches them, and the threads that take over."""

    def __init__(self, loop: "HandoffLoop") -> None:
        self.blocking_calls: list[BlockingCall] = []
        """A callback appends a new entry before a blocking call, and removes it afterwards. If the entry is gone, the
        callback calls :meth:`reacquire_loop`."""
        self.is_monitor_idle = True
        """True if the callback has to call :meth:`wake_monitor` after appending its entry."""
        self._loop = loop
        self._handed_off: dict[BlockingCall, asyncio.Task[Any] | None] = {}  # the task of each blocked callback
        self._spare_threads: list[_ParkedThread] = []
        self._unblocked_threads: SimpleQueue[_ParkedThread] = SimpleQueue()
        self._monitor_wakeup = threading.Event()
        self._monitor_thread: threading.Thread | None = None
        self._generator_hooks = sys.get_asyncgen_hooks()

    def wake_monitor(self) -> None:
        """Start or wake the thread that watches blocking calls."""
        if self._monitor_thread is None:
            self._generator_hooks = sys.get_asyncgen_hooks()
            self._monitor_thread = threading.Thread(target=self._run_monitor, name="disk-watch", daemon=True)
            self._monitor_thread.start()
        self._monitor_wakeup.set()

    def _run_monitor(self) -> None:
        idle_polls = _MAX_IDLE_POLLS
        while True:
            if idle_polls == _MAX_IDLE_POLLS:
                self.is_monitor_idle = True
                if not self.blocking_calls:  # a call may have been registered before the idle flag was set
                    self._monitor_wakeup.wait()
                self._monitor_wakeup.clear()
                self.is_monitor_idle, idle_polls = False, 0
            time.sleep(HANDOFF_AFTER_SECONDS)
            idle_polls += 1
            for call in list(self.blocking_calls):
                idle_polls = 0
                if time.monotonic() - call[1] > HANDOFF_AFTER_SECONDS:
                    self.hand_off(call)

    def hand_off(self, call: BlockingCall) -> None:
        """Hand the loop to another thread, unless the blocking call has returned."""
        task = asyncio.current_task(self._loop) if _CURRENT_TASK_IS_PER_LOOP else None
        self._handed_off[call] = task
        try:
            self.blocking_calls.remove(call)
        except ValueError:  # the call has returned
            del self._handed_off[call]
            return
        # No thread runs the loop at this point.
        if task is not None:  # asyncio refuses to enter another task while this one is current
            asyncio.tasks._leave_task(self._loop, task)
        self._loop.prepare_handoff()
        if self._spare_threads:
            self._spare_threads.pop().wake()
        else:
            threading.Thread(target=self._run_loop, name="event-loop", daemon=True).start()

    def reacquire_loop(self, call: BlockingCall) -> None:
        """Wait until the loop is handed back to the calling thread."""
        parked = _ParkedThread(self._loop, self._handed_off.pop(call))
        self._unblocked_threads.put(parked)
        self._loop.call_soon_threadsafe(self._hand_back)
        parked.wait()
        self._loop.finish_handoff()

    def _hand_back(self) -> None:
        """Give the loop back to a thread whose blocking call has returned, and park the calling thread as a spare."""
        if not self._unblocked_threads.empty():
            spare = _ParkedThread(self._loop)
            self._spare_threads.append(spare)
            self._unblocked_threads.get().wake()
            spare.wait()

    def _run_loop(self) -> None:
        asyncio.events._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        self._loop.run_until_stopped()
        # run_forever must return in its original thread, which is either a spare or still blocked in I/O.
        (self._spare_threads.pop() if self._spare_threads else self._unblocked_threads.get()).wake()


class HandoffLoop(asyncio.SelectorEventLoop):
    """A selector event loop with the handoff. Not for asyncio's debug mode, which insists on one thread."""

    _ready: _ReadyQueue
    _stopping: bool
    _run_once: Callable[[], None]

    def __init__(self, selector: BaseSelector | None = None) -> None:
        super().__init__(selector)
        self._ready = _ReadyQueue(self)
        self.handoff = Handoff(self)
        self.on_handoff: Callable[[], None] = noop
        """The remaining work of the callback that makes a blocking call. Runs first in the thread that takes over."""

    @property
    def ready_count(self) -> int:
        """The number of callbacks that are ready to run."""
        return len(self._ready)

    def prepare_handoff(self) -> None:
        """Count a blocked callback, and schedule :attr:`on_handoff` ahead of all other ready callbacks."""
        self._ready.blocked_callbacks += 1
        self._ready.appendleft(asyncio.Handle(self.on_handoff, (), self))

    def finish_handoff(self) -> None:
        """Record that a blocked callback runs again."""
        self._ready.blocked_callbacks -= 1

    def run_until_stopped(self) -> None:
        """Run loop iterations in a takeover thread until the loop is stopped."""
        while not self._stopping:
            self._run_once()
