"""Selection and preparation of the file or device that replaces a backing store. [IO]

The old store's disk may hang, so every system call that could reach it runs on a daemon thread, with a timeout.
"""

import asyncio
import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.array.backends import BackingStore, is_stalled
from target.configuration.volumes import VolumeConfig
from target.replication.resync.data_scan import has_data
from target.runtime.worker_threads import WorkerThreads
from target.volumes.block_device import is_block_device, is_missing_device
from target.volumes.file_system import sync_parent_directory
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import read_volume_id

OLD_DISK_TIMEOUT_SECONDS = 3.0
NEW_DISK_TIMEOUT_SECONDS = 30.0
MAX_GENERATED_NAMES = 1000

T = TypeVar("T")


def is_generated_name(path: Path, volume: str) -> bool:
    """Return True if :func:`choose_new_file` could have chosen ``path`` for the volume."""
    return re.fullmatch(rf"{re.escape(volume)}\.[0-9]+\.img", path.name) is not None


async def is_store_intact(store: BackingStore) -> bool:
    """Return True if ``store`` is a file or device that responds, and is still the one at its path."""
    if not isinstance(store, FileVolume) or is_stalled(store):
        return False
    path, volume_id = store.path, store.volume_id
    with suppress(OSError, UserError):
        return await _run(lambda: is_block_device(path) or (path.exists() and read_volume_id(path) == volume_id))
    return False


async def choose_new_file(state_dir: Path, volume: VolumeConfig, old: Path | None, size_bytes: int) -> Path:
    """Return an unused path: beside the old file if that is missing, or else in the state directory. Raises UserError.

    An empty file that an interrupted command has left behind is used again.
    """
    directory, needed_bytes = state_dir, size_bytes
    with suppress(OSError):
        if old is not None and await _run(partial(_is_missing_file, old)):
            directory = old.parent
    is_moving = old is None or old.parent != directory
    with suppress(OSError):
        if is_moving and volume.thin and old is not None and await _run(old.is_file):
            needed_bytes = (await _run(old.stat)).st_blocks * 512
    if is_moving and (await _run(partial(shutil.disk_usage, state_dir))).free < needed_bytes:
        raise UserError(f"{state_dir} has no space for volume {volume.name}; run the command at that site with --file")
    for number in range(2, MAX_GENERATED_NAMES):
        path = directory / f"{volume.name}.{number}.img"
        with suppress(UserError):
            if path != old and not await _is_in_use(path, volume, size_bytes):
                return path
    raise UserError(f"{directory} has no unused name for volume {volume.name}; choose one with --file")


def _is_missing_file(path: Path) -> bool:
    return not os.path.lexists(path) and path.parent.is_dir() and not is_missing_device(path)


async def prepare_new_file(path: Path, volume: VolumeConfig, size_bytes: int, *, overwrite: bool) -> None:
    """Create ``path`` as a sparse file, or check that the existing file or device may be overwritten.

    Raises UserError.
    """
    if await _is_in_use(path, volume, size_bytes) and not overwrite:
        raise UserError(f"--file {path} has data; choose another file, or add --overwrite to discard it")
    try:
        await _run(partial(_create_if_empty, path, size_bytes), NEW_DISK_TIMEOUT_SECONDS)
    except OSError as error:
        raise UserError(f"{path}: {error.strerror or 'the disk does not respond'}; choose another --file") from None


async def _is_in_use(path: Path, volume: VolumeConfig, size_bytes: int) -> bool:
    """Return True if ``path`` has data. Raises UserError if it is locked by an array or has the wrong size."""

    def open_existing() -> FileVolume | None:
        if is_missing_device(path):
            raise UserError(f"--file {path}: no such device")
        if not is_block_device(path):
            size = path.stat().st_size if path.exists() else 0
            if not size:
                return None
            if size != size_bytes:
                raise UserError(f"--file {path} has {size} bytes, but the volume has {size_bytes}; name a new file")
        return FileVolume.open(path, size_bytes, volume.block_length, read_only=True)

    try:
        if (store := await _run(open_existing, NEW_DISK_TIMEOUT_SECONDS)) is None:
            return False
        try:
            return await has_data(store)
        finally:
            await store.close()
    except (OSError, VolumeError) as error:
        raise UserError(f"--file {path} cannot be read: {error}; choose another file") from None


def _create_if_empty(path: Path, size_bytes: int) -> None:
    if is_block_device(path) or (path.exists() and path.stat().st_size):
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK, 0o600)
    try:
        os.ftruncate(descriptor, size_bytes)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    sync_parent_directory(path)


async def _run(work: Callable[[], T], seconds: float = OLD_DISK_TIMEOUT_SECONDS) -> T:
    """Run ``work`` on its own thread. Raises its exception, or TimeoutError (an OSError) after ``seconds``."""
    thread = WorkerThreads(1, "new-store")
    try:
        async with asyncio.timeout(seconds):
            return await thread.run(work)
    finally:
        thread.abandon()
