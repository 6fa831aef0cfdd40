"""The protection of work from the cancellation of its waiter. [C]"""

from asyncio import Future, ensure_future
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> Future[T]:
    """Like ``asyncio.shield``, but drop an exception of ``work`` that comes after its waiter was cancelled.

    asyncio logs that with a traceback, although it is routine here: a host aborts a command, and the pair change that
    the command has started is then refused.
    """
    inner = ensure_future(work)
    if inner.done():
        return inner
    outer: Future[T] = Future(loop=inner.get_loop())

    def forward(_: object) -> None:
        if outer.done():
            _drop_exception(inner)
        elif inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    def detach(_: object) -> None:
        if inner.remove_done_callback(forward):  # a lasting future must not collect the callbacks of its waiters
            inner.remove_done_callback(_drop_exception)
            inner.add_done_callback(_drop_exception)

    inner.add_done_callback(forward)
    outer.add_done_callback(detach)
    return outer


def _drop_exception[T](future: Future[T]) -> None:
    if not future.cancelled():
        future.exception()
