"""The array's event loop: asyncio with adaptive busy polling before it blocks. [IO]"""

import asyncio
import logging
import os
from collections.abc import Callable
from time import perf_counter
from typing import Final

from target.runtime.handoff_check import find_handoff_obstacle
from target.runtime.lean_loop import Poll
from target.runtime.loop_handoff import HandoffLoop

log = logging.getLogger("pairvol.array")

BUSY_POLL_SECONDS: Final = 50e-6
"""How long the loop polls for the next event before it blocks.

On a virtual machine, sleeping and waking up dominates the latency at queue depth 1, and costs more CPU time than
polling.
"""
LONG_BUSY_POLL_SECONDS: Final = 200e-6
"""The busy-poll time after a short sleep. It covers a round trip to the peer array, as for a mirrored write."""
_SHORT_SLEEP_SECONDS: Final = 2 * LONG_BUSY_POLL_SECONDS  # includes the overhead of sleeping and waking up
_PREEMPTED_SECONDS: Final = 500e-6
_MAX_CREDIT: Final = 16
_CREDIT_PER_HIT: Final = 4
_PROBE_INTERVAL_WAITS: Final = 32


class BusyPoller:
    """A wrapper around ``poll`` that busy-polls for BUSY_POLL_SECONDS or LONG_BUSY_POLL_SECONDS before it blocks.

    A credit counter disables polling when it does not pay off. A successful poll earns credit, a failed poll costs
    some, and preemption by another process drops the credit to its negative minimum. Without credit, the loop polls
    in only one wait out of 32, and regains credit from sleeps so short that a long poll might have succeeded. An idle
    array, or one on a busy machine, therefore blocks like any other process. The loop yields the CPU between polls,
    because the initiator may be running on the same one.
    """

    def __init__(self, poll: Poll, clock: Callable[[], float] = perf_counter) -> None:
        self._poll = poll
        self._clock = clock
        self._poll_seconds = BUSY_POLL_SECONDS
        self._credit = 0
        self._wait_count = 0

    def wait(self, timeout: float) -> list[tuple[int, int]]:
        """Wait up to ``timeout`` seconds for epoll events, but busy-poll briefly before blocking.

        Polling earns credit if it finds an event, and loses credit if it does not. Without credit, only an occasional
        wait polls, to find out whether that pays off again.
        """
        poll = self._poll
        if not timeout:
            return poll(0)

        self._wait_count += 1
        started = self._clock()
        if self._credit <= 0 and self._wait_count % _PROBE_INTERVAL_WAITS:
            return self._sleep(timeout, started)

        if ready := poll(0):
            return ready
        elapsed = 0.0
        while not ready and elapsed <= self._poll_seconds:
            os.sched_yield()
            ready = poll(0)
            elapsed = self._clock() - started

        if elapsed >= _PREEMPTED_SECONDS:  # under CPU contention, a sleeper is scheduled sooner than a yielder
            self._credit = -_MAX_CREDIT
        elif ready:
            self._credit = min(self._credit + _CREDIT_PER_HIT, _MAX_CREDIT)
        else:  # a failed long poll is expensive, so it costs more credit
            cost = 1 if self._poll_seconds <= BUSY_POLL_SECONDS else _CREDIT_PER_HIT
            self._credit = max(self._credit - cost, -_MAX_CREDIT)

        if ready:
            return ready
        return self._sleep(max(timeout - elapsed, 0), started)

    def _sleep(self, timeout: float, started: float) -> list[tuple[int, int]]:
        ready = self._poll(timeout)
        was_short = bool(ready) and self._clock() - started <= _SHORT_SLEEP_SECONDS
        self._poll_seconds = LONG_BUSY_POLL_SECONDS if was_short else BUSY_POLL_SECONDS
        if was_short and self._credit <= 0:
            self._credit += 1
        return ready


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create the array's loop: with the handoff if this interpreter can run it, otherwise plain, with a warning."""
    if obstacle := find_handoff_obstacle():
        log.warning("event loop: handoff disabled: %s; all disk writes use worker threads, which is slower", obstacle)
        return asyncio.SelectorEventLoop()
    return HandoffLoop(lambda poll: BusyPoller(poll).wait)
