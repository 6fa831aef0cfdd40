"""The file of a new volume, which has a temporary name until an import has filled it. [IO]"""

import fcntl
import os
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.management.volumes import VolumeAddRequest, VolumeResult
from target.management.context import Context
from target.management.volume.add import add_volume
from target.management.volume.facts import open_volume
from target.volumes.file_system import sync_parent_directory
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store
from target.volumes.volume_identity import sidecar_path


def name_partial(path: Path) -> Path:
    return path.with_name(f"{path.name}.partial")


async def open_partial(
    stack: AsyncExitStack, path: Path, size_bytes: int, block: int, *, is_thin: bool = True
) -> FileVolume:
    """Open and lock the temporary file for ``path``, and delete it when ``stack`` closes. Raises UserError or OSError.

    It contains zeros, also if a crashed command has left one.
    """

    def open_file() -> FileVolume:
        with suppress(FileNotFoundError, BlockingIOError), temporary.open("rb") as old:
            fcntl.flock(old, fcntl.LOCK_EX | fcntl.LOCK_NB)  # FileVolume.open reports the file of a running command
            _delete(temporary)
        return FileVolume.open(temporary, size_bytes, block, create=True, thin=is_thin)

    def discard(file: FileVolume) -> None:
        file.close_now()
        _delete(temporary)

    temporary = name_partial(path)
    file = await access_store(temporary, open_file, CHANGE_TIMEOUT_SECONDS, discard=FileVolume.close_now)
    stack.push_async_callback(access_store, temporary, partial(discard, file), CHANGE_TIMEOUT_SECONDS)
    return file


async def add_filled_volume(context: Context, path: Path, request: VolumeAddRequest) -> VolumeResult:
    """Rename the closed temporary file to ``path``, and add it as a volume or else delete it. Raises UserError."""
    with context.job.protected():
        await access_store(path, partial(_publish, path), CHANGE_TIMEOUT_SECONDS)
    try:
        return await add_volume(context, replace(request, file=str(path)))
    except UserError:
        if open_volume(context, request.name).path != path:
            await access_store(path, partial(_delete, path), CHANGE_TIMEOUT_SECONDS)
        raise


def _publish(path: Path) -> None:
    with name_partial(path).open("rb") as file:
        os.fsync(file.fileno())
    if os.path.lexists(path):
        raise UserError(f"{path} was created during the command", fix="repeat the command")
    name_partial(path).rename(path)
    sync_parent_directory(path)


def _delete(path: Path) -> None:
    for each in (sidecar_path(path), path):
        each.unlink(missing_ok=True)
