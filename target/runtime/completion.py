"""The result of a command that waits for one answer from outside, and needs no coroutine for that. [C]

Three coroutines and a future cost a mirrored write more than all that is done with its frame.
"""

from asyncio import Future
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Completion(Generic[T]):
    """Ends once, in a callback of the event loop; outside of any task, and with nothing half done."""

    __slots__ = ("callback", "result", "transform")

    result: T | Exception | None
    """What it ended with, if it did before there was a :attr:`callback`."""
    transform: Callable[[T | Exception], T | Exception] | None
    """What else ends with it: called first, its answer goes to :attr:`callback`."""
    callback: Callable[[T | Exception], None] | None
    """Called with the result, or with what went wrong."""

    def __init__(self) -> None:
        self.result = self.transform = self.callback = None

    def complete(self, result: T | Exception) -> None:
        """It is over."""
        if self.transform is not None:
            result = self.transform(result)
        if self.callback is not None:
            self.callback(result)
        else:
            self.result = result

    def __await__(self) -> Generator[Any, None, T]:
        """For whoever needs a coroutine all the same; one at most. It may give up: what it waits for goes on."""
        if self.result is None:
            future: Future[T | Exception] = Future()
            self.callback = lambda result: None if future.done() else future.set_result(result)
            self.result = yield from future
        if isinstance(self.result, Exception):
            raise self.result
        return self.result
