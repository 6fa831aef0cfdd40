"""Eager coroutine execution: a Task is created only if the coroutine needs one. [C]

Most SCSI commands never suspend, and a Task would cost as much as the command. asyncio's eager tasks are similar.

A replicated write or flush does suspend, but only for its disk and its peer. Those are :class:`EagerFuture` objects,
which resume a coroutine of :func:`run` directly, without a Task or an event-loop iteration. If the coroutine awaits
anything else, such as a lock after a fault, a Task finishes it. The same code thus serves the usual case at the cost of
callbacks, and all other cases with the full means of asyncio.

Code that runs eagerly has no current task, and so must not use ``asyncio.timeout``.
"""

from asyncio import Future, Task, create_task
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, Protocol


class TaskOwner(Protocol):
    """The object that keeps the Task of a coroutine, if one is needed."""

    def add(self, task: Task[Any], /) -> None: ...


class EagerFuture[T](Future[T]):
    """A future that a task can await as usual, and that resumes a coroutine of :func:`run` directly."""

    resume: Callable[[], None] | None = None

    def complete(self, result: T | BaseException) -> None:
        """Set the result or exception, unless the future is done.

        A result resumes the coroutine at once. Set it only outside any task, and when all shared state is consistent.
        An exception may be set anywhere.
        """
        if self.done():
            return

        if isinstance(result, BaseException):
            self.set_exception(result)
            self.exception()  # mark it as retrieved, because the caller may fail before it awaits this
            if self.resume is not None:
                call_soon(self.resume)
        else:
            self.set_result(result)
            if self.resume is not None:
                self.resume()


def fail(error: Exception) -> EagerFuture[Any]:
    """Return a future that raises ``error``."""
    future: EagerFuture[Any] = EagerFuture()
    future.complete(error)
    return future


def call_soon(callback: Callable[[], None]) -> None:
    """Run ``callback`` in the next event-loop iteration, outside any task."""
    future: Future[None] = Future()
    future.add_done_callback(lambda _: callback())
    future.set_result(None)


def run[T](
    coroutine: Coroutine[Any, Any, T],
    owner: TaskOwner,
    done: Callable[[T | Exception], None] | None = None,
    is_resumed: bool = False,
) -> None:
    """Run a coroutine eagerly, and without a Task for as long as it awaits only ``EagerFuture`` objects.

    ``done`` gets the result or exception, from a later callback and outside any task. It is not called if the Task is
    cancelled. Without ``done``, the coroutine must handle its exceptions. Only this function passes ``is_resumed``.
    """
    result: T | Exception
    try:
        awaited = coroutine.send(None)
    except StopIteration as end:
        result = end.value
    except Exception as error:
        if done is None:
            raise
        result = error
    else:
        # The coroutine has suspended. An EagerFuture resumes it directly, and anything else needs a Task.
        if type(awaited) is EagerFuture:
            awaited.resume = partial(run, coroutine, owner, done, True)
        else:
            owner.add(create_task(report(_SuspendedCoroutine(coroutine, awaited), done)))
        return

    # The coroutine has ended. If it never suspended, its caller is still on the stack, so ``done`` must wait.
    if done is None:
        return
    if is_resumed:
        done(result)
    else:
        call_soon(partial(done, result))


async def report[T](rest: Awaitable[T], done: Callable[[T | Exception], None] | None) -> None:
    """Await ``rest``, and pass its result or exception to ``done``, outside the current task."""
    result: T | Exception
    try:
        result = await rest
    except Exception as error:
        if done is None:
            raise
        result = error
    if done is not None:
        call_soon(partial(done, result))


class _SuspendedCoroutine[T]:
    """An awaitable that continues a coroutine that was started outside a Task and has suspended.

    ``waits_for`` is the object, usually a future, that the coroutine yielded when it suspended.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], waits_for: Any) -> None:
        self._coroutine = coroutine
        self._waits_for = waits_for

    def __await__(self) -> Generator[Any, Any, T]:
        """Relay between the Task and the coroutine as ``yield from`` does (PEP 380), but omit the first step."""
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


async def _finish[T](rest: _SuspendedCoroutine[T], done: Callable[[T], None]) -> None:
    done(await rest)


def start[T](coroutine: Coroutine[Any, Any, T], done: Callable[[T], None]) -> Task[None] | None:
    """Run a coroutine eagerly and pass its result to ``done``. Return its Task if it suspends, else None.

    An exception before the first suspension propagates to the caller; a later one becomes the Task's exception.
    """
    try:
        waits_for = coroutine.send(None)
    except StopIteration as end:
        done(end.value)
        return None
    return resume_in_task(coroutine, waits_for, done)


def resume_in_task[T](coroutine: Coroutine[Any, Any, T], waits_for: Any, done: Callable[[T], None]) -> Task[None]:
    """Create a Task that finishes a suspended coroutine and passes its result to ``done``.

    The coroutine was started outside a Task. ``waits_for`` is the object, usually a future, that it yielded.
    """
    return create_task(_finish(_SuspendedCoroutine(coroutine, waits_for), done))
