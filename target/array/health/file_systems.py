"""Free space of the file systems that hold an array's files, measured outside the event loop. [IO]"""

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from storage_model.health.facts import FileSystemFacts

_STAT_BLOCK_BYTES = 512


def measure_file_systems(
    state_dir: Path | None, volume_files: Iterable[Path], side_file_directories: Iterable[Path] = ()
) -> tuple[FileSystemFacts, ...]:
    """Return the space of each file system with one of these paths. Blocks for as long as a file system does.

    Block devices are left out, and so are paths that cannot be examined.
    """
    found: dict[int, FileSystemFacts] = {}
    for path in (*filter(None, [state_dir]), *volume_files):
        try:
            status = path.stat()
            is_directory = stat.S_ISDIR(status.st_mode)
            if not (is_directory or stat.S_ISREG(status.st_mode)):
                continue
            facts = found.get(status.st_dev) or _measure(path if is_directory else path.resolve().parent)
        except OSError:
            continue
        holes = 0 if is_directory else max(0, status.st_size - status.st_blocks * _STAT_BLOCK_BYTES)
        found[status.st_dev] = replace(
            facts,
            unallocated_bytes=facts.unallocated_bytes + holes,
            has_state_directory=facts.has_state_directory or is_directory,
        )
    for path in side_file_directories:
        with suppress(OSError):
            device = path.stat().st_dev
            found[device] = replace(found.get(device) or _measure(path), has_snapshots=True)
    return tuple(found.values())


def _measure(directory: Path) -> FileSystemFacts:
    space = os.statvfs(directory)
    return FileSystemFacts(str(directory), space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize)
