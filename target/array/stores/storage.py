"""The storage of an array: its state directory, and the opening of backing stores, side files and bitmaps. [IO]"""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import DirtyBitmap
from target.array.stores.backends import Backend, create_image, open_backend
from target.configuration.array_identity import choose_serial
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.configuration.volumes import SourcePoint, VolumeConfig
from target.snapshots.file_store import SideFileDirectory, TemporarySideFiles, directory_beside
from target.snapshots.interfaces import SideFileStore
from target.snapshots.memory_store import MemorySideFiles
from target.state.content_record import ContentRecord
from target.state.lost_writes import LostWrites
from target.state.metadata_store import MetadataStore
from target.state.point_restores import PointRestores
from target.state.reserve import fill_reserve, lending_reserve
from target.state.sanitize_store import SanitizeStore
from target.state.state_directory import StateDirectory
from target.state.stored_format import METADATA_FILE
from target.state.verifications import Verifications
from target.store_identity.closed_volumes import ClosedVolumes
from target.store_identity.image_seal import seal_image
from target.store_identity.incarnations import Incarnations
from target.store_identity.served_files import ServedFiles
from target.volume import Volume
from target.volumes.bitmaps.bitmap_file import BitmapFile, check_bitmap_file
from target.volumes.bitmaps.region_map import open_region_map
from target.volumes.companions.atomic_write_log import MirroredWriteLog
from target.volumes.companions.companion_files import ATOMIC_LOG_SUFFIX, REGION_MAP_SUFFIX
from target.volumes.companions.volume_identity import write_volume_id
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store

if TYPE_CHECKING:
    from target.snapshots.backed_volume import BackingPoint


class LocalVault(Protocol):
    """The recovery points from which promoted volumes read."""

    def open_point(self, point: SourcePoint) -> BackingPoint: ...

    async def list_damage(self, point: SourcePoint) -> Sequence[tuple[int, int]] | None:
        """Return the offset and the length in bytes of each lost range, or None if the whole point is missing."""
        ...


