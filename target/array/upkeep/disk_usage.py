"""The space that the volumes of an array occupy on its disks, and the files that were deleted while open. [IO]"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from target.array.serving.served_volume import ServedVolume
from target.volume import Volume
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import count_allocated_bytes
from target.volumes.memory_volume import MemoryVolume
from target.volumes.store_access import StoreUnresponsive, access_store


@dataclass(frozen=True, slots=True)
class _Measurement:
    used_bytes: int | None = None
    is_deleted: bool = False


class DiskUsage:
    """The latest measurements of the open ``volumes``, which is a live view by name."""

    def __init__(self, volumes: Mapping[str, ServedVolume]) -> None:
        self._volumes = volumes
        self._files: dict[FileVolume, _Measurement] = {}

    def group_files_by_disk(self) -> dict[int, dict[str, FileVolume]]:
        """Return the stores that are files or block devices, by ``OpenFile.disk_id`` and then by volume name."""
        disks: dict[int, dict[str, FileVolume]] = {}
        for name, volume in self._volumes.items():
            if isinstance(volume.store, FileVolume):
                disks.setdefault(volume.store.file.disk_id, {})[name] = volume.store
        return disks

    async def measure(self) -> None:
        """Measure each volume file, and start the rescue of a deleted one. A hung disk delays this only once."""
        measured: dict[FileVolume, _Measurement] = {}
        for stores in self.group_files_by_disk().values():
            if files := [store for store in stores.values() if not store.is_device]:
                with suppress(StoreUnresponsive):
                    measured |= await access_store(files[0].path, partial(_measure_files, files))
        self._files = measured

        for name, volume in self._volumes.items():
            if volume.rescue is not None and self.is_file_deleted(name):
                volume.rescue.start()

    async def measure_new_volume(self, name: str) -> None:
        """Measure the file of one volume, unless :meth:`get_used_bytes` already has a value."""
        store = self._find_store(name)
        if isinstance(store, FileVolume) and not store.is_device and store not in self._files:
            with suppress(StoreUnresponsive):
                measured = await access_store(store.path, partial(_measure_files, [store]))
                self._files |= measured

    def get_used_bytes(self, name: str) -> int | None:
        """Return the space that a volume occupies without its snapshots, or None if that is unknown.

        A block device, an NBD export and an RBD image cannot tell without a scan, and neither can a hung disk.
        """
        store = self._find_store(name)
        if isinstance(store, FileVolume):
            return self._files.get(store, _Measurement()).used_bytes
        return store.used_bytes if isinstance(store, MemoryVolume) else None

    def is_file_deleted(self, name: str) -> bool:
        """Return True if the latest measurement has found that the open file of a volume is deleted."""
        store = self._find_store(name)
        return isinstance(store, FileVolume) and self._files.get(store, _Measurement()).is_deleted

    def _find_store(self, name: str) -> Volume | None:
        volume = self._volumes.get(name)
        return None if volume is None else volume.store


def _measure_files(stores: Iterable[FileVolume]) -> dict[FileVolume, _Measurement]:
    """Measure each file that can be examined. Blocks."""
    measured = {}
    for store in stores:
        if store.file.is_deleted():
            measured[store] = _Measurement(is_deleted=True)
            continue
        with suppress(OSError):
            measured[store] = _Measurement(count_allocated_bytes(os.stat(store.file.real_path)))
    return measured
