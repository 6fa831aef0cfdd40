"""A gate that every write of one half passes, and that a change of the pair closes until it is decided. [C]"""

from asyncio import Event


class WriteGate:
    """Counts the writes inside; as many as the logical unit has tasks, and the copy task's window."""

    __slots__ = ("_idle", "_open", "close_count", "in_flight")

    def __init__(self) -> None:
        self.in_flight = 0
        """How many are; to be read only."""
        self.close_count = 0
        """How many changes wait for, or have, the volume to themselves."""
        self._open = Event()
        self._open.set()
        self._idle = Event()  # of use only while the gate is closed

    async def enter(self) -> None:
        """Pass the gate; whoever waited must look again at who may write."""
        while self.close_count:
            await self._open.wait()
        self.enter_nowait()

    def enter_nowait(self) -> None:
        """Pass the gate, which is not ``closed``."""
        self.in_flight += 1

    def leave(self) -> None:
        """The write has ended, however it did."""
        self.in_flight -= 1
        if self.close_count and not self.in_flight:
            self._idle.set()

    async def close(self) -> None:
        """Let nobody in, and wait until those inside have left."""
        self.close_nowait()
        try:
            await self.drain()
        except BaseException:
            self.open()
            raise

    def close_nowait(self) -> None:
        """Let nobody in, without waiting: whoever has several gates to close shuts them all first."""
        self.close_count += 1
        self._open.clear()

    async def drain(self) -> None:
        """Wait until those inside have left; shut by the caller."""
        if self.in_flight:
            self._idle.clear()
            await self._idle.wait()

    def open(self) -> None:
        """Undo one :meth:`close` or :meth:`shut`."""
        self.close_count -= 1
        if not self.close_count:
            self._open.set()
