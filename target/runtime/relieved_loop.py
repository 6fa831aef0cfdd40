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

HELD_SECONDS: Final = 0.004
"""Whoever is at a disk for longer is relieved, within twice the time."""
_LOOKS_IN_VAIN: Final = 25
"""After so many without anybody at a disk nobody looks, until somebody is there again."""


Visit: TypeAlias = tuple[object, float]
"""Who is at a disk in a callback of the loop, and since when, of the monotonic clock."""


def relief_of_loop() -> "Relief | None":
    """Return the handoff of the running loop. If it has none, callbacks must not write to a disk."""
    loop = asyncio.get_running_loop()
    return loop.relief if isinstance(loop, RelievedLoop) else None


def nothing() -> None:
    """The :attr:`RelievedLoop.rest` of who has none."""


_TASK_OF_LOOP: Final = sys.version_info < (3, 14)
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
            return asyncio.Handle(nothing, (), self._loop)
        handle: Any = deque.popleft(self)
        if self.blocked_callbacks:
            try:
                handle._context.run(nothing)
            except RuntimeError:
                handle._context = handle._context.copy()
        return handle  # type: ignore[no-any-return]


class _Thread:
    """One that is in the middle of a turn of the loop, and waits to go on with it."""

    __slots__ = ("_called", "_loop", "_task")

    def __init__(self, loop: "RelievedLoop", task: asyncio.Task[Any] | None = None) -> None:
        self._loop = loop
        self._task = task  # in the middle of which it is
        self._called = threading.Lock()
        self._called.acquire()

    def call(self) -> None:
        """It runs the loop from now on, and nobody else."""
        self._called.release()

    def wait(self) -> None:
        """Until it is called."""
        self._called.acquire()
        if self._task is not None:
            asyncio.tasks._enter_task(self._loop, self._task)


class Relief:
    """The handoff of one loop: its blocking calls, the thread that watches them, and the threads that take over."""

    def __init__(self, loop: "RelievedLoop") -> None:
        self.at_disk: list[Visit] = []
        """A callback appends a new entry before a blocking call, and removes it afterwards. If the entry is gone, the
        callback calls :meth:`come_back`."""
        self.unwatched = True
        """True if the callback has to call :meth:`watch` after appending its entry."""
        self._loop = loop
        self._left: dict[Visit, asyncio.Task[Any] | None] = {}  # the task of each blocked callback
        self._resting: list[_Thread] = []
        self._back: SimpleQueue[_Thread] = SimpleQueue()
        self._look_again = threading.Event()
        self._watch: threading.Thread | None = None
        self._generator_hooks = sys.get_asyncgen_hooks()

    def watch(self) -> None:
        """Start or wake the thread that watches blocking calls."""
        if self._watch is None:
            self._generator_hooks = sys.get_asyncgen_hooks()
            self._watch = threading.Thread(target=self._look, name="disk-watch", daemon=True)
            self._watch.start()
        self._look_again.set()

    def _look(self) -> None:
        in_vain = _LOOKS_IN_VAIN
        while True:
            if in_vain == _LOOKS_IN_VAIN:
                self.unwatched = True
                if not self.at_disk:  # else it may have come before it could know
                    self._look_again.wait()
                self._look_again.clear()
                self.unwatched, in_vain = False, 0
            time.sleep(HELD_SECONDS)
            in_vain += 1
            for visit in list(self.at_disk):
                in_vain = 0
                if time.monotonic() - visit[1] > HELD_SECONDS:
                    self.relieve(visit)

    def relieve(self, visit: Visit) -> None:
        """Hand the loop to another thread, unless the blocking call has returned."""
        task = asyncio.current_task(self._loop) if _TASK_OF_LOOP else None
        self._left[visit] = task
        try:
            self.at_disk.remove(visit)
        except ValueError:  # the disk has answered
            del self._left[visit]
            return
        # Nobody runs the loop now.
        if task is not None:  # no other could begin
            asyncio.tasks._leave_task(self._loop, task)
        self._loop.prepare_relief()
        if self._resting:
            self._resting.pop().call()
        else:
            threading.Thread(target=self._go_on, name="event-loop", daemon=True).start()

    def come_back(self, visit: Visit) -> None:
        """Wait until the loop is handed back to the calling thread."""
        held = _Thread(self._loop, self._left.pop(visit))
        self._back.put(held)
        self._loop.call_soon_threadsafe(self._let_back)
        held.wait()
        self._loop.finish_relief()

    def _let_back(self) -> None:
        """What was held up goes on, and its thread with the loop; this one rests."""
        if not self._back.empty():
            resting = _Thread(self._loop)
            self._resting.append(resting)
            self._back.get().call()
            resting.wait()

    def _go_on(self) -> None:
        asyncio.events._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        self._loop.run_until_stopped()
        # It ends in the thread that has begun it, which rests, or comes back when its disk lets it go.
        (self._resting.pop() if self._resting else self._back.get()).call()


class RelievedLoop(asyncio.SelectorEventLoop):
    """A selector event loop with the handoff. Not for asyncio's debug mode, which insists on one thread."""

    _ready: _ReadyQueue
    _stopping: bool
    _run_once: Callable[[], None]

    def __init__(self, selector: BaseSelector | None = None) -> None:
        super().__init__(selector)
        self._ready = _ReadyQueue(self)
        self.relief = Relief(self)
        self.rest: Callable[[], None] = nothing
        """What the callback that is at a disk has to do besides. If it is held up, that is done without it."""

    @property
    def ready(self) -> int:
        """How many callbacks will be run next."""
        return len(self._ready)

    def prepare_relief(self) -> None:
        """In the middle of a callback: let others be called, and :attr:`rest` first, before what came later."""
        self._ready.blocked_callbacks += 1
        self._ready.appendleft(asyncio.Handle(self.rest, (), self))

    def finish_relief(self) -> None:
        """Record that a blocked callback runs again."""
        self._ready.blocked_callbacks -= 1

    def run_until_stopped(self) -> None:
        """Go on where another thread was held up."""
        while not self._stopping:
            self._run_once()
