"""The watchdog through which every write to the state directory passes, to detect failed and stalled writes. [C]"""

from asyncio import Future
from collections.abc import Callable
from functools import partial

from storage_model.volume import InTransition

_STALLED_MESSAGE = "I/O to the state directory is stalled"


class StateWatchdog:
    """Tracks the writes in flight to the state directory. Time passes only through :meth:`tick`."""

    def __init__(self) -> None:
        self.on_failure: Callable[[str], None] = lambda reason: None
        """Called with the cause of a failed or abandoned write, before the writer gets the error."""
        self._ticks = 0
        self._in_flight: dict[Future[None], int] = {}  # the writer's future -> start tick, oldest first
        self._is_stalled = False

    @property
    def oldest_age_ticks(self) -> int:
        """The age of the oldest write in flight, or 0 if there is none."""
        return self._ticks - next(iter(self._in_flight.values()), self._ticks)

    def tick(self) -> None:
        """Advance time. It is counted instead of measured, so that a paused machine does not look stalled."""
        self._ticks += 1

    async def run(self, write: "Callable[[], Future[None]]") -> None:
        """Start ``write`` and wait for it. Raises its error, or InTransition if the state directory is stalled."""
        if self._is_stalled:
            raise InTransition(_STALLED_MESSAGE)
        operation = write()
        result: Future[None] = Future()
        self._in_flight[result] = self._ticks
        operation.add_done_callback(partial(self._on_write_done, result))
        await result

    def abandon_writes(self) -> None:
        """Fail the writes in flight, and all new ones until the disk has completed those.

        As after any failed write, the data may or may not reach the disk.
        """
        if self._in_flight and not self._is_stalled:
            self._is_stalled = True
            self.on_failure(_STALLED_MESSAGE)
            for result in self._in_flight:
                if not result.done():
                    result.set_exception(InTransition(_STALLED_MESSAGE))

    def _on_write_done(self, result: "Future[None]", operation: "Future[None]") -> None:
        del self._in_flight[result]
        self._is_stalled = self._is_stalled and bool(self._in_flight)
        if operation.cancelled():
            result.cancel()
        elif error := operation.exception():
            self.on_failure(f"a write to the state directory failed: {error}")
            if not result.done():
                result.set_exception(error)
        elif not result.done():
            result.set_result(None)
