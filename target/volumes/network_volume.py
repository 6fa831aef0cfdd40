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

REQUEST_TIMEOUT_SECONDS = 20.0
"""Linux gives a command 30 s, and then resets what it can."""

DoneCallback: TypeAlias = Callable[[Any], None]
"""Takes the result of a request, or its VolumeError; once, on the event loop."""


class ServerLost(VolumeError):
    """The connection is of no use any more."""


def error_from_errno(name: str, number: int) -> VolumeError:
    """What a server's error number means to hosts."""
    kinds = {errno.ENOSPC: SpaceExhausted, errno.EDQUOT: SpaceExhausted}
    lost = number in (errno.ESHUTDOWN, errno.ENOTCONN)
    return (ServerLost if lost else kinds.get(number, MediumFailure))(f"{name}: {os.strerror(number)}")


def build_extents(start: int, end: int, mapped: Iterable[tuple[int, int]], block_length: int) -> list[Extent]:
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
    return [Extent(first, last - first, is_mapped=bool(number % 2)) for number, (first, last) in spans if first < last]


class NetworkVolume:
    """The gate of such a volume's requests: open, holding them, or refusing. It holds at first."""

    def __init__(self, name: str, identity: str, size_bytes: int, block_length: int) -> None:
        self.name = name
        self.volume_id = identity
        self.size_bytes = self.backing_bytes = size_bytes - size_bytes % block_length
        """What is served, and what the server had when it was last asked."""
        self.block_length = block_length
        self.timeout_seconds: float | None = REQUEST_TIMEOUT_SECONDS
        """None for the half of a pair, which has its own rules for a disk that hangs."""
        self.has_lease: Callable[[], bool] = lambda: True
        """False while somebody else may have taken it over: requests wait."""
        self.disconnected = asyncio.Event()
        """Set when the server is; who connects anew clears it."""
        self.idle = asyncio.Event()
        """Set while the server has no request."""
        self.idle.set()
        self.is_open = self._has_logged_timeout = False
        self._gate_error: type[VolumeError] | None = None
        self._loop = asyncio.get_running_loop()
        self._gate_changed: asyncio.Future[None] = self._loop.create_future()
        self._in_flight: dict[DoneCallback, float] = {}  # each with the time at which it is given up
        self._abandoned: set[DoneCallback] = set()
        self._timer_at = inf  # one timer for all of them
        self._retry_tasks: set[asyncio.Task[None]] = set()

    @property
    def is_stalled(self) -> bool:
        """True while requests would wait."""
        return self._gate_error is None and (not self.is_open or bool(self._abandoned) or not self.has_lease())

    async def grow(self, size_bytes: int) -> None:
        """Serve more of what the server has."""
        assert self.size_bytes <= size_bytes <= self.backing_bytes
        self.size_bytes = size_bytes

    def open_gate(self) -> None:
        """Requests go to the server."""
        self.is_open, self._gate_error = True, None
        self.wake_waiters()

    def close_gate(self, refusal: type[VolumeError] | None = None) -> None:
        """Requests wait; with a ``refusal`` they end with it, those that wait as well."""
        self.is_open, self._gate_error = False, refusal
        self.wake_waiters()

    def request_reconnect(self) -> None:
        """Have it connected anew before the next request."""
        self.is_open = False
        self.disconnected.set()

    def wake_waiters(self) -> None:
        """Have the requests that wait look at the gate again."""
        self._gate_changed.set_result(None)
        self._gate_changed = self._loop.create_future()

    def _deadline(self) -> float:
        return inf if self.timeout_seconds is None else self._loop.time() + self.timeout_seconds

    async def _request(self, begin: Callable[[DoneCallback], object], until: float | None = None) -> Any:
        """Make a request once the gate is open, and again where the server was lost over it. Raises VolumeError.

        Not with ``asyncio.timeout``: a command begins outside of any task.
        """
        until = until or self._deadline()
        while True:
            while self.is_stalled:
                changed, _ = await asyncio.wait([self._gate_changed], timeout=until - self._loop.time())
                if not changed:
                    raise self._timeout_error()
            if self._gate_error is not None:
                raise self._gate_error(f"{self.name} is not served here now")
            with suppress(ServerLost):
                return await self._request_ungated(begin, until)

    def _try_request(self, begin: Callable[[DoneCallback], object], done: DoneCallback) -> bool:
        """The same without a task, a future and a timer, which cost as much as the rest. False: the gate is shut."""
        if not self.is_open or self._abandoned or not self.has_lease():
            return False
        until = self._deadline()

        def answered(result: Any) -> None:
            if not isinstance(result, ServerLost):
                done(result)
                return
            self._retry_tasks.add(task := self._loop.create_task(self._request(begin, until)))
            task.add_done_callback(partial(self._on_retry_done, done))

        self._send(begin, answered, until)
        return True

    def _on_retry_done(self, done: DoneCallback, task: asyncio.Task[Any]) -> None:
        self._retry_tasks.remove(task)
        if not task.cancelled():  # as the array ends
            done(task.exception() or task.result())

    async def _request_ungated(self, begin: Callable[[DoneCallback], object], until: float = inf) -> Any:
        """Make a request, whatever the gate says. Raises VolumeError."""
        answer: asyncio.Future[Any] = self._loop.create_future()

        def answered(result: Any) -> None:
            if not answer.cancelled():
                answer.set_result(result)

        self._send(begin, answered, until)
        try:
            result = await answer
        finally:
            self._abandon(answered)
        if isinstance(result, VolumeError):
            raise result
        return result

    def _send(self, begin: Callable[[DoneCallback], object], done: DoneCallback, until: float) -> None:
        self._in_flight[done] = until
        self.idle.clear()
        if until < self._timer_at:
            self._set_timer(until)
        try:
            begin(partial(self._on_request_done, done))
        except VolumeError as error:
            self._loop.call_soon(self._on_request_done, done, error)

    def _set_timer(self, at: float) -> None:
        self._timer_at = at
        if at < inf:
            self._loop.call_at(at, self._on_timer, at)

    def _on_timer(self, at: float) -> None:
        if at != self._timer_at:
            return  # an earlier one has taken its place
        late = [done for done, until in self._in_flight.items() if until <= at]
        for done in late:
            self._abandon(done)
        self._set_timer(min(self._in_flight.values(), default=inf))
        for done in late:
            done(self._timeout_error())

    def _abandon(self, done: DoneCallback) -> None:
        if self._in_flight.pop(done, None) is not None:
            self._abandoned.add(done)

    def _timeout_error(self) -> InTransition:
        if not self._has_logged_timeout:
            log.warning("%s has not answered for %g s: hosts are told to try again", self.name, REQUEST_TIMEOUT_SECONDS)
        self._has_logged_timeout = True
        return InTransition(f"{self.name} does not answer")

    def _on_request_done(self, done: DoneCallback, result: Any) -> None:
        awaited = self._in_flight.pop(done, None) is not None
        if not awaited:
            self._abandoned.discard(done)
            self.wake_waiters()
        self._has_logged_timeout = False
        if isinstance(result, ServerLost):
            self.request_reconnect()
        if not (self._in_flight or self._abandoned):
            self.idle.set()
        if awaited:
            done(result)
