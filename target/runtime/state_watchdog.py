"""The watchdog through which every write to the state directory passes, to detect failed and stalled writes. [C]"""

from asyncio import Future
from collections.abc import Callable
from functools import partial

from storage_model.pair.timeouts import SLOW_STATE_SAVE_TICKS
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
        self.slow_ticks = 0
        """The time for which writes have been in flight since one last completed within ``SLOW_STATE_SAVE_TICKS``."""

    @property
    def oldest_age_ticks(self) -> int:
        """The age of the oldest write in flight, or 0 if there is none."""
        return self._ticks - next(iter(self._in_flight.values()), self._ticks)

    @property
    def is_slow(self) -> bool:
        """True from a write that takes ``SLOW_STATE_SAVE_TICKS`` until one completes faster."""
        return self.slow_ticks >= SLOW_STATE_SAVE_TICKS

    def tick(self) -> None:
        """Advance time. It is counted instead of measured, so that a paused machine does not look stalled."""
        self._ticks += 1
        self.slow_ticks += bool(self._in_flight)

    async def run(self, write: Callable[[], Future[None]]) -> None:
        """Start ``write`` and wait for it. Raises its error, or InTransition if the state directory is stalled."""
        if self._is_stalled:
            raise InTransition(_STALLED_MESSAGE)
        operation = write()
        result: Future[None] = Future()
        self._in_flight[result] = self._ticks
        operation.add_done_callback(partial(self._on_write_done, result))
        await result

    def abandon_writes(self, reason: str = _STALLED_MESSAGE) -> None:
        """Fail the writes in flight, and all new ones until the disk has completed those.

        As after any failed write, the data may or may not reach the disk.
        """
        if self._in_flight and not self._is_stalled:
            self._is_stalled = True
            self.on_failure(reason)
            for result in self._in_flight:
                if not result.done():
                    result.set_exception(InTransition(reason))

    def _on_write_done(self, result: Future[None], operation: Future[None]) -> None:
        if self._ticks - self._in_flight.pop(result) < SLOW_STATE_SAVE_TICKS:
            self.slow_ticks = 0
        self._is_stalled = self._is_stalled and bool(self._in_flight)
        if operation.cancelled():
            result.cancel()
        elif error := operation.exception():
            self.on_failure(f"a write to the state directory failed: {error}")
            if not result.done():
                result.set_exception(error)
        elif not result.done():
            result.set_result(None)
