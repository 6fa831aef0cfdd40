"""The turns in which reports run on the event loop, so that hosts wait for one step of one report at most. [IO]

A report must see all volumes at one instant, which takes a tenth of a second in a large array. Without turns, the steps
of concurrent reports would run back to back, until the peer timed out and took over.
"""

import asyncio

_PAUSE_PER_STEP = 0.25
"""The time that hosts get after a step, relative to its duration. A write needs several iterations of the loop."""
_MAX_PAUSE_SECONDS = 0.1


class ReportTurns:
    """A FIFO queue of steps. The limits on commands and connections bound its length."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def take(self) -> None:
        """Wait for a turn. It lasts until the calling task is next suspended, so it needs no release."""
        await self._lock.acquire()
        loop = asyncio.get_running_loop()
        loop.call_soon(self._end_turn, loop.time())

    def _end_turn(self, began_at: float) -> None:
        loop = asyncio.get_running_loop()
        pause_seconds = min((loop.time() - began_at) * _PAUSE_PER_STEP, _MAX_PAUSE_SECONDS)
        loop.call_later(pause_seconds, self._lock.release)
