"""Runs the control and failover tests under virtual time, so that a busy machine cannot make a timeout expire.

Both arrays, their link and their disks live in one event loop here, without sockets or threads.
"""

import asyncio
import selectors
from collections.abc import Callable

import pytest

_ITERATION_SECONDS = 2e-6
"""The virtual duration of one loop iteration. Timers must also expire while other tasks are always runnable."""


class _VirtualClockSelector(selectors.DefaultSelector):
    """A selector that advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "deadlock: every task is blocked and no timer is pending"
        self.now += max(timeout, _ITERATION_SECONDS)
        return super().select(0)


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _VirtualClockSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    if item.path.parent.name not in ("control", "failover"):
        return {"real-time": asyncio.new_event_loop}
    return {"virtual-time": _VirtualTimeLoop}
