"""The snapshot filter of each volume of an array, from the opening of its backing store to the close. [IO]"""

import asyncio
import logging
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.backends import BackingStore, has_atomic_writes
from target.configuration.volumes import VolumeConfig
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SideFileStore, VolumeSnapshots
from target.snapshots.memory_store import MemorySideFiles
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import MetadataStore
from target.volumes.block_device import is_block_device
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.network_volume import NetworkVolume
from target.volumes.side_files import SideFileDirectory, TemporarySideFiles, directory_beside, list_side_files

log = logging.getLogger("pairvol.snapshot")


class VolumeFilters:
    """The owner of an array's ``snapshots`` and their side files. Without ``state_dir``, they end with the process."""

    def __init__(self, store: MetadataStore, state_dir: Path | None) -> None:
        self._store = store
        self._state_dir = state_dir
        self.snapshots = ArraySnapshots(store, time.time, asyncio.sleep)
        self._directories: dict[str, SideFileDirectory] = {}  # by volume name
        self._retiring: set[asyncio.Task[None]] = set()

    async def attach(self, config: VolumeConfig, store: BackingStore, problem: str = "") -> None:
        """Put the filter over an open store, before its first write. Raises UserError or VolumeError.

        ``problem``, unless empty, invalidates the snapshots. If the volume has a filter already, its store is being
        replaced, and the caller must switch to the new filter without awaiting.
        """
        name = config.name
        old_filter, old_files = self.snapshots.volumes.get(name), self._directories.get(name)
        if isinstance(store, MemoryVolume):
            await self.snapshots.forget(name)  # they were of the previous process's data
        files = await self.open_side_files(config, store)
        await self.snapshots.attach(
            name,
            store,
            files,
            native=None if config.rbd is None else self._make_rbd_snapshots(store, files),
            problem=problem,
            has_atomic_writes=has_atomic_writes(store),
            is_writing_now=lambda: isinstance(store, FileVolume) and store.is_writing,
        )
        if isinstance(files, SideFileDirectory):
            self._directories[name] = files
        if old_filter is not None:
            numbers = [record.number for record in self.snapshots.list_records(volume=name)]
            task = asyncio.create_task(_retire(old_filter, old_files, numbers))  # its disk may never respond
            self._retiring.add(task)
            task.add_done_callback(self._retiring.discard)

    def _make_rbd_snapshots(self, store: BackingStore, files: SideFileStore) -> VolumeSnapshots:
        """Return Ceph's snapshots. Copy-before-write would miss the writes of other gateways."""
        from target.ceph.rbd_snapshots import RbdSnapshots  # see target.deferred_imports
        from target.ceph.rbd_volume import RbdVolume

        assert isinstance(store, RbdVolume)
        return RbdSnapshots(store, files, has_durable_catalog=self._state_dir is not None)

    async def open_side_files(self, config: VolumeConfig, store: BackingStore) -> SideFileStore:
        """Return the storage for the side files of a volume. Raises UserError."""
        if not isinstance(store, FileVolume | NetworkVolume):
            return MemorySideFiles()
        beside = directory_beside(store.path) if _is_regular_file(store) and isinstance(store, FileVolume) else None
        if self._state_dir is None:
            if beside is not None and not config.write_protected and list_side_files(beside):
                raise UserError(
                    f"volume {config.name}: it has snapshots, which writes without their state directory would damage;"
                    f" add --state-dir, make the volume write-protected, or delete them: rm -r {beside}"
                )
            return TemporarySideFiles(Path(tempfile.gettempdir()) if beside is None else beside.parent)
        directory = beside or self._state_dir / f"{store.volume_id}.snapshots"
        files = SideFileDirectory(directory, f"{self._store.identity[:8]}-{store.volume_id}")
        await asyncio.to_thread(files.scan, is_writable=not config.write_protected)
        return files

    def list_directories(self) -> list[Path]:
        """Return the directories with the side files of the snapshots that are not lost."""
        names = dict.fromkeys(record.volume for record in self.snapshots.list_records() if not record.problem)
        return [self._directories[name].directory for name in names if name in self._directories]

    async def detach(self, name: str) -> None:
        """Close the snapshots of a volume, if it has a filter. Call before its backing store is closed."""
        await self.snapshots.detach(name)
        if (files := self._directories.pop(name, None)) is not None:
            files.close()


def _is_regular_file(store: BackingStore) -> bool:
    return isinstance(store, FileVolume) and not is_block_device(store.path)


async def _retire(volume: SnapshotVolume, files: SideFileDirectory | None, numbers: list[int]) -> None:
    """Close the snapshots of a replaced store, and delete their side files if that is still possible."""
    await volume.chain.close()
    with suppress(VolumeError):
        for number in numbers:
            await volume.chain.remove(number)
    if files is not None:
        files.close()