class Storage:
    """The only way in which an array reaches its disks. The simulator and ``config check`` substitute subclasses.

    The object owns ``metadata`` and the locked ``directory``.
    """

    def __init__(self, config: ArrayConfig, metadata: MetadataStore, directory: StateDirectory | None = None) -> None:
        self.metadata = metadata
        self.is_durable = config.state_dir is not None
        """True if the metadata survives a restart."""
        self.served_files = ServedFiles(metadata, base_directory(config))
        self.closed_volumes = ClosedVolumes(metadata)
        self.incarnations = Incarnations(metadata)
        self.point_restores = PointRestores(metadata)
        self.verifications = Verifications(metadata)

        self.lost_writes = LostWrites(metadata)
        for pair in metadata.load_known_pairs().values():  # its record says whether the replica has lost writes
            self.lost_writes.forget(pair.parameters.volume)
        self.sanitize = SanitizeStore(metadata, config.background_rate)
        self.vault: LocalVault | None = None
        """The array's own vault, from which promoted volumes read, once that has started."""
        self._directory = directory

    @classmethod
    def open(cls, config: ArrayConfig) -> Storage:
        """Lock the state directory, if there is one, and open the metadata. Raises UserError."""
        with ExitStack() as opened:
            directory = None if config.state_dir is None else StateDirectory(Path(config.state_dir))
            if directory is not None:
                opened.callback(directory.close)

            path = None if directory is None else directory.path / METADATA_FILE
            with nullcontext() if directory is None else lending_reserve(directory.path):
                metadata = opened.enter_context(MetadataStore(path, choose_serial(config), given=bool(config.serial)))
            if directory is not None:
                directory.record_config_file(config.source)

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
        """Open a backing store with ``backends.open_backend``, and apply the state directory's records of it.

        These are its volume ID, and the ranges in which it has lost writes. A persistent store that only this array
        writes also gets an empty record for content samples, by which it is recognized later.
        """
        # Create an RBD image only for a new volume. If a lost image were created again, hosts would read zeros.
        served = self.served_files.find(config)
        if config.rbd is not None and config.size_bytes is not None and not (served and served.is_configured):
            await create_image(config, array)
        backend = await open_backend(config, array, old_size_bytes, free_space)

        is_device = backend.path != backend.regular_file
        if config.nbd is not None or is_device:  # their IDs follow from their names, which can change
            backend = replace(backend, volume_id=self.served_files.resolve_id(backend.volume_id))

        if isinstance(backend.store, FileVolume) and not config.write_protected:
            unflushed = backend.store.unflushed
            unflushed.on_lost_changed = partial(self.lost_writes.update, backend.volume_id)
            unflushed.add_lost(self.lost_writes.get(backend.volume_id))

        has_other_writers = config.write_protected or backend.gateway is not None
        is_sampled = self.is_durable and backend.persistent_id and not has_other_writers
        return replace(backend, content=ContentRecord()) if is_sampled else backend

    async def close_backend(self, backend: Backend) -> None:
        """Close a backing store. Raises VolumeError.

        The ranges that a file has lost to writeback errors still count as lost when it is opened again.
        """
        try:
            await (backend.backed or backend.store).close()
        finally:
            await self.lost_writes.wait_until_saved()

        store = backend.store
        if isinstance(store, FileVolume) and not (self.is_durable or store.is_device or store.read_only):
            latest = store.unflushed.list_latest()
            sealing = partial(seal_image, store.file.real_path, store.file.inode, backend.edition, latest)
            with suppress(StoreUnresponsive):
                await access_store(store.path, sealing)

    @asynccontextmanager
    async def inspect_backend(self, config: VolumeConfig, array: ArrayConfig) -> AsyncIterator[Backend]:
        """Open an existing NBD export or RBD image at its own size. Raises UserError or VolumeError."""
        backend = await self.open_backend(replace(config, size_bytes=None), array, None, lambda _: None)
        try:
            yield backend
        finally:
            await self.close_backend(backend)

    def load_samples(self, volume_id: str) -> ContentRecord:
        """Return the samples that a store must match. Raises UserError."""
        return self.metadata.load_content(volume_id)

    async def open_side_files(self, config: VolumeConfig, backend: Backend) -> SideFileStore:
        """Return the storage for the side files of a volume's snapshots, not yet scanned. Raises UserError."""
        if not backend.is_persistent:
            return MemorySideFiles()
        file = backend.regular_file
        beside = None if file is None else await access_store(file, partial(directory_beside, file))
        if self.state_dir is None:
            return TemporarySideFiles(Path(tempfile.gettempdir()) if beside is None else beside.parent)
        directory = beside or self.state_dir / "snapshots" / backend.volume_id
        owner = f"{self.metadata.file_tag}-{backend.volume_id}"
        return SideFileDirectory(directory, owner, self.metadata.last_deleted_snapshot, backend.check_handle)

    async def open_region_map(self, backend: Backend, size_bytes: int, *, is_new: bool) -> Volume | None:
        """Open or create the map of a promoted volume. Return None if nothing will read it. Raises OSError."""
        path = self._locate_region_map(backend)
        opening = partial(open_region_map, path, size_bytes, is_new=is_new)
        return await access_store(path, opening, CHANGE_TIMEOUT_SECONDS, discard=FileVolume.close_now)

    async def delete_region_map(self, backend: Backend) -> None:
        """Delete the map of a volume whose record no longer has a point, if that is possible."""
        path = self._locate_region_map(backend)
        with suppress(OSError, UserError):  # it only wastes space
            await access_store(path, path.unlink, CHANGE_TIMEOUT_SECONDS)

    def _locate_region_map(self, backend: Backend) -> Path:
        """Return a path beside the volume's file, so that a rollback of the state directory cannot hide writes."""
        assert self.state_dir is not None, "a vault has a state directory"
        return Path(f"{backend.regular_file or self.state_dir / backend.volume_id}{REGION_MAP_SUFFIX}")

    async def assign_id(self, volume_id: str, store: Path | str) -> None:
        """Durably give ``volume_id`` to a file, or to the device or export with the ID ``store``. Raises UserError."""
        await self.served_files.rename(volume_id, "" if isinstance(store, Path) else store)
        if isinstance(store, Path):
            await access_store(store, partial(write_volume_id, store, volume_id), CHANGE_TIMEOUT_SECONDS)

    async def check_bitmap(self, pair: str) -> None:
        """Raise UserError if a pair's bitmap file cannot be opened, so that only its own group stays offline."""
        if self.state_dir is not None:
            await asyncio.to_thread(check_bitmap_file, self.state_dir / f"{pair}.bitmap")

    def open_bitmap(self, pair: str) -> BitmapFile:
        """Return the file of a pair's dirty bitmap, which the caller loads and closes."""
        assert self.state_dir is not None, "pairs require a state directory"
        return BitmapFile(self.state_dir / f"{pair}.bitmap", self.metadata.watchdog)

    def open_write_log(self, backend: Backend) -> MirroredWriteLog:
        """Return the log for the atomic writes to a replica whose store has none of its own."""
        assert self.state_dir is not None, "pairs require a state directory"
        return MirroredWriteLog(self.state_dir / f"{backend.volume_id}{ATOMIC_LOG_SUFFIX}")

    async def create_bitmap(self, pair: str, size_bytes: int) -> None:
        """Create the bitmap file of a new pair in a thread, so that its loading need not sync it. Raises UserError."""
        with closing(self.open_bitmap(pair)) as file:
            await asyncio.to_thread(file.load, DirtyBitmap(size_bytes), paired=False)

    def close(self) -> None:
        """Close the metadata, and unlock the state directory."""
        self.metadata.close()
        if self._directory is not None:
            fill_reserve(self._directory.path)  # with the space of SQLite's log, before another program takes it
            self._directory.prepare_for_copy()
            self._directory.close()
