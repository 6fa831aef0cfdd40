"""A deterministic event loop without selector or real clock, which runs ready callbacks in order.

Each loop represents one process. Disk I/O, messages and timers are futures that the model checker resolves explicitly.
The same inputs therefore always give the same run, and replaying them recreates a state.
"""

import asyncio
import weakref
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

TURNS_MAX = 10_000
"""Maximum number of loop iterations per input. A machine that never becomes idle is an error."""


class LoopNeverIdle(AssertionError):
    """The loop did not become idle within ``TURNS_MAX`` iterations."""


class SteppedLoop(asyncio.AbstractEventLoop):
    """The subset of an event loop that futures, tasks and locks need. ``tasks`` lists live tasks, oldest first."""

    @classmethod
    def make(cls) -> SteppedLoop:
        """Create a loop. The abstract methods that it lacks are never called."""
        return cls()

    def __init__(self) -> None:
        self.now = 0.0
        self.errors: list[str] = []
        self.timers: list[asyncio.TimerHandle] = []
        self.ready: deque[asyncio.Handle] = deque()
        self._tasks: dict[int, weakref.ref[asyncio.Task[Any]]] = {}
        self._task_number = 0

    def run_until_quiet(self) -> None:
        """Run until no callback is ready. Raise ``LoopNeverIdle`` if that takes too long."""
        self.turn(TURNS_MAX)
        if self.ready:
            raise LoopNeverIdle(f"{TURNS_MAX} turns of the loop were not enough")

    def turn(self, turns: int) -> None:
        """Run up to ``turns`` iterations. As in asyncio, each runs only the callbacks that were ready at its start."""
        events._set_running_loop(self)
        try:
            for _ in range(turns):
                if not self.ready:
                    return
                for _ in range(len(self.ready)):
                    handle = self.ready.popleft()
                    if not handle.cancelled():
                        handle._run()
        finally:
            events._set_running_loop(None)

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        living = {}
        for number, reference in self._tasks.items():
            task = reference()
            if task is not None and not task.done():
                living[number] = reference
        self._tasks = living
        return [task for reference in living.values() if (task := reference()) is not None]

    def abandon(self) -> None:
        """Cancel all tasks and run them to completion, to dispose of the machine."""
        for task in self.tasks:
            task.cancel()
        self.run_until_quiet()
        assert not self.tasks, "a task survives its cancellation"

    # ------------------------------------------------------------------------------------------------ asyncio interface

    def time(self) -> float:
        return self.now

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:  # type: ignore[override]
        task = asyncio.Task(coro, loop=self, name="task")
        self._task_number += 1
        self._tasks[self._task_number] = weakref.ref(task)
        return task

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self.ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self.now + delay, callback, args, self, context)
        self.timers.append(handle)
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self.now, callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self.timers = [other for other in self.timers if other is not handle]

    def fire_timer(self) -> None:
        """Fire the oldest timer."""
        handle = self.timers.pop(0)
        self.now = max(self.now, handle.when())
        self.ready.append(handle)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(f"{context.get('message')}: {context.get('exception')!r}")
