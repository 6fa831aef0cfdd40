"""Eager coroutine execution: a Task is created only if the coroutine suspends. [IO]

Most SCSI commands never suspend, and a Task would cost as much as the command. Python 3.12's eager tasks are similar.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class _SuspendedCoroutine(Generic[T]):
    """An awaitable that continues a coroutine that was started outside a Task and has suspended.

    ``waits_for`` is the object, usually a future, that the coroutine yielded when it suspended.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], waits_for: Any) -> None:
        self._coroutine = coroutine
        self._waits_for = waits_for

    def __await__(self) -> Generator[Any, Any, T]:
        waits_for = self._waits_for
        while True:
            try:
                try:
                    sent = yield waits_for
                except GeneratorExit:
                    self._coroutine.close()
                    raise
                except BaseException as error:
                    waits_for = self._coroutine.throw(error)
                else:
                    waits_for = self._coroutine.send(sent)
            except StopIteration as end:
                result: T = end.value
                return result


async def _finish(rest: _SuspendedCoroutine[T], done: Callable[[T], None]) -> None:
    done(await rest)


def start(coroutine: Coroutine[Any, Any, T], done: Callable[[T], None]) -> asyncio.Task[None] | None:
    """Run a coroutine eagerly and pass its result to ``done``. Return its Task if it suspends, else None.

    An exception before the first suspension propagates to the caller; a later one becomes the Task's exception.
    """
    try:
        waits_for = coroutine.send(None)
    except StopIteration as end:
        done(end.value)
        return None
    return resume_in_task(coroutine, waits_for, done)


def resume_in_task(coroutine: Coroutine[Any, Any, T], waits_for: Any, done: Callable[[T], None]) -> asyncio.Task[None]:
    """Create a Task that finishes a suspended coroutine and passes its result to ``done``.

    The coroutine was started outside a Task. ``waits_for`` is the object, usually a future, that it yielded.
    """
    return asyncio.get_running_loop().create_task(_finish(_SuspendedCoroutine(coroutine, waits_for), done))
