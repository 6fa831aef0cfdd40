"""A condition variable without a lock, for tasks that would otherwise poll. [C]"""

from asyncio import Event
from collections.abc import Callable


class ChangeSignal:
    """The signal that some state may have changed. The owner of that state calls :meth:`notify` after each change."""

    def __init__(self) -> None:
        self._changed = Event()

    def notify(self) -> None:
        """Make each waiting task test its condition again."""
        self._changed.set()
        self._changed.clear()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Return once ``condition`` is true; without suspending if it already is."""
        while not condition():
            await self._changed.wait()
