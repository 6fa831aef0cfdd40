"""An event loop with a virtual clock, so that timers cost no time and a busy machine cannot make a timeout expire.

It suits tests that use neither sockets nor threads. A folder's ``conftest.py`` selects it with :func:`loop_factories`.
"""

import asyncio
import selectors
from collections.abc import Callable

_ITERATION_SECONDS = 2e-6
"""The virtual duration of one loop iteration. Timers must also expire while other tasks are always runnable."""
_MAX_BUSY_SECONDS = 100_000 * _ITERATION_SECONDS


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop that advances its clock instead of waiting."""

    def __init__(self) -> None:
        self._now = 0.0
        self.idle_waiters: list[asyncio.Future[None]] = []
        """The futures to resolve when no task can run."""
        self.observers: list[Callable[[], None]] = []
        """The functions to call before each iteration."""
        super().__init__(_Selector(self._advance))

    def time(self) -> float:
        return self._now

    def _advance(self, timeout: float | None) -> None:
        for observer in self.observers:
            observer()
        if timeout != 0 and self.idle_waiters:
            for waiter in self.idle_waiters:
                if not waiter.done():
                    waiter.set_result(None)
            self.idle_waiters.clear()
        else:
            assert timeout is not None, "deadlock: every task is blocked and no timer is pending"
            self._now += max(timeout, _ITERATION_SECONDS)


class _Selector(selectors.DefaultSelector):
    def __init__(self, wait: Callable[[float | None], None]) -> None:
        super().__init__()
        self._wait = wait

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._wait(timeout)
        return []


def loop_factories(*, is_virtual: bool) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the result of the hook ``pytest_asyncio_loop_factories``."""
    return {"virtual-time": VirtualTimeLoop} if is_virtual else {"real-time": asyncio.new_event_loop}


def _running_loop() -> VirtualTimeLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop), "this test needs virtual time: select it in the folder's conftest.py"
    return loop


async def until_idle() -> None:
    """Wait until all other tasks are blocked. Raises TimeoutError if one keeps running for 100,000 iterations."""
    loop = _running_loop()
    loop.idle_waiters.append(idle := loop.create_future())
    async with asyncio.timeout(_MAX_BUSY_SECONDS):
        await idle


async def assert_always(condition: Callable[[], bool]) -> None:
    """Check ``condition`` before every loop iteration, until cancelled. Unlike a polling task, let the loop go idle."""
    loop = _running_loop()
    violated = loop.create_future()

    def check() -> None:
        if not violated.done() and not condition():
            violated.set_exception(AssertionError(f"{condition.__name__} became false"))

    loop.observers.append(check)
    try:
        await violated
    finally:
        loop.observers.remove(check)
