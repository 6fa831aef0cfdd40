"""Polling with a deadline, for conditions that cannot be awaited, such as another process's state or log. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import overload

from storage_model.errors import PairvolError

type _Errors = tuple[type[Exception], ...]


class WaitTimeout(PairvolError):
    """A condition did not become true before its deadline."""


@overload
async def wait_until[T](
    condition: Callable[[], Awaitable[T]],
    *,
    within: float = ...,
    what: str = ...,
    interval: float = ...,
    retry_on: _Errors = ...,
) -> T: ...
@overload
async def wait_until[T](
    condition: Callable[[], T], *, within: float = ..., what: str = ..., interval: float = ..., retry_on: _Errors = ...
) -> T: ...
async def wait_until[T](
    condition: Callable[[], T | Awaitable[T]],
    *,
    within: float = 30.0,
    what: str = "",
    interval: float = 0.02,
    retry_on: _Errors = (),
) -> T:
    """Call ``condition`` every ``interval`` seconds until it returns a true value, and return that value.

    An exception in ``retry_on`` counts as a false value; any other exception propagates. Raises WaitTimeout after
    ``within`` seconds, with ``what`` as the description of the condition.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + within

    while True:
        last: object
        try:
            result = condition()
            value: T = await result if isawaitable(result) else result
            if value:
                return value
            last = value
        except retry_on as error:
            last = error

        if now() >= deadline:
            raise WaitTimeout(f"timed out after {within:g} s waiting for: {what or condition}; last value {last!r}")
        await asyncio.sleep(interval)
