"""The limit on the number of groups that an array resyncs automatically at the same time. [C]"""

import logging
from asyncio import Event, Task, create_task
from collections import deque

from storage_model.pair.timeouts import RESYNC_QUEUE_STALL_SECONDS
from target.replication.replica.throttle import Sleep

log = logging.getLogger("pairvol.pair")

MAX_CONCURRENT_RESYNCS = 16


class ResyncQueue:
    """A FIFO semaphore with ``MAX_CONCURRENT_RESYNCS`` slots, whose holders cannot block the queue for ever.

    If no slot has been released for ``RESYNC_QUEUE_STALL_SECONDS``, the oldest holder continues without one. Thus
    stuck or huge resyncs increase the concurrency by only one in that time.
    """

    def __init__(self, sleep: Sleep) -> None:
        self._sleep = sleep
        self._holders: list[Event] = []  # oldest first
        self._waiters: deque[Event] = deque()
        self._timer: Task[None] | None = None

    def enqueue(self) -> Event:
        """Return a ticket that is set once it has a slot. Pass it to :meth:`release` in any case."""
        self._waiters.append(ticket := Event())
        self._admit()
        if len(self._waiters) == 1:
            log.info("automatic resync: %d groups are resyncing; the others wait for their turn", len(self._holders))
        return ticket

    def release(self, ticket: Event) -> None:
        """Give up the ticket's slot, or its place in the queue. Idempotent."""
        if ticket in self._holders:
            self._holders.remove(ticket)
            self._stop_timer()
        elif not ticket.is_set() and ticket in self._waiters:
            self._waiters.remove(ticket)
        self._admit()

    def _admit(self) -> None:
        while self._waiters and len(self._holders) < MAX_CONCURRENT_RESYNCS:
            self._holders.append(self._waiters.popleft())
            self._holders[-1].set()
        if not self._waiters:
            self._stop_timer()
        elif self._timer is None:
            self._timer = create_task(self._expire_oldest())

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def _expire_oldest(self) -> None:
        await self._sleep(RESYNC_QUEUE_STALL_SECONDS)
        self._timer = None
        self.release(self._holders[0])
