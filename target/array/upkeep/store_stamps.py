"""The renewal of the stamps and content samples by which a later start recognizes an older copy of a store. [IO]"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress

from storage_model.volume import VolumeError
from target.array.serving.served_volume import (
    ServedVolume,
)
from target.runtime.background_tasks import BackgroundTasks

START_FLUSH_TIMEOUT_SECONDS = 2.0  # how long a start waits for the flush after a crash, before it continues in parallel
STAMP_INTERVAL_SECONDS = 60.0  # after a crash, a restored copy that is younger than this may pass for the file


class StoreStamps:
    """Flushes and stamps the open ``volumes``, which is a live view by name. A stalled disk delays no caller long."""

    def __init__(self, volumes: Mapping[str, ServedVolume]) -> None:
        self._volumes = volumes
        self._tasks = BackgroundTasks("volume stamps")

    def start(self) -> None:
        """Start the periodic renewal."""
        self._tasks.add(asyncio.create_task(self._stamp_written_stores()))

    def cancel(self) -> None:
        """Cancel the periodic renewal, and the stamps in flight."""
        self._tasks.cancel()

    async def flush_after_crash(self, volumes: Iterable[ServedVolume]) -> None:
        """Flush the writes that a crashed process has left in the page cache, and stamp the stores. Waits briefly."""
        due = [each for each in volumes if each.has_inherited_writes or each.backend.content is not None]
        if tasks := [self._start_stamp(each, should_flush=each.has_inherited_writes) for each in due]:
            await asyncio.wait(tasks, timeout=START_FLUSH_TIMEOUT_SECONDS)

    async def stamp(self, names: Iterable[str]) -> None:
        """Renew the samples and stamps of volumes that have just been flushed. Waits briefly."""
        served = [self._volumes[name] for name in names if name in self._volumes]
        if tasks := [self._start_stamp(volume, should_flush=False) for volume in served]:
            await asyncio.wait(tasks, timeout=START_FLUSH_TIMEOUT_SECONDS)

    def _start_stamp(self, volume: ServedVolume, *, should_flush: bool) -> asyncio.Task[None]:
        async def run() -> None:
            with suppress(VolumeError):  # the flush logs it, and that of a replica notifies the peer
                await volume.flush_and_stamp(should_flush=should_flush)

        task = asyncio.create_task(run())
        self._tasks.add(task)
        return task

    async def _stamp_written_stores(self) -> None:
        """Periodically renew the samples and stamps of the stores that were written, one at a time, until cancelled."""
        while True:
            await asyncio.sleep(STAMP_INTERVAL_SECONDS)
            for volume in list(self._volumes.values()):
                if volume.foreign_writes is not None and not volume.is_stalled:
                    await volume.foreign_writes.check()  # no event reveals a writer that keeps the store open
                    await volume.records.settle_mtimes()  # afterwards, because it would hide that writer
                if volume.is_stamp_due and not volume.is_stalled and self._volumes.get(volume.name) is volume:
                    await asyncio.wait([self._start_stamp(volume, should_flush=True)], timeout=STAMP_INTERVAL_SECONDS)
