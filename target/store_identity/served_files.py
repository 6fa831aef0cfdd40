"""A record of served volume files, so that a removed or unmounted one is not recreated empty. [IO]"""

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.volume import VolumeError
from target.configuration.volumes import VolumeConfig
from target.state.metadata_store import MetadataStore, ServedFile
from target.volumes.companions.companion_files import is_placeholder
from target.volumes.companions.volume_identity import format_reset_id_command, read_volume_id
from target.volumes.linux.block_device import is_block_device, is_missing_device
from target.volumes.opening.path_errors import StoreMissing
from target.volumes.store_access import StoreUnresponsive, access_store

log = logging.getLogger("pairvol.array")


class ServedFiles:
    """The files that the array has served. Paths under ``base`` are stored as relative, so ``base`` can be moved."""

    def __init__(self, store: MetadataStore, base: Path) -> None:
        self._store = store
        self._base = base
        self._prefix = os.path.join(os.path.abspath(base), "")
        self._served = store.load_files()
        self._renamed = store.load_renamed_stores()

    def check_file(self, volume: VolumeConfig, volumes: Iterable[VolumeConfig]) -> None:
        """Raise UserError if a volume's file was served before and is now missing, or seems swapped with another file.

        So does a path that the metadata cannot store.
        Call this before opening the file. ``volumes`` lists all volumes of the array. Blocks.
        """
        try:
            self._key(volume).encode()
        except UnicodeEncodeError:
            raise UserError(f"volume file {volume.file}: its path is not valid UTF-8", fix="rename it") from None

        if volume.file is None or volume.size_bytes is None:  # a file is only created if a size is given
            return

        path = self._base / volume.file
        try:
            size = path.stat().st_size
            if is_placeholder(path):
                raise FileNotFoundError
        except FileNotFoundError:
            name = self._stored_path(volume.file)
            served = self._served.get(name)
            # A file that was served before must still exist, unless its volume was removed and it lay directly beside
            # the metadata. No missing mount can hide such a file, so it was deleted on purpose.
            is_expected = served is not None and (served.is_configured or os.path.dirname(name))
            if is_expected and not is_missing_device(path):
                problem = f"volume file {path} is missing: is its file system mounted?"
                if not volume.is_managed:  # health has better advice for a managed one, such as a restore
                    problem += format_command(" To serve a new, empty one: touch {}", path)
                raise StoreMissing(problem) from None
            return
        except OSError:  # opening the file gives a better error
            return

        if size in (0, volume.size_bytes) or is_block_device(path):
            return

        # The size is wrong. If another misplaced file has the right one, a swap is the likely cause.
        for other in self._mismatched_files(volumes):
            if other != path and _file_size(other) == volume.size_bytes:
                raise UserError(
                    f"volume file {path}: it has {size} bytes, not the {volume.size_bytes} of the volume. The file"
                    f" {other} has the volume's size. If volumes were reordered or removed, they may now have each"
                    " other's files",
                    fix="assign their files with file=FILE",
                )

    def size_before_growth(self, volume: VolumeConfig) -> int | None:
        """Return the size of a volume's file if it must be extended because a larger size is configured; else None.

        Only the file that the array has served qualifies, and only if it has not been truncated since. Blocks.
        """
        served = self.find(volume)
        if served is None or volume.file is None or volume.size_bytes is None or volume.write_protected:
            return None
        path = self._base / volume.file
        size = _file_size(path) or 0  # a block device has 0
        is_smaller = 0 < served.size_bytes <= size < volume.size_bytes
        return size if is_smaller and read_volume_id(path) in (None, served.volume_id) else None

    def _mismatched_files(self, volumes: Iterable[VolumeConfig]) -> Iterator[Path]:
        """Yield the known files that belong to no volume, or whose size differs from their volume's. Blocks."""
        sizes = {self._stored_path(volume.file): volume.size_bytes for volume in volumes if volume.file is not None}
        for name in sorted(self._served.keys() | sizes.keys()):
            path = self._base / name
            if name not in sizes or sizes[name] not in (None, _file_size(path)):
                yield path

    def find(self, volume: VolumeConfig) -> ServedFile | None:
        """Return the entry of the volume's file or URL, or None if the array has never served it."""
        return self._served.get(self._key(volume))

    def resolve_id(self, store_id: str) -> str:
        """Return the volume ID of the device or NBD export whose name yields ``store_id``."""
        if volume_id := next((key for key, each in self._renamed.items() if each and each == store_id), None):
            return volume_id
        while store_id in self._renamed:  # the store that had this name has taken the ID with it
            store_id = _derive_next_id(store_id)
        return store_id

    async def rename(self, volume_id: str, store_id: str) -> None:
        """Durably make ``store_id``, or no ID if it is "", resolve to ``volume_id``. Raises MediumFailure."""
        changes = {key: "" for key, each in self._renamed.items() if each and each == store_id} | {volume_id: store_id}
        await self._store.save_renamed_stores(changes)
        self._renamed |= changes

    def find_other_user(self, volume_id: str, name: str, volumes: Iterable[VolumeConfig]) -> str:
        """Return the name of the one of ``volumes``, other than ``name``, whose store has this ID, or ""."""
        if not self.has_served(volume_id):  # the usual case, which then resolves no paths
            return ""
        for other in volumes:
            entry = self.find(other)
            if volume_id and other.name != name and entry and entry.is_configured and entry.volume_id == volume_id:
                return other.name
        return ""

    def has_served(self, volume_id: str) -> bool:
        """Return True if a store with this ID has an entry."""
        return any(each.volume_id == volume_id for each in self._served.values())

    async def check_not_copy(self, path: Path, volume_id: str, name: str, volumes: Iterable[VolumeConfig]) -> None:
        """Raise UserError if a new store for the volume ``name`` has the ID of another of ``volumes``.

        That volume may be offline, and the array could not start with both once it is back.
        """
        if other := self.find_other_user(volume_id, name, volumes):
            command = await access_store(path, partial(format_reset_id_command, path))
            problem = f"volume file {path} has the same volume ID as volume {other}"
            raise UserError(problem, fix=f"if it is a copy: {command}")

    async def confirm(self, volume: VolumeConfig, volume_id: str) -> None:
        """Durably record that the store with this ID belongs at the volume's path or URL. Raises MediumFailure."""
        entry = {self._key(volume): ServedFile(True, volume_id, volume.size_bytes or 0)}
        await self._store.save_files(entry)
        self._served |= entry

    async def copy_entry(self, old: VolumeConfig, new: VolumeConfig, volume_id: str) -> None:
        """Durably expect the store of ``old``, which has this ID, at the place of ``new``. Raises MediumFailure."""
        served = self.find(old)
        await self.confirm(new if served is None else replace(new, size_bytes=served.size_bytes), volume_id)

    async def record(self, volumes: Iterable[VolumeConfig], opened: Mapping[str, ServedFile]) -> None:
        """Record the configured ``volumes``, and warn once about each file that no longer belongs to a volume.

        ``opened`` describes the open backing stores, by volume name. The entry of an offline volume is unchanged.
        """
        configured = {key: opened.get(volume.name) for volume in volumes if (key := self._key(volume))}
        now = {key: entry._replace(is_configured=key in configured) for key, entry in self._served.items()}
        now |= {key: entry for key, entry in configured.items() if entry is not None}
        changes = {key: entry for key, entry in now.items() if self._served.get(key) != entry}

        await self._warn_orphaned(sorted(changes.keys() - configured.keys()))
        self._served = now
        try:
            await self._store.save_files(changes)
        except VolumeError as error:
            log.warning("%s; a volume file that is missing at the next start may be recreated empty", error)

    async def forget(self, volume: VolumeConfig) -> None:
        """Delete the entry of a file that was erased, so that a new volume can have its path. Raises MediumFailure."""
        entry = self._served.pop(self._key(volume), None)
        await self._store.delete_file(self._key(volume))

        if entry is not None and self._is_rename_obsolete(entry.volume_id):
            await self._store.delete_renamed_store(entry.volume_id)
            self._renamed.pop(entry.volume_id, None)

    def _is_rename_obsolete(self, volume_id: str) -> bool:
        """Return True if a file has taken ``volume_id`` with it, and the ID of no known store depends on that record.

        A device that has since been served under the name that yields ``volume_id`` has the next ID, and must keep it.
        """
        if self._renamed.get(volume_id) != "" or self.has_served(volume_id):
            return False
        next_id = _derive_next_id(volume_id)
        return not (self.has_served(next_id) or next_id in self._renamed)

    async def _warn_orphaned(self, names: Iterable[str]) -> None:
        """Warn about files without a volume. Renaming a volume changes its default file name, often unintentionally."""
        for name in names:
            path = (self._base / name).absolute()
            with suppress(OSError, StoreUnresponsive):
                await access_store(path, path.stat)
                log.warning(
                    "volume file %s: no longer used, and left in place; if its volume was renamed, set file=%s",
                    path,
                    path,
                )

    def _key(self, volume: VolumeConfig) -> str:
        return volume.remote_url or ("" if volume.file is None else self._stored_path(volume.file))

    def _stored_path(self, file: str) -> str:
        return os.path.normpath(os.path.join(self._prefix, file)).removeprefix(self._prefix)


def _derive_next_id(volume_id: str) -> str:
    return sha256(volume_id.encode()).hexdigest()[:32]


def _file_size(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None
