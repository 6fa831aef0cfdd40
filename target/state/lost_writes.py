"""The durable copy of the ranges that a volume file has lost to writeback errors. [IO]

Linux forgets such an error with the last descriptor. Without this copy, the flushes of a local volume would succeed
again after a restart. A replica uses its copy only across reloads, because its pair record has ``disk_failed``.
"""

import asyncio
import logging

from storage_model.volume import VolumeError
from target.runtime.background_tasks import RunningTasks
from target.state.metadata_store import MetadataStore
from target.volumes.durability.unflushed_writes import Range

log = logging.getLogger("pairvol.array")


class LostWrites:
    """The lost ranges of all stores, by volume ID. They are saved in the background, in the order of their changes."""

    def __init__(self, metadata: MetadataStore) -> None:
        self._metadata = metadata
        self._ranges = metadata.load_lost_writes()
        self._unsaved: set[str] = set()
        self._saving = RunningTasks()  # at most one

    def get(self, volume_id: str) -> list[Range]:
        return self._ranges.get(volume_id, [])

    def update(self, volume_id: str, ranges: list[Range]) -> None:
        """Replace the lost ranges of a store, and start to save them."""
        if ranges != self.get(volume_id):
            self._ranges[volume_id] = ranges
            self._unsaved.add(volume_id)
            self._start_save()

    def forget(self, volume_id: str) -> None:
        """Drop the ranges of a store that is not open. The next save deletes them."""
        if self._ranges.pop(volume_id, None):
            self._unsaved.add(volume_id)

    async def wait_until_saved(self) -> None:
        """Wait for the save of all changes, and repeat one that has failed. A failure is only logged."""
        self._start_save()
        if self._saving:
            await asyncio.wait(list(self._saving))

    def _start_save(self) -> None:
        if self._unsaved and not self._saving:
            self._saving.add(asyncio.create_task(self._save()))

    async def _save(self) -> None:
        while changed := {volume_id: self.get(volume_id) for volume_id in self._unsaved}:
            self._unsaved.clear()
            try:
                await self._metadata.save_lost_writes(changed)
            except VolumeError as error:
                self._unsaved.update(changed)
                log.warning("%s; the array tries again when it closes the volume", error)
                return
