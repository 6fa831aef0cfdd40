"""The base class of NBD and RBD volumes: request timeouts, and retries after a reconnect. [IO]

A request cannot be cancelled at the server. After a timeout, the command fails with a retryable status, and no new
request starts until the abandoned one has completed. A late write therefore never overwrites newer data.
"""

import asyncio
import errno
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, override

from storage_model.volume import Extent, InTransition, MediumFailure, SpaceExhausted, VolumeError
from target.runtime.io_counters import OVERDUE_SECONDS, IoCounters, OperationCounters
from target.volume import Volume

log = logging.getLogger("pairvol.array")

REQUEST_TIMEOUT_SECONDS = 20.0
"""The request timeout. It is below the 30 s after which Linux starts SCSI error recovery."""

type DoneCallback = Callable[[Any], None]
"""A callback that receives a request's result or VolumeError. It is called once, on the event loop."""


class ServerLost(VolumeError):
    """The connection to the storage server is lost or unusable."""


def error_from_errno(name: str, number: int) -> VolumeError:
    """Convert a server's errno to a VolumeError for the volume ``name``."""
    kinds = {errno.ENOSPC: SpaceExhausted, errno.EDQUOT: SpaceExhausted}
    lost = number in (errno.ESHUTDOWN, errno.ENOTCONN)
    return (ServerLost if lost else kinds.get(number, MediumFailure))(f"{name}: {os.strerror(number)}")


