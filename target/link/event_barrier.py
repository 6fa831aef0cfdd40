"""A first-in, first-out barrier for the frames and the loss of a link. [C]

Each frame is handled in a task of its own. If those tasks merely waited for a common event, a frame that arrived just
after the event would overtake the ones that had not resumed yet.
"""

from asyncio import Lock, Task, create_task, wait
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager


class EventBarrier:
    """A barrier that delays link events while a preparatory step runs, and then admits them in arrival order."""

    def __init__(self) -> None:
        self._step: Task[None] | None = None
        self._queue = Lock()  # asyncio grants a lock in the order of the requests
        self._waiting = 0

    def run_first(self, step: Coroutine[None, None, None]) -> None:
        """Start ``step``, and delay all further events until it ends.

        Call this when the link comes up, or directly after :meth:`admit`, so that no other step is running.
        """
        self._step = create_task(step)

    async def admit(self) -> None:
        """Wait for the step and for all earlier events. Does not suspend if there are none.

        If the step has failed, every call raises its exception until :meth:`reset`.
        """
        if self._step is None and not self._waiting:
            return
        async with self._turn():
            if self._step is not None:
                self._step.result()
                self._step = None

    async def reset(self) -> None:
        """Wait for the step and for all earlier events, and discard the step's failure, if any."""
        async with self._turn():
            self._step = None

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        self._waiting += 1
        try:
            async with self._queue:
                if self._step is not None and not self._step.done():
                    await wait([self._step])
                yield
        finally:
            self._waiting -= 1
