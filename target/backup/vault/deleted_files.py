"""The files that a vault has deleted, with which a copy in two passes deletes them too. [IO]

The first pass may have copied a point that has expired before the second. Its manifest then remains in the copy, but
its data does not, so it would be listed as valid and fail to restore. A clean stop therefore writes a list of the
deleted files. Only a copy of that list has an effect, so an operator can still put files back into the original vault.
"""

import logging
import os
from collections import deque
from contextlib import suppress
from pathlib import Path

from storage_model.formats import decode_json, encode_json

log = logging.getLogger("pairvol.backup")

MAX_DELETED_FILES = 1 << 16
"""The oldest entries are dropped beyond this number. A point takes about six."""


class DeletedFiles:
    """The latest deletions below ``directory``, whose list is stored beside it. The methods block."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._list = directory.with_name(f"{directory.name}-deleted.json")
        self._names: deque[str] = deque(maxlen=MAX_DELETED_FILES)

    def add(self, name: str) -> None:
        """Record the relative path ``name`` if it no longer exists."""
        if not os.path.lexists(self._directory / name):
            self._names.append(name)

    def save(self) -> None:
        """Write the list, if there is space. Call this after the vault's last change."""
        names = [name for name in self._names.copy() if not os.path.lexists(self._directory / name)]
        if names:
            with suppress(OSError):
                self._list.touch(mode=0o600)
                self._list.write_bytes(encode_json(names))

    def delete_leftovers(self) -> None:
        """Load the list and, in a copy, delete its files. Call this before the vault reads any."""
        try:
            status = self._list.stat()
            names = decode_json(list[str], self._list.read_bytes())
            with self._list.open("wb") as file:  # emptied, because the vault may reuse a name and then crash
                os.fsync(file.fileno())
        except OSError, ValueError:
            return
        self._names.extend(name for name in names if not os.path.isabs(name) and ".." not in Path(name).parts)

        # A copy that preserves the mtime gets a later ctime.
        is_copy = status.st_ctime_ns != status.st_mtime_ns
        if is_copy and (count := sum(self._try_delete(name, status.st_mtime_ns) for name in self._names)):
            log.info("vault: removed %d files that were deleted between two passes of a copy", count)

    def _try_delete(self, name: str, stopped_at_ns: int) -> bool:
        path = self._directory / name
        with suppress(OSError):
            if path.is_dir():
                path.rmdir()
            elif path.lstat().st_mtime_ns <= stopped_at_ns:
                path.unlink()
                return True
        return False
