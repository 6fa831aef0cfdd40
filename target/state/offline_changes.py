"""Whether a pair's file is as its array left it: one from a backup has the same identity, and earlier data. [IO]

Its size and the time of its last write tell. They are noted when an array has ended well, and forgotten before anything
is written again: after a crash nobody knows what the last write was, and nothing is concluded.
"""

import asyncio
import logging
import os
from collections.abc import Mapping
from pathlib import Path

from storage_model.volume import MediumFailure
from target.state.metadata_store import MetadataStore
from target.volumes.block_device import is_block_device

log = logging.getLogger("pairvol.array")

_NS_PER_SECOND = 10**9


class OfflineChangeDetector:
    """Files are given by the names of their pairs."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._file_stats = store.load_file_stats()

    async def find_changed(self, files: Mapping[str, Path]) -> frozenset[str]:
        """The pairs whose file is not as it was left. Asked before one is opened: to allocate its space is a write.

        Of those the note stays until ``forget``, when the pairs' records say it.
        """
        as_left = {name: _is_unchanged(files[name], noted) for name, noted in self._file_stats.items() if name in files}
        await self._store.save_file_stats(dict.fromkeys(name for name, same in as_left.items() if same))
        return frozenset(name for name, same in as_left.items() if same is False)

    async def clear(self) -> None:
        """Before the first write. Durable on return; raises MediumFailure."""
        await self._store.save_file_stats(dict.fromkeys(self._file_stats))
        self._file_stats = {}

    async def record(self, files: Mapping[str, Path]) -> None:
        """After the last write. A start that was refused has not opened all: what was noted of the others stays."""
        states = self._file_stats | await asyncio.to_thread(
            lambda: {name: _sync_and_stat(path) for name, path in files.items()}
        )
        try:
            await self._store.save_file_stats(states)
        except MediumFailure as error:
            log.warning("%s: a volume file that is exchanged for an older one now will not be found out", error)


def _is_unchanged(path: Path, noted: tuple[int, int]) -> bool | None:
    """None: there is no file that could tell."""
    try:
        status = path.stat()
    except OSError:
        return None
    size, written = noted
    # Some archives and file systems keep whole seconds: a file that was moved is no older one.
    return status.st_size == size and status.st_mtime_ns in (written, written - written % _NS_PER_SECOND)


def _sync_and_stat(path: Path) -> tuple[int, int] | None:
    """Size and time of the last write; None: it cannot be told, as of a block device.

    The flush of a volume leaves that time for later (fdatasync), and a loss of power would turn it back.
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
