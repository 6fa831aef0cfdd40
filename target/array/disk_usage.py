"""The space that the volumes of an array occupy on its disks. [IO]"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial

from target.array.served_volume import (
    ServedVolume,
)
from target.volumes.file_system import count_allocated_bytes
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.store_access import StoreUnresponsive, access_store


class DiskUsage:
    """The latest measurements of the open ``volumes``, which is a live view by name."""

    def __init__(self, volumes: Mapping[str, ServedVolume]) -> None:
        self._volumes = volumes
        self._used_bytes: dict[FileVolume, int] = {}

    def group_files_by_disk(self) -> dict[int, dict[str, FileVolume]]:
        """Return the stores that are files or block devices, by ``FileVolume.disk_id`` and then by volume name."""
        disks: dict[int, dict[str, FileVolume]] = {}
        for name, volume in self._volumes.items():
            if isinstance(volume.store, FileVolume):
                disks.setdefault(volume.store.disk_id, {})[name] = volume.store
        return disks

    async def measure(self) -> None:
        """Measure the space of each volume file, for :meth:`get_used_bytes`. A hung disk delays this only once."""
        used_bytes: dict[FileVolume, int] = {}
        for stores in self.group_files_by_disk().values():
            if files := [store for store in stores.values() if not store.is_device]:
                with suppress(StoreUnresponsive):
                    used_bytes |= await access_store(files[0].path, partial(_measure_files, files))
        self._used_bytes = used_bytes

    async def measure_new_volume(self, name: str) -> None:
        """Measure the file of one volume, unless :meth:`get_used_bytes` already has a value."""
        store = None if (volume := self._volumes.get(name)) is None else volume.store
        if isinstance(store, FileVolume) and not store.is_device and store not in self._used_bytes:
            with suppress(StoreUnresponsive):
                measured = await access_store(store.path, partial(_measure_files, [store]))
                self._used_bytes |= measured

    def get_used_bytes(self, name: str) -> int | None:
        """Return the space that a volume occupies without its snapshots, or None if that is unknown.

        A block device, an NBD export and an RBD image cannot tell without a scan, and neither can a hung disk.
        """
        store = None if (volume := self._volumes.get(name)) is None else volume.store
        if isinstance(store, FileVolume):
            return self._used_bytes.get(store)
        return store.used_bytes if isinstance(store, MemoryVolume) else None


def _measure_files(stores: Iterable[FileVolume]) -> dict[FileVolume, int]:
    """Return the allocated bytes of each file that can be examined. Blocks."""
    used_bytes = {}
    for store in stores:
        with suppress(OSError):
            used_bytes[store] = count_allocated_bytes(os.stat(store.real_path))
    return used_bytes
