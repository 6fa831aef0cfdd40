"""Helpers that run a test on the handoff event loop, with a disk that blocks."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from target.runtime.loop_handoff import HandoffLoop


def call_blocking[T](loop: HandoffLoop, work: Callable[..., T], *arguments: Any) -> T:
    """Call ``work`` as a monitored blocking call, as a volume does, so that the loop can be handed off."""
    return loop.handoff.run_watched(lambda: work(*arguments))


def run[T](main: Callable[[HandoffLoop], Coroutine[Any, Any, T]]) -> T:
    with asyncio.Runner(loop_factory=HandoffLoop) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, HandoffLoop)
        return runner.run(main(loop))


class Disk:
    """Fake disk whose writes block until ``released`` is set."""

    def __init__(self) -> None:
        self.released = threading.Event()

    def write(self, data: str) -> str:
        assert self.released.wait(10)
        return data
