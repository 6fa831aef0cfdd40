"""A FIFO semaphore that limits both the number and the total size of requests in flight. [C]"""

from asyncio import Event
from collections import deque


class InflightLimit:
    """A limit of ``requests`` in flight with ``size_bytes`` in total. A larger request takes the whole byte budget."""

    def __init__(self, requests: int, size_bytes: int) -> None:
        self._free_requests = requests
        self._free_bytes = self._max_bytes = size_bytes
        self._waiters: deque[tuple[int, Event]] = deque()

    def try_acquire(self, size_bytes: int) -> int | None:
        """Acquire like :meth:`acquire`, but return None instead of waiting."""
        size = min(size_bytes, self._max_bytes)
        if not self._free_requests or size > self._free_bytes or self._waiters:
            return None
        self._free_requests = self._free_requests - 1
        self._free_bytes = self._free_bytes - size
        return size

    async def acquire(self, size_bytes: int) -> int:
        """Wait for a slot and ``size_bytes`` of budget. Return the size to pass to :meth:`release`."""
        if (taken := self.try_acquire(size_bytes)) is not None:
            return taken
        size = await self.acquire_until(size_bytes, Event())
        assert size is not None
        return size

    async def acquire_until(self, size_bytes: int, wakeup: Event) -> int | None:
        """Acquire like :meth:`acquire`, but return None if another task sets ``wakeup`` first. Use each event once."""
        if (taken := self.try_acquire(size_bytes)) is not None:
            return taken

        size = min(size_bytes, self._max_bytes)
        waiter = size, wakeup
        self._waiters.append(waiter)
        try:
            await wakeup.wait()
        except BaseException:
            if not self._withdraw(waiter):  # it got a slot before the cancellation arrived
                self.release(size)
            raise
        return None if self._withdraw(waiter) else size

    def _withdraw(self, waiter: tuple[int, Event]) -> bool:
        """Remove ``waiter`` from the queue. Return False if it has already been given a slot."""
        if waiter not in self._waiters:
            return False
        self._waiters.remove(waiter)
        self._wake_waiters()
        return True

    def hold(self, size_bytes: int) -> _HeldSlot:
        """Return an asynchronous context manager that acquires a slot and releases it."""
        return _HeldSlot(self, size_bytes)

    def release(self, size: int) -> None:
        """Release a slot and the ``size`` that :meth:`acquire` returned, and wake the waiters that now fit."""
        self._free_requests = self._free_requests + 1
        self._free_bytes = self._free_bytes + size
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        while self._waiters and self._free_requests and self._waiters[0][0] <= self._free_bytes:
            size, waiter = self._waiters.popleft()
            self._free_requests = self._free_requests - 1
            self._free_bytes = self._free_bytes - size
            waiter.set()


class _HeldSlot:
    def __init__(self, limit: InflightLimit, size_bytes: int) -> None:
        self._limit = limit
        self._size = size_bytes

    async def __aenter__(self) -> None:
        self._size = await self._limit.acquire(self._size)

    async def __aexit__(self, *_: object) -> None:
        self._limit.release(self._size)
