"""A gate that lets a pair change quiesce the writes of a replica. [C]"""

from asyncio import Event


class WriteGate:
    """A shared/exclusive barrier. I/O enters and leaves; a pair change closes the gate and waits until it is empty."""

    __slots__ = ("_idle", "_open", "close_count", "in_flight")

    def __init__(self) -> None:
        self.in_flight = 0
        """The number of operations inside the gate, bounded by the LU's task set and the copy window. Read-only."""
        self.close_count = 0
        """The number of changes that currently hold the gate closed. The gate is open at 0."""
        self._open = Event()
        self._open.set()
        self._idle = Event()  # meaningful only while the gate is closed

    async def enter(self) -> None:
        """Wait until no pair change holds the gate closed, then count the caller's I/O as in flight.

        The caller must then check again that the I/O is allowed, because the pair may have changed during the wait.
        """
        while self.close_count:
            await self._open.wait()
        self.in_flight += 1

    def enter_nowait(self) -> None:
        """Count the caller's I/O as in flight, without waiting. The caller has checked that the gate is open."""
        self.in_flight += 1

    def leave(self) -> None:
        """Stop counting the caller's I/O as in flight, whether it succeeded or failed. A pair change may await this."""
        self.in_flight -= 1
        if self.close_count and not self.in_flight:
            self._idle.set()

    async def close(self) -> None:
        """Close the gate and wait until all operations have left it."""
        self.close_nowait()
        try:
            await self.drain()
        except BaseException:
            self.open()
            raise

    def close_nowait(self) -> None:
        """Close the gate without waiting, so that the caller can close several gates before it drains them."""
        self.close_count += 1
        self._open.clear()

    async def drain(self) -> None:
        """Wait until all operations have left the gate, which the caller has closed."""
        if self.in_flight:
            self._idle.clear()
            await self._idle.wait()

    def open(self) -> None:
        """Release one hold on the closed gate. Waiting I/O resumes once every close has been matched by an open."""
        self.close_count -= 1
        if not self.close_count:
            self._open.set()
