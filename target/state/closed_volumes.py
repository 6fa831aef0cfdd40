"""The record of the closed volumes that have snapshots, which detects a change or a rename meanwhile. [IO]

A write that bypasses the array is not copied, and so changes the snapshots too. As in ``offline_changes``, the file's
size and mtime are stored when it is closed, and deleted before the first write. After a crash, there is no comparison.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from storage_model.volume import VolumeError
from target.state.metadata_store import ClosedVolume, MetadataStore
from target.state.offline_changes import is_unchanged, sync_and_stat
from target.volumes.volume_identity import read_volume_id

log = logging.getLogger("pairvol.snapshot")


class ClosedVolumes:
    """The closed volumes by volume ID. A ``path`` is None unless the volume is a file."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._closed = store.load_closed_volumes()

    def get_name(self, volume_id: str) -> str | None:
        """Return the name under which a volume was last served."""
        return self._closed[volume_id].name if volume_id in self._closed else None

    def has_changed(self, volume_id: str, path: Path | None) -> bool:
        closed = self._closed.get(volume_id)
        return bool(path and closed and closed.stat and is_unchanged(path, closed.stat) is False)

    @asynccontextmanager
    async def opening(self, path: Path | None) -> AsyncIterator[None]:
        """Accept the change that opening a file in the body makes: preallocation and growth update its mtime."""
        volume_id = (read_volume_id(path) if path is not None and self._closed else None) or ""
        was_unchanged = volume_id in self._closed and not self.has_changed(volume_id, path)
        yield
        if was_unchanged and self.has_changed(volume_id, path):
            await self.record(self._closed[volume_id].name, volume_id, path)

    async def clear(self, name: str, volume_id: str) -> None:
        """Durably delete the entries with this name or ID, before the first write. Raises MediumFailure."""
        for key in [key for key, closed in self._closed.items() if key == volume_id or closed.name == name]:
            await self._store.save_closed_volume(key, None)
            del self._closed[key]

    async def record(self, name: str, volume_id: str, path: Path | None) -> None:
        """Store the entry of a volume, after its last write."""
        closed = ClosedVolume(name, None if path is None else await asyncio.to_thread(sync_and_stat, path))
        self._closed[volume_id] = closed
        try:
            await self._store.save_closed_volume(volume_id, closed)
        except VolumeError as error:
            log.warning("volume %s: %s; the next start cannot detect a change that damages its snapshots", name, error)
