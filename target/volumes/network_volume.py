"""What volumes on other machines have in common: their server may be silent for long, or lost and found again. [IO]

A request cannot be taken back. Where one takes too long its host is told to try again, and nothing new is begun until
it has ended: so what lands late never lands on something newer.
"""

import asyncio
import errno
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, TypeAlias

from storage_model.volume import Extent, InTransition, MediumFailure, SpaceExhausted, VolumeError

log = logging.getLogger("pairvol.array")

PATIENCE_SECONDS = 20.0
"""Linux gives a command 30 s, and then resets what it can."""

Done: TypeAlias = Callable[[Any], None]
"""Takes the result of a request, or its VolumeError; once, on the event loop."""


class ServerLost(VolumeError):
    """The connection is of no use any more."""


def volume_error(name: str, number: int) -> VolumeError:
    """What a server's error number means to hosts."""
    kinds = {errno.ENOSPC: SpaceExhausted, errno.EDQUOT: SpaceExhausted}
    lost = number in (errno.ESHUTDOWN, errno.ENOTCONN)
    return (ServerLost if lost else kinds.get(number, MediumFailure))(f"{name}: {os.strerror(number)}")


def extents(start: int, end: int, mapped: Iterable[tuple[int, int]], block_length: int) -> list[Extent]:
    """All from byte ``start`` to ``end`` in whole blocks, out of the offsets and lengths of what has data."""
    edges = [start]  # of a hole, of data, of a hole …
    for offset, length in sorted(mapped):
        first = min(end, max(start, offset - offset % block_length))
        last = min(end, max(start, -(-(offset + length) // block_length) * block_length))
        if len(edges) > 1 and first <= edges[-1]:
            edges[-1] = max(edges[-1], last)
        elif first < last:
            edges += first, last
    spans = enumerate(zip(edges, [*edges[1:], end], strict=True))
    return [Extent(first, last - first, mapped=bool(number % 2)) for number, (first, last) in spans if first < last]


class NetworkVolume:
    """The gate of such a volume's requests: open, holding them, or refusing. It holds at first."""

    def __init__(self, name: str, identity: str, size_bytes: int, block_length: int) -> None:
        self.name = name
        self.identity = identity
        self.size_bytes = self.stored_bytes = size_bytes - size_bytes % block_length
        """What is served, and what the server had when it was last asked."""
        self.block_length = block_length
        self.patience: float | None = PATIENCE_SECONDS
        """None for the half of a pair, which has its own rules for a disk that hangs."""
        self.is_ours: Callable[[], bool] = lambda: True
        """False while somebody else may have taken it over: requests wait."""
        self.lost = asyncio.Event()
        """Set when the server is; who connects anew clears it."""
        self.idle = asyncio.Event()
        """Set while the server has no request."""
        self.idle.set()
        self.is_open = self._told_silent = False
        self._refusal: type[VolumeError] | None = None
        self._loop = asyncio.get_running_loop()
        self._changed: asyncio.Future[None] = self._loop.create_future()
        self._under_way: dict[Done, float] = {}  # each with the time at which it is given up
        self._given_up: set[Done] = set()
        self._alarm_at = inf  # one timer for all of them
        self._again: set[asyncio.Task[None]] = set()

    @property
    def hangs(self) -> bool:
        """True while requests would wait."""
        return self._refusal is None and (not self.is_open or bool(self._given_up) or not self.is_ours())

    async def grow(self, size_bytes: int) -> None:
        """Serve more of what the server has."""
        assert self.size_bytes <= size_bytes <= self.stored_bytes
        self.size_bytes = size_bytes

    def open_gate(self) -> None:
        """Requests go to the server."""
        self.is_open, self._refusal = True, None
        self.wake()

    def close_gate(self, refusal: type[VolumeError] | None = None) -> None:
        """Requests wait; with a ``refusal`` they end with it, those that wait as well."""
        self.is_open, self._refusal = False, refusal
        self.wake()

    def lose(self) -> None:
        """Have it connected anew before the next request."""
        self.is_open = False
        self.lost.set()

    def wake(self) -> None:
        """Have the requests that wait look at the gate again."""
        self._changed.set_result(None)
        self._changed = self._loop.create_future()

    def _deadline(self) -> float:
        return inf if self.patience is None else self._loop.time() + self.patience

    async def _request(self, begin: Callable[[Done], object], until: float | None = None) -> Any:
        """Make a request once the gate is open, and again where the server was lost over it. Raises VolumeError.

        Not with ``asyncio.timeout``: a command begins outside of any task.
        """
        until = until or self._deadline()
        while True:
            while self.hangs:
                changed, _ = await asyncio.wait([self._changed], timeout=until - self._loop.time())
                if not changed:
                    raise self._silent()
            if self._refusal is not None:
                raise self._refusal(f"{self.name} is not served here now")
            with suppress(ServerLost):
                return await self._ask(begin, until)

    def _request_now(self, begin: Callable[[Done], object], done: Done) -> bool:
        """The same without a task, a future and a timer, which cost as much as the rest. False: the gate is shut."""
        if not self.is_open or self._given_up or not self.is_ours():
            return False
        until = self._deadline()

        def answered(result: Any) -> None:
            if not isinstance(result, ServerLost):
                done(result)
                return
            self._again.add(task := self._loop.create_task(self._request(begin, until)))
            task.add_done_callback(partial(self._made_again, done))

        self._send(begin, answered, until)
        return True

    def _made_again(self, done: Done, task: asyncio.Task[Any]) -> None:
        self._again.remove(task)
        if not task.cancelled():  # as the array ends
            done(task.exception() or task.result())

    async def _ask(self, begin: Callable[[Done], object], until: float = inf) -> Any:
        """Make a request, whatever the gate says. Raises VolumeError."""
        answer: asyncio.Future[Any] = self._loop.create_future()

        def answered(result: Any) -> None:
            if not answer.cancelled():
                answer.set_result(result)

        self._send(begin, answered, until)
        try:
            result = await answer
        finally:
            self._give_up(answered)
        if isinstance(result, VolumeError):
            raise result
        return result

    def _send(self, begin: Callable[[Done], object], done: Done, until: float) -> None:
        self._under_way[done] = until
        self.idle.clear()
        if until < self._alarm_at:
            self._set_alarm(until)
        try:
            begin(partial(self._ended, done))
        except VolumeError as error:
            self._loop.call_soon(self._ended, done, error)

    def _set_alarm(self, at: float) -> None:
        self._alarm_at = at
        if at < inf:
            self._loop.call_at(at, self._alarm, at)

    def _alarm(self, at: float) -> None:
        if at != self._alarm_at:
            return  # an earlier one has taken its place
        late = [done for done, until in self._under_way.items() if until <= at]
        for done in late:
            self._give_up(done)
        self._set_alarm(min(self._under_way.values(), default=inf))
        for done in late:
            done(self._silent())

    def _give_up(self, done: Done) -> None:
        if self._under_way.pop(done, None) is not None:
            self._given_up.add(done)

    def _silent(self) -> InTransition:
        if not self._told_silent:
            log.warning("%s has not answered for %g s: hosts are told to try again", self.name, PATIENCE_SECONDS)
        self._told_silent = True
        return InTransition(f"{self.name} does not answer")

    def _ended(self, done: Done, result: Any) -> None:
        awaited = self._under_way.pop(done, None) is not None
        if not awaited:
            self._given_up.discard(done)
            self.wake()
        self._told_silent = False
        if isinstance(result, ServerLost):
            self.lose()
        if not (self._under_way or self._given_up):
            self.idle.set()
        if awaited:
            done(result)
