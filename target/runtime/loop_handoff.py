"""An event loop with which another thread goes on while a disk holds up the one that runs it. [IO]

A write into the page cache takes a few microseconds, a thread's round trip several times that: so callbacks of the loop
write themselves. But a frozen file system, a dead NFS server or a broken disk holds whoever writes to it, for minutes
or for good, and with the loop all other volumes, sessions and pairs would stand still.

So a callback says when it is at a disk. If it is still there a moment later, another thread takes the loop over. What
was held up goes on in its own thread when the disk has answered and the loop lets it: as ever, one callback runs at a
time. For its code it is as if it had awaited something there; but Python 3.11 does not undo what ``asyncio.timeout``
has cancelled meanwhile, so that nobody puts one around a write.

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
"""Whoever is at a disk for longer is relieved, within twice the time."""
_MAX_IDLE_POLLS: Final = 25
"""After so many without anybody at a disk nobody looks, until somebody is there again."""


BlockingCall: TypeAlias = tuple[object, float]
"""Who is at a disk in a callback of the loop, and since when, of the monotonic clock."""


def current_handoff() -> "Handoff | None":
    """Return the handoff of the running loop. If it has none, callbacks must not write to a disk."""
    loop = asyncio.get_running_loop()
    return loop.handoff if isinstance(loop, HandoffLoop) else None


def noop() -> None:
    """The :attr:`HandoffLoop.rest` of who has none."""


_CURRENT_TASK_IS_PER_LOOP: Final = sys.version_info < (3, 14)
"""Later ones know the current task of each thread."""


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
        if not self:  # a resumed thread finishes its iteration, whose callbacks other threads have run meanwhile
            return asyncio.Handle(noop, (), self._loop)
        handle: Any = deque.popleft(self)
        if self.blocked_callbacks:
            try:
                handle._context.run(noop)
            except RuntimeError:
                handle._context = handle._context.copy()
        return handle  # type: ignore[no-any-return]


class _ParkedThread:
    """One that is in the middle of a turn of the loop, and waits to go on with it."""

    __slots__ = ("_loop", "_task", "_wakeup")

    def __init__(self, loop: "HandoffLoop", task: asyncio.Task[Any] | None = None) -> None:
        self._loop = loop
        self._task = task  # in the middle of which it is
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    def wake(self) -> None:
        """It runs the loop from now on, and nobody else."""
        self._wakeup.release()

    def wait(self) -> None:
        """Until it is called."""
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
        """True if the callback has to call :meth:`watch` after appending its entry."""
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
        in_vain = _MAX_IDLE_POLLS
        while True:
            if in_vain == _MAX_IDLE_POLLS:
                self.is_monitor_idle = True
                if not self.blocking_calls:  # else it may have come before it could know
                    self._monitor_wakeup.wait()
                self._monitor_wakeup.clear()
                self.is_monitor_idle, in_vain = False, 0
            time.sleep(HANDOFF_AFTER_SECONDS)
            in_vain += 1
            for visit in list(self.blocking_calls):
                in_vain = 0
                if time.monotonic() - visit[1] > HANDOFF_AFTER_SECONDS:
                    self.hand_off(visit)

    def hand_off(self, visit: BlockingCall) -> None:
        """Hand the loop to another thread, unless the blocking call has returned."""
        task = asyncio.current_task(self._loop) if _CURRENT_TASK_IS_PER_LOOP else None
        self._handed_off[visit] = task
        try:
            self.blocking_calls.remove(visit)
        except ValueError:  # the disk has answered
            del self._handed_off[visit]
            return
        # Nobody runs the loop now.
        if task is not None:  # no other could begin
            asyncio.tasks._leave_task(self._loop, task)
        self._loop.prepare_handoff()
        if self._spare_threads:
            self._spare_threads.pop().wake()
        else:
            threading.Thread(target=self._run_loop, name="event-loop", daemon=True).start()

    def reacquire_loop(self, visit: BlockingCall) -> None:
        """Wait until the loop is handed back to the calling thread."""
        held = _ParkedThread(self._loop, self._handed_off.pop(visit))
        self._unblocked_threads.put(held)
        self._loop.call_soon_threadsafe(self._hand_back)
        held.wait()
        self._loop.finish_relief()

    def _hand_back(self) -> None:
        """What was held up goes on, and its thread with the loop; this one rests."""
        if not self._unblocked_threads.empty():
            resting = _ParkedThread(self._loop)
            self._spare_threads.append(resting)
            self._unblocked_threads.get().wake()
            resting.wait()

    def _run_loop(self) -> None:
        asyncio.events._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        self._loop.run_until_stopped()
        # It ends in the thread that has begun it, which rests, or comes back when its disk lets it go.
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
        """What the callback that is at a disk has to do besides. If it is held up, that is done without it."""

    @property
    def ready_count(self) -> int:
        """How many callbacks will be run next."""
        return len(self._ready)

    def prepare_handoff(self) -> None:
        """In the middle of a callback: let others be called, and :attr:`rest` first, before what came later."""
        self._ready.blocked_callbacks += 1
        self._ready.appendleft(asyncio.Handle(self.on_handoff, (), self))

    def finish_relief(self) -> None:
        """Record that a blocked callback runs again."""
        self._ready.blocked_callbacks -= 1

    def run_until_stopped(self) -> None:
        """Go on where another thread was held up."""
        while not self._stopping:
            self._run_once()
