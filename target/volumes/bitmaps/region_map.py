"""The file with the map of the regions that the store of a promoted volume has. [IO]"""

import os
from pathlib import Path

from storage_model.process.atomic_files import sync_parent_directory
from target.volumes.file_volume import FileVolume

_BLOCK_LENGTH = 512


def open_region_map(path: Path, size_bytes: int, *, is_new: bool) -> FileVolume:
    """Open the map, or durably create an empty one with all of its space. Blocks; raises OSError."""
    flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_CREAT | os.O_TRUNC if is_new else 0)
    descriptor = os.open(path, flags, 0o600)
    try:
        if is_new:
            os.posix_fallocate(descriptor, 0, size_bytes)
            os.fsync(descriptor)
            sync_parent_directory(path)
        return FileVolume(descriptor, path, size_bytes, _BLOCK_LENGTH, read_only=False, is_thin=False, volume_id="")
    except BaseException:
        os.close(descriptor)
        raise
