"""Helpers that run a test on the handoff event loop, with a disk that blocks."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any, TypeVar

from target.runtime.loop_handoff import HandoffLoop

T = TypeVar("T")


def visit(loop: HandoffLoop, work: Callable[..., T], *arguments: Any) -> T:
    """Do it as a volume does."""
    relief, mine = loop.handoff, (object(), monotonic())
    relief.blocking_calls.append(mine)
    if relief.is_monitor_idle:
        relief.wake_monitor()
    try:
        return work(*arguments)
    finally:
        try:
            relief.blocking_calls.remove(mine)
        except ValueError:
            relief.reacquire_loop(mine)


def run(main: Callable[[HandoffLoop], Coroutine[Any, Any, T]]) -> T:
    with asyncio.Runner(loop_factory=HandoffLoop) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, HandoffLoop)
        return runner.run(main(loop))


class Disk:
    """It hangs until it is told to go on."""

    def __init__(self) -> None:
        self.answers = threading.Event()

    def write(self, data: str) -> str:
        assert self.answers.wait(10)
        return data
