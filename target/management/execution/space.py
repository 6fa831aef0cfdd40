"""The free space that running commands have reserved for their plans. [IO]"""

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from target.api.plan import SpaceNeed
from target.array.array import Array
from target.volumes.linux.block_device import is_block_device
from target.volumes.linux.file_system import count_allocated_bytes
from target.volumes.store_access import StoreUnresponsive, access_store


class SpaceLedger:
    """The reserved bytes of each file system of one array. A reservation binds other commands, but not hosts."""

    def __init__(self) -> None:
        self._reserved_bytes: Counter[int] = Counter()  # by device number

    async def reserve(self, needs: Iterable[SpaceNeed], until: ExitStack) -> None:
        """Reserve space until ``until`` closes. Raises UserError if a file system is too full or does not respond."""
        for need in needs:
            if not need.size_bytes:
                continue

            device, free_bytes = await access_store(Path(need.path), partial(_measure, Path(need.path)))
            free_bytes = max(0, free_bytes - self._reserved_bytes[device])
            if need.size_bytes > free_bytes:
                raise UserError(
                    f"not enough space for {need.path}: the command needs {need.format_size()},"
                    f" and {format_bytes(free_bytes)} is free",
                    fix="free space in that file system, and repeat the command",
                )

            self._reserved_bytes[device] += need.size_bytes
            until.callback(self._reserved_bytes.subtract, {device: need.size_bytes})


async def list_store_needs(array: Array, path: Path, size_bytes: int) -> tuple[SpaceNeed, ...]:
    """Return the need of a store that is to hold ``size_bytes`` of data. Raises UserError or OSError.

    It includes the reserve of a file system that has snapshots, because they are lost without it.
    """
    if await access_store(path, partial(is_block_device, path)):
        return ()
    if (needed_bytes := size_bytes - await measure_allocation(path)) <= 0:
        return ()

    device, _ = await access_store(path, partial(_measure, path))
    reserve_bytes = 0
    side_files = array.volumes.snapshot_services.list_side_files().values()
    if files := next((each for each in side_files if each.device == device), None):
        _, reserve_bytes = await files.measure_reserve()
    return (SpaceNeed(array.config.site_name, str(path), needed_bytes + reserve_bytes, reserve_bytes),)


async def measure_allocation(path: Path | None) -> int:
    """Return the bytes that a file occupies, or 0 if that is unknown, as for a block device."""
    with suppress(OSError, StoreUnresponsive):
        if path is not None:
            return count_allocated_bytes(await access_store(path, path.stat))
    return 0


def _measure(path: Path) -> tuple[int, int]:
    """Return the device number and the free bytes of the file system that has ``path``, or would have it."""
    existing = next(filter(os.path.exists, (path, *path.parents)), path)
    space = os.statvfs(existing)
    return existing.stat().st_dev, space.f_bavail * space.f_frsize
