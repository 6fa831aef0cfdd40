"""The pause of a polling loop, which another task can end early. [IO]"""

import asyncio


class PollTimer:
    """A replacement for ``asyncio.sleep`` in one polling loop."""

    def __init__(self) -> None:
        self._expired: asyncio.Future[None] | None = None

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``, or until :meth:`expire` is called."""
        loop = asyncio.get_running_loop()
        self._expired = loop.create_future()
        timer = loop.call_later(seconds, self.expire)
        try:
            await self._expired
        finally:
            timer.cancel()

    def expire(self) -> None:
        """End the current :meth:`sleep`. Does nothing while the loop is polling, so that polls never overlap."""
        if self._expired is not None and not self._expired.done():
            self._expired.set_result(None)