def build_extents(start: int, end: int, mapped: Iterable[tuple[int, int]], block_length: int) -> list[Extent]:
    """Build block-aligned extents for bytes ``start`` to ``end`` from the (offset, length) of the mapped ranges."""
    edges = [start]  # alternating starts of holes and data
    for offset, length in sorted(mapped):
        first = min(end, max(start, offset - offset % block_length))
        last = min(end, max(start, -(-(offset + length) // block_length) * block_length))
        if len(edges) > 1 and first <= edges[-1]:
            edges[-1] = max(edges[-1], last)
        elif first < last:
            edges += first, last

    spans = enumerate(zip(edges, [*edges[1:], end], strict=True))
    return [Extent(first, last - first, is_mapped=bool(number % 2)) for number, (first, last) in spans if first < last]


class NetworkVolume(Volume):
    """The base class of volumes on a storage server (NBD or RBD).

    Every request first passes a gate. An open gate lets requests go to the server. A closed gate holds or fails them,
    for example during a reconnect. Initially the gate holds them.
    """

    size_bytes: int
    io_counters: IoCounters

    def __init__(self, name: str, volume_id: str, size_bytes: int, block_length: int) -> None:
        self.name = name
        self.volume_id = volume_id
        self.size_bytes = self.backing_bytes = size_bytes - size_bytes % block_length
        """The size served to hosts, and the size that the server last reported, in bytes."""
        self.block_length = block_length

        self.timeout_seconds: float | None = REQUEST_TIMEOUT_SECONDS
        """The request timeout. None for a replica, which has its own handling of stalled disks."""
        self.has_lease: Callable[[], bool] = lambda: True
        """A callback that returns False while another gateway may have taken over. Requests wait until it is True."""
        self.disconnected = asyncio.Event()
        """Set when the connection is lost. The code that reconnects clears it."""
        self.idle = asyncio.Event()
        """Set while no request is in flight, including abandoned ones."""
        self.idle.set()

        # The gate lets requests pass to the server while ``is_open``. Otherwise they fail with ``_gate_error``, or wait
        # if that is None.
        self.is_open = self._has_logged_timeout = False
        self._gate_error: type[VolumeError] | None = None
        self._loop = asyncio.get_running_loop()
        self.io_counters = IoCounters(self._loop.time)
        self._gate_changed: asyncio.Future[None] = self._loop.create_future()

        self._in_flight: dict[DoneCallback, float] = {}  # the deadline of each request
        self._abandoned: set[DoneCallback] = set()
        self._timer_at = inf  # one timer serves all requests
        self._retry_tasks: set[asyncio.Task[None]] = set()

    @property
    @override
    def is_stalled(self) -> bool:
        """True while new requests would be held instead of sent to the server."""
        return self._gate_error is None and (not self.is_open or bool(self._abandoned) or not self.has_lease())

    @property
    @override
    def has_overdue_request(self) -> bool:
        kinds = self.io_counters.reads, self.io_counters.writes, self.io_counters.flushes
        return any(each.measure_wait() >= OVERDUE_SECONDS for each in kinds)

    async def grow(self, size_bytes: int) -> None:
        """Grow the size served to hosts, at most to the size that the server last reported (``backing_bytes``)."""
        assert self.size_bytes <= size_bytes <= self.backing_bytes
        self.size_bytes = size_bytes

    def open_gate(self) -> None:
        """Let requests pass to the server."""
        self.is_open = True
        self._gate_error = None
        self.wake_waiters()

    def close_gate(self, error_type: type[VolumeError] | None = None) -> None:
        """Stop sending requests to the server. They wait, or if ``error_type`` is given, fail with that error.

        This applies to both new requests and those already waiting.
        """
        self.is_open = False
        self._gate_error = error_type
        self.wake_waiters()

    def request_reconnect(self) -> None:
        """Stop sending requests to the server, and signal that the connection must be re-established."""
        self.is_open = False
        self.disconnected.set()

    def wake_waiters(self) -> None:
        """Make the held requests check again whether they may be sent to the server or must fail."""
        self._gate_changed.set_result(None)
        self._gate_changed = self._loop.create_future()

    def _deadline(self) -> float:
        return inf if self.timeout_seconds is None else self._loop.time() + self.timeout_seconds

    async def _request(self, submit: Callable[[DoneCallback], object], deadline: float | None = None) -> Any:
        """Send a request to the server as soon as that is allowed, and return its result. Raises VolumeError.

        If the connection is lost, the request is sent again after the reconnect. The timeout does not use
        ``asyncio.timeout``, because SCSI commands start outside any task.
        """
        deadline = deadline or self._deadline()
        while True:
            while self.is_stalled:
                changed, _ = await asyncio.wait([self._gate_changed], timeout=deadline - self._loop.time())
                if not changed:
                    raise self._timeout_error()

            if self._gate_error is not None:
                raise self._gate_error(f"{self.name} is not currently served by this array")
            with suppress(ServerLost):
                return await self._request_ungated(submit, deadline)

    async def _timed_request(
        self, counters: OperationCounters, submit: Callable[[DoneCallback], object], deadline: float | None = None
    ) -> Any:
        """Like :meth:`_request`, but add the latency of a successful request to ``counters``."""
        key = object()
        counters.waiting[key] = started = self._loop.time()
        try:
            result = await self._request(submit, deadline)
        finally:
            del counters.waiting[key]
        counters.add(1, 0, started)
        return result

    def _try_request(
        self, counters: OperationCounters, submit: Callable[[DoneCallback], object], done: DoneCallback
    ) -> bool:
        """Send a request to the server now and pass its result to ``done``, avoiding a task, future and timer.

        Returns False, and sends nothing, if requests must currently wait or fail. ``counters`` gets the latency.
        """
        if not self.is_open or self._abandoned or not self.has_lease():
            return False

        deadline = self._deadline()
        key = object()
        counters.waiting[key] = self._loop.time()

        def on_result(result: Any) -> None:
            started = counters.waiting.pop(key)
            if not isinstance(result, ServerLost):
                counters.add(1, 0, started)
                done(result)
                return
            task = self._loop.create_task(self._request(submit, deadline))  # repeats it after the reconnect
            self._retry_tasks.add(task)
            task.add_done_callback(partial(self._on_retry_done, done))

        self._send(submit, on_result, deadline)
        return True

    def _on_retry_done(self, done: DoneCallback, task: asyncio.Task[Any]) -> None:
        self._retry_tasks.remove(task)
        if not task.cancelled():  # cancelled only at shutdown
            done(task.exception() or task.result())

    async def _request_ungated(self, submit: Callable[[DoneCallback], object], deadline: float = inf) -> Any:
        """Send a request to the server even while host requests are held, and return its result. Raises VolumeError."""
        future: asyncio.Future[Any] = self._loop.create_future()

        def on_result(result: Any) -> None:
            if not future.cancelled():
                future.set_result(result)

        self._send(submit, on_result, deadline)

        try:
            result = await future
        finally:
            self._abandon(on_result)  # after a cancellation, the request is still running at the server
        if isinstance(result, VolumeError):
            raise result
        return result

    def _send(self, submit: Callable[[DoneCallback], object], done: DoneCallback, deadline: float) -> None:
        self._in_flight[done] = deadline
        self.idle.clear()
        if deadline < self._timer_at:
            self._set_timer(deadline)
        try:
            submit(partial(self._on_request_done, done))
        except VolumeError as error:
            self._loop.call_soon(self._on_request_done, done, error)

    def _set_timer(self, at: float) -> None:
        self._timer_at = at
        if at < inf:
            self._loop.call_at(at, self._on_timer, at)

    def _on_timer(self, at: float) -> None:
        if at != self._timer_at:
            return  # superseded by an earlier timer
        expired = [done for done, deadline in self._in_flight.items() if deadline <= at]
        for done in expired:
            self._abandon(done)
        self._set_timer(min(self._in_flight.values(), default=inf))
        for done in expired:
            done(self._timeout_error())

    def _abandon(self, done: DoneCallback) -> None:
        if self._in_flight.pop(done, None) is not None:
            self._abandoned.add(done)

    def _timeout_error(self) -> InTransition:
        if not self._has_logged_timeout:
            log.warning(
                "%s: no response for %g s; commands fail with NOT READY, ALUA transition (2/04/0A)",
                self.name,
                REQUEST_TIMEOUT_SECONDS,
            )
        self._has_logged_timeout = True
        return InTransition(f"{self.name}: request timed out")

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
