"""A first-in, first-out barrier for the frames and the loss of a link. [C]

Each frame is handled in a task of its own. If those tasks merely waited for a common event, a frame that arrived just
after the event would overtake the ones that had not resumed yet. A lock would keep the order, but admits one waiter per
event-loop iteration, so the queue of a busy link would never drain.
"""

from asyncio import Event, Task, create_task
from collections import deque
from collections.abc import Coroutine


class EventBarrier:
    """A barrier that delays link events while a step runs, and then admits them in arrival order.

    A step is work that must precede all further events, such as saving the identity of a new peer.
    """

    def __init__(self) -> None:
        self._step: Task[None] | None = None
        self._waiters: deque[Event] = deque()  # bounded by the link's limit on running frame handlers

    def run_first(self, step: Coroutine[None, None, None]) -> None:
        """Start ``step``, and delay all further events until it ends.

        Call this when the link comes up, or directly after :meth:`admit`, so that no other step is running.
        """
        self._step = create_task(step)
        self._step.add_done_callback(lambda _: self._wake_all())

    async def admit(self) -> None:
        """Wait for the step and for all earlier events. Does not suspend if there are none.

        If the step has failed, every call raises its exception until :meth:`reset`.
        """
        if self._step is None and not self._waiters:
            return
        await self._wait_for_turn()
        if self._step is not None:
            self._step.result()
            self._step = None

    async def reset(self) -> None:
        """Wait for the step and for all earlier events, and discard the step's failure, if any."""
        await self._wait_for_turn()
        self._step = None

    async def _wait_for_turn(self) -> None:
        self._waiters.append(woken := Event())
        try:
            while self._waiters[0] is not woken or (self._step is not None and not self._step.done()):
                woken.clear()
                await woken.wait()
        finally:
            self._waiters.remove(woken)
            if self._waiters and not self._waiters[0].is_set():
                self._wake_all()

    def _wake_all(self) -> None:
        for waiter in self._waiters:
            waiter.set()
