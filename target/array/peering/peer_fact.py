"""A fact that the peer announces. It is stored, so that an array that restarts without its peer still has it. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from storage_model.volume import VolumeError
from target.runtime.background_tasks import RunningTasks


class PeerFact[T]:
    """The ``latest`` value of a fact. ``save`` runs in the background, so that a slow disk does not delay the link."""

    def __init__(self, stored: T | None, save: Callable[[T], Awaitable[None]]) -> None:
        self.latest = self._stored = stored
        self._save = save
        self._saving = RunningTasks()

    def on_announced(self, value: T) -> None:
        """Record ``value``, and store it in the background."""
        self.latest = value
        if value != self._stored and not self._saving:
            self._saving.add(asyncio.create_task(self._save_latest()))

    async def _save_latest(self) -> None:
        with suppress(VolumeError):  # the next handshake retries
            while (value := self.latest) is not None and value != self._stored:
                await self._save(value)
                self._stored = value

    async def stop(self) -> None:
        await self._saving.stop()
