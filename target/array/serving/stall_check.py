"""The check that keeps a management command from waiting for a volume's hung disk. [IO]"""

import asyncio
import math
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Protocol

from target.volume import Volume
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import StoreUnresponsive, access_store

SLOW_WRITE_SECONDS = 2.0  # how long a command waits for a blocked write, before the disk counts as hung
_STALL_POLL_SECONDS = 0.02


class CheckedVolume(Protocol):
    """A ``ServedVolume``, whose store may be replaced between two checks."""

    @property
    def name(self) -> str: ...

    @property
    def store(self) -> Volume: ...

    @property
    def is_stalled(self) -> bool: ...

    @property
    def is_declared_stalled(self) -> bool: ...


class StallCheck:
    def __init__(self, volume: CheckedVolume) -> None:
        self._volume = volume
        self._hung_at = -math.inf
        """The monotonic time at which :meth:`check_responds` last failed."""

    async def check_responds(self) -> None:
        """Raise StoreUnresponsive if the volume's disk hangs. A command calls this before it starts I/O to it.

        It waits for a write that is only slow, unless a check has just failed.
        """

        def is_blocked() -> bool:
            return self._volume.is_stalled or self._volume.is_declared_stalled

        now = asyncio.get_running_loop().time
        has_just_failed = now() - self._hung_at <= SLOW_WRITE_SECONDS
        deadline = 0.0 if has_just_failed else now() + SLOW_WRITE_SECONDS
        while is_blocked() and now() < deadline:  # noqa: ASYNC110 (threads end the stall)
            await asyncio.sleep(_STALL_POLL_SECONDS)

        if is_blocked():
            self._hung_at = now()
            raise StoreUnresponsive(f"volume {self._volume.name}: disk I/O is stalled", fix="see pairvol health")
        if isinstance(store := self._volume.store, FileVolume):
            with suppress(OSError):  # the I/O reports a failed disk
                await access_store(store.path, partial(os.statvfs, store.file.real_path))

    async def run_while_responding[T](self, work: Callable[[], Coroutine[None, None, T]]) -> T:
        """Run ``work`` for as long as the volume's disk responds. Otherwise cancel it, and raise StoreUnresponsive.

        This is for work of any duration under a lock that the replacement of the disk needs too.
        """
        await self.check_responds()

        task = asyncio.create_task(work())
        try:
            await asyncio.wait([task], timeout=SLOW_WRITE_SECONDS)
            while not task.done():
                await self.check_responds()
                await asyncio.wait([task], timeout=SLOW_WRITE_SECONDS)
        finally:
            task.cancel()
        return task.result()
