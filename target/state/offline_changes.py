"""Detection of pair files that changed while the array was down, such as by a restore from backup. [IO]

A restored file has the same volume ID but older data. Its size and mtime are therefore recorded at a clean shutdown and
compared at startup. The record is cleared before the first write, so no comparison is made after a crash.
"""

import asyncio
import logging
import os
from collections.abc import Collection, Mapping
from pathlib import Path

from storage_model.volume import VolumeError
from target.state.metadata_store import MetadataStore
from target.volumes.block_device import is_block_device

log = logging.getLogger("pairvol.array")

_NS_PER_SECOND = 10**9


class OfflineChangeDetector:
    """A detector that compares each pair's file with its size and mtime at shutdown. Files are keyed by pair name."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._file_stats = store.load_file_stats()

    async def find_changed(self, files: Mapping[str, Path]) -> frozenset[str]:
        """Return the names of the pairs whose file's size or mtime has changed since the last clean shutdown.

        Call this before opening the files, because preallocation updates the mtime. The stored size and mtime of a
        changed file are kept until :meth:`clear`. By then, the pair's record holds the result.
        """
        unchanged = {
            name: is_unchanged(files[name], recorded) for name, recorded in self._file_stats.items() if name in files
        }
        await self._store.save_file_stats(dict.fromkeys(name for name, same in unchanged.items() if same))
        return frozenset(name for name, same in unchanged.items() if same is False)

    async def clear(self, keep: Collection[str] = ()) -> None:
        """Durably delete the sizes and mtimes stored at the last shutdown, except those of the offline pairs ``keep``.

        Call this before the first write to a volume. Otherwise, after a crash, the array's own writes would look like
        offline changes. Raises MediumFailure.
        """
        kept = {name: recorded if name in keep else None for name, recorded in self._file_stats.items()}
        await self._store.save_file_stats(kept)
        self._file_stats = {name: recorded for name, recorded in kept.items() if recorded is not None}

    async def record(self, files: Mapping[str, Path]) -> None:
        """Store the size and mtime of each pair's file for the next start. Call at shutdown, after the last write.

        If a failed start never opened a file, its previously stored values are kept.
        """
        states = self._file_stats | await asyncio.to_thread(
            lambda: {name: sync_and_stat(path) for name, path in files.items()}
        )
        try:
            await self._store.save_file_stats(states)
        except VolumeError as error:
            log.warning("%s; the next start cannot detect a volume file restored from a backup", error)


def is_unchanged(path: Path, recorded: tuple[int, int]) -> bool | None:
    """Return whether the file has the recorded size and mtime, or None if stat fails."""
    try:
        status = path.stat()
    except OSError:
        return None
    size, mtime_ns = recorded
    # Some archives and file systems truncate the mtime to seconds; moving a file is not a change.
    return status.st_size == size and status.st_mtime_ns in (mtime_ns, mtime_ns - mtime_ns % _NS_PER_SECOND)


def sync_and_stat(path: Path) -> tuple[int, int] | None:
    """Sync a file and return (size, mtime in ns). Return None for a block device or on error.

    Volumes flush with fdatasync, which does not persist the mtime, so a power loss could otherwise revert it.
    """
    if is_block_device(path):
        return None
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            os.fsync(descriptor)
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
