"""A lightweight, callback-based future for commands that wait for a single external response. [C]

For a mirrored write, three coroutines and an asyncio future cost more CPU time than processing its frame.
"""

from asyncio import Future
from collections.abc import Callable, Generator
from typing import Any


class Completion[T]:
    """A lightweight future: it delivers one result or exception to one callback.

    Complete it only from an event-loop callback, outside any task, and only when all shared state is consistent,
    because the callback runs immediately.
    """

    __slots__ = ("callback", "result", "transform")

    result: T | Exception | None
    """The result or exception, stored if completion happened before :attr:`callback` was set."""
    transform: Callable[[T | Exception], T | Exception] | None
    """An optional hook that runs first on completion. Its return value replaces the result."""
    callback: Callable[[T | Exception], None] | None
    """The function to call with the result or exception."""

    def __init__(self) -> None:
        self.result = self.transform = self.callback = None

    def complete(self, result: T | Exception) -> None:
        """Apply :attr:`transform`, then pass the result to :attr:`callback`, or store it if there is no callback."""
        if self.transform is not None:
            result = self.transform(result)
        if self.callback is not None:
            self.callback(result)
        else:
            self.result = result

    def __await__(self) -> Generator[Any, None, T]:
        """Await the result. At most one waiter is allowed; cancelling it does not cancel the operation."""
        if self.result is None:
            future: Future[T | Exception] = Future()
            self.callback = lambda result: None if future.done() else future.set_result(result)
            self.result = yield from future
        if isinstance(self.result, Exception):
            raise self.result
        return self.result
