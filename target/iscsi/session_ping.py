"""The pings by which the array finds out whether an initiator is alive. [IO]"""

import asyncio
from collections.abc import Callable

from target.runtime.shielding import shield

PING_TIMEOUT_SECONDS = 2.0


class SessionPing:
    """The on-demand pings of one session. Concurrent callers share one ping, and a timeout does not end the session.

    It keeps no reference to its connection, so that a closed connection is freed without the garbage collector.
    """

    def __init__(self) -> None:
        self._ended: asyncio.Event | None = None
        self._sent_at = float("-inf")
        self._reply: asyncio.Future[bool] | None = None

    async def confirm(
        self, send: Callable[[], None], cancel: Callable[[], None], last_received: Callable[[], float]
    ) -> bool:
        """Return True if the initiator sends anything after this call, within ``PING_TIMEOUT_SECONDS``.

        ``send`` sends a NOP-In, and ``cancel`` is called if that times out. ``last_received`` returns the event loop's
        time of the initiator's latest PDU.
        """
        loop = asyncio.get_running_loop()
        asked_at = loop.time()

        # Concurrent callers share the ping that is in flight.
        if self._ended is None:
            # An initiator that has been silent since the previous ping gets no new one, because waiting for another
            # timeout would only block the replication link.
            if last_received() < self._sent_at:
                return False
            self._ended = asyncio.Event()
            self._sent_at = asked_at
            loop.call_later(PING_TIMEOUT_SECONDS, self._on_timeout, self._ended, cancel)
            send()

        if self._ended is not None:  # None if send() has ended the connection
            await self._ended.wait()
        return last_received() >= asked_at

    async def request_reply(self, send: Callable[[], None]) -> bool:
        """Send a NOP-In with ``send``, and wait for the reply itself. Return False if the connection ends first."""
        reply = self._reply = self._reply or asyncio.get_running_loop().create_future()
        send()
        return await shield(reply)

    def end(self, *, is_answered: bool = False) -> None:
        """Wake the callers, because the reply has arrived or the connection has ended."""
        reply = self._reply
        self._reply = None
        if reply is not None:
            reply.set_result(is_answered)
        self._end_confirmation()

    def _end_confirmation(self) -> None:
        ended = self._ended
        self._ended = None
        if ended is not None:
            ended.set()

    def _on_timeout(self, ping: asyncio.Event, cancel: Callable[[], None]) -> None:
        if ping is self._ended:
            self._end_confirmation()
            if self._reply is None:  # otherwise the ping is shared with a caller that has its own timeout
                cancel()
