"""Fault injection from files (the ``faults`` setting of a volume), for testing initiators. [IO]"""

import asyncio
import logging
import os
from collections.abc import Mapping
from pathlib import Path

from storage_model.errors import UserError
from storage_model.faults.fault import Fault
from storage_model.faults.syntax import parse_faults
from target.array.array import Array
from target.configuration.config import ArrayConfig

log = logging.getLogger("pairvol.array")

POLL_SECONDS = 0.1
"""The interval at which fault files are checked for changes."""


def read_fault_files(config: ArrayConfig) -> Mapping[int, tuple[Fault, ...]]:
    """Read the fault file of each volume that has one, and return the faults by LUN. Raises UserError."""
    return {lun: _read_faults(lun, path) for lun, path in _fault_file_paths(config).items()}


class FaultFileWatcher:
    """A poller that applies each volume's fault file to its LU whenever the file changes."""

    def __init__(self, array: Array) -> None:
        self._array = array
        self._files: Mapping[int, Path] = {}
        self._versions: dict[int, object] = {}  # by LUN
        self._poll_task: asyncio.Task[None] | None = None

    def start(self, config: ArrayConfig) -> None:
        """Apply and poll the fault files of ``config``. Raises UserError if a file is invalid."""
        for lun, path in _fault_file_paths(config).items():
            self._apply(lun, path)
        self.watch(config)

    def watch(self, config: ArrayConfig) -> None:
        """Poll the fault files of ``config`` instead of the previous ones, and apply new or changed files now."""
        self.stop()
        self._files = _fault_file_paths(config)
        self._versions = {lun: each for lun, each in self._versions.items() if lun in self._files}
        if self._files:
            self._apply_changes()
            self._poll_task = asyncio.create_task(self._poll())

    def stop(self) -> None:
        """Stop polling. The injected faults remain active."""
        if self._poll_task is not None:
            self._poll_task.cancel()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._apply_changes()

    def _apply_changes(self) -> None:
        for lun, path in self._files.items():
            try:
                if lun in self._array.units and self._get_version(lun, path) != self._versions.get(lun):
                    self._apply(lun, path)
            except UserError as error:
                log.error("LUN %d: cannot load the fault file: %s; the previous faults remain active", lun, error)

    def _apply(self, lun: int, path: Path) -> None:
        self._versions[lun] = self._get_version(lun, path)
        self._array.server.faults.replace(lun, _read_faults(lun, path))

    def _get_version(self, lun: int, path: Path) -> object:
        """Return a value that changes with the file, and when a reload puts another LU at ``lun``."""
        return self._array.units.get(lun), _file_version(path)


def _fault_file_paths(config: ArrayConfig) -> dict[int, Path]:
    base = Path(config.source).parent
    return {volume.lun: base / volume.faults for volume in config.volumes if volume.faults is not None}


def _read_faults(lun: int, path: Path) -> tuple[Fault, ...]:
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise UserError(f"fault file {path}: {reason}") from None
    return parse_faults(text, str(path), lun)


def _file_version(path: Path) -> tuple[int, ...]:
    """Return the file's inode, modification time and size for change detection, or () if ``stat`` fails."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_mtime_ns, status.st_size
