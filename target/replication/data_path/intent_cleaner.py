"""The background work that shrinks the write-intent log once hosts stop writing, and at a shutdown. [C]"""

from asyncio import Task, create_task
from contextlib import suppress

from storage_model.volume import VolumeError
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.replica.dirty_regions import DirtyRegions
from target.runtime.background_tasks import BackgroundTasks


class IntentCleaner:
    """Shrinks the write-intent log of one replica. A failed save is ignored, because extra dirty bits are safe."""

    def __init__(self, dirty: DirtyRegions, primary: PrimaryVolume, tasks: BackgroundTasks) -> None:
        self._dirty = dirty
        self._primary = primary
        self._tasks = tasks
        self._task: Task[None] | None = None

    def end_period(self) -> None:
        """Deactivate unused extents, and checkpoint an idle pair. Call this every ``WRITE_INTENT_PERIOD_SECONDS``."""
        needs_flush = self._dirty.end_period() and self._dirty.has_unflushed
        if (needs_flush or self._dirty.needs_save) and (self._task is None or self._task.done()):
            self._task = create_task(self._clean(needs_flush=needs_flush))
            self._tasks.add(self._task)

    def start_final_cleaning(self) -> Task[None]:
        """Start to reduce the log to the regions that differ, for a shutdown. Return the task."""
        task = create_task(self._clean_finally())
        self._tasks.add(task)
        return task

    async def _clean_finally(self) -> None:
        with suppress(VolumeError):
            await self._dirty.save_exact()  # first, because the shutdown may not wait for the flush
        await self._clean(needs_flush=self._dirty.has_unflushed)

    async def _clean(self, *, needs_flush: bool) -> None:
        if needs_flush:
            await self._primary.checkpoint_if_possible()
        if self._dirty.needs_save:
            with suppress(VolumeError):
                await self._dirty.save()
