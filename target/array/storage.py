"""The storage of an array: its state directory, and the opening of backing stores, side files and bitmaps. [IO]"""

import asyncio
import logging
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from storage_model.pair.dirty_bitmap import DirtyBitmap
from target.array.backends import Backend, create_image, open_backend
from target.configuration.array_identity import choose_serial
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.snapshots.file_store import SideFileDirectory, TemporarySideFiles, directory_beside
from target.snapshots.interfaces import SideFileStore
from target.snapshots.memory_store import MemorySideFiles
from target.state.closed_volumes import ClosedVolumes
from target.state.metadata_store import METADATA_FILE, MetadataStore
from target.state.reserve import fill_reserve
from target.state.sanitize_store import SanitizeStore
from target.state.served_files import ServedFiles
from target.state.state_directory import StateDirectory
from target.volumes.bitmap_file import BitmapFile
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import access_store
from target.volumes.unflushed_writes import UnflushedWrites
from target.volumes.volume_identity import write_volume_id

log = logging.getLogger("pairvol.array")


class Storage:
    """The only way in which an array reaches its disks. The simulator and ``--check`` substitute subclasses.

    The object owns ``metadata`` and the locked ``directory``.
    """

    def __init__(self, config: ArrayConfig, metadata: MetadataStore, directory: StateDirectory | None = None) -> None:
        self.metadata = metadata
        self.is_durable = config.state_dir is not None
        """True if the metadata survives a restart."""
        self.served_files = ServedFiles(metadata, base_directory(config))
        self.closed_volumes = ClosedVolumes(metadata)
        self.sanitize = SanitizeStore(metadata, config.background_rate)
        self._directory = directory
        self._lost_writes: dict[Path, UnflushedWrites] = {}  # of closed files

    @classmethod
    def open(cls, config: ArrayConfig) -> "Storage":
        """Lock the state directory, if there is one, and open the metadata. Raises UserError."""
        with ExitStack() as opened:
            directory = None if config.state_dir is None else StateDirectory(Path(config.state_dir))
            if directory is not None:
                opened.callback(directory.close)
            path = None if directory is None else directory.path / METADATA_FILE
            metadata = opened.enter_context(MetadataStore(path, choose_serial(config), given=bool(config.serial)))
            if directory is not None:
                directory.record_config_file(config.source)
                fill_reserve(directory.path, should_create=True)
            storage = cls(config, metadata, directory)
            opened.pop_all()
        return storage

    @property
    def state_dir(self) -> Path | None:
        """The locked state directory, or None."""
        return None if self._directory is None else self._directory.path

    async def open_backend(
        self, config: VolumeConfig, array: ArrayConfig, old_size_bytes: int | None, free_space: Callable[[int], None]
    ) -> Backend:
        """Open a backing store as ``backends.open_backend`` does, with the writes that it had lost when it closed."""
        served = self.served_files.find(config)
        if config.rbd is not None and config.size_bytes is not None and not (served and served.is_configured):
            await create_image(config, array)  # but never again, because hosts would read zeros instead of their data
        backend = await open_backend(config, array, old_size_bytes, free_space)
        if self._lost_writes and isinstance(store := backend.store, FileVolume):
            store.unflushed = self._lost_writes.pop(store.real_path, store.unflushed)
        return backend

    async def close_backend(self, backend: Backend) -> None:
        """Close a backing store. Raises VolumeError.

        The ranges that a file has lost to writeback errors still count as lost if a reload opens it again.
        """
        store = backend.store
        try:
            await store.close()
        finally:
            if isinstance(store, FileVolume) and store.has_lost_writes:
                self._lost_writes[store.real_path] = store.unflushed

    async def open_side_files(self, config: VolumeConfig, backend: Backend) -> SideFileStore:
        """Return the storage for the side files of a volume's snapshots, not yet scanned. Raises UserError."""
        if not backend.is_persistent:
            return MemorySideFiles()
        file = backend.regular_file
        beside = None if file is None else await access_store(file, partial(directory_beside, file))
        if self.state_dir is None:
            return TemporarySideFiles(Path(tempfile.gettempdir()) if beside is None else beside.parent)
        directory = beside or self.state_dir / "snapshots" / backend.volume_id
        return SideFileDirectory(directory, f"{self.metadata.identity[:8]}-{backend.volume_id}")

    def restore_volume_id(self, path: Path, volume_id: str) -> None:
        """Give a file the ID that it has lost. Blocks; raises UserError."""
        write_volume_id(path, volume_id)
        log.warning("volume file %s: its extended attributes were lost; its volume ID is restored", path)

    def open_bitmap(self, pair: str) -> BitmapFile:
        """Return the file of a pair's dirty bitmap, which the caller loads and closes."""
        assert self.state_dir is not None, "pairs require a state directory"
        return BitmapFile(self.state_dir / f"{pair}.bitmap", self.metadata.watchdog)

    async def create_bitmap(self, pair: str, size_bytes: int) -> None:
        """Create the bitmap file of a new pair in a thread, so that its loading need not sync it. Raises UserError."""
        with closing(self.open_bitmap(pair)) as file:
            await asyncio.to_thread(file.load, DirtyBitmap(size_bytes), paired=False)

    def close(self) -> None:
        """Close the metadata, and unlock the state directory."""
        self.metadata.close()
        if self._directory is not None:
            self._directory.close()
