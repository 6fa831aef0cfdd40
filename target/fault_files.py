"""Fault injection from files (the ``faults`` setting of a volume), for testing initiators. [IO]"""

import asyncio
import logging
import os
from collections.abc import Mapping
from pathlib import Path

from storage_model.errors import UserError
from storage_model.fault import Fault, parse_faults
from target.array import Array
from target.configuration.config import ArrayConfig

log = logging.getLogger("pairvol.array")

POLL_SECONDS = 0.1
"""The interval at which fault files are checked for changes."""
_MAX_LOGGED_FAULTS = 4


def read_fault_files(config: ArrayConfig) -> Mapping[int, tuple[Fault, ...]]:
    """Read the fault file of each volume that has one, and return the faults by LUN. Raises UserError."""
    return {lun: _read_faults(path) for lun, path in _fault_file_paths(config).items()}


class FaultFileWatcher:
    """A poller that applies each volume's fault file to its LU whenever the file changes."""

    def __init__(self, array: Array) -> None:
        self._array = array
        self._poll_task: asyncio.Task[None] | None = None

    def watch(self, config: ArrayConfig) -> None:
        """Apply the fault files of ``config`` now, and poll them instead of the previous ones."""
        self.stop()
        if files := _fault_file_paths(config):
            versions = {lun: self._reload(lun, path) for lun, path in files.items()}
            self._poll_task = asyncio.create_task(self._poll(files, versions))

    def stop(self) -> None:
        """Stop polling. The injected faults remain active."""
        if self._poll_task is not None:
            self._poll_task.cancel()

    async def _poll(self, files: Mapping[int, Path], versions: dict[int, tuple[int, ...]]) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for lun, path in files.items():
                if _file_version(path) != versions[lun]:
                    versions[lun] = self._reload(lun, path)

    def _reload(self, lun: int, path: Path) -> tuple[int, ...]:
        version = _file_version(path)
        try:
            faults = _read_faults(path)
        except UserError as error:
            log.error("LUN %d: cannot load the fault file: %s; the previous faults remain active", lun, error)
            return version
        if lun in self._array.units:
            self._array.units[lun].set_faults(faults, asyncio.get_running_loop().call_later)
            descriptions = [
                *map(str, faults[:_MAX_LOGGED_FAULTS]),
                *(["…"] if len(faults) > _MAX_LOGGED_FAULTS else []),
            ]
            log.info("LUN %d: injected faults: %s", lun, "; ".join(descriptions) or "none")
        return version


def _fault_file_paths(config: ArrayConfig) -> dict[int, Path]:
    base = Path(config.source).parent
    return {volume.lun: base / volume.faults for volume in config.volumes if volume.faults is not None}


def _read_faults(path: Path) -> tuple[Fault, ...]:
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise UserError(f"fault file {path}: {reason}") from None
    return parse_faults(text, str(path))


def _file_version(path: Path) -> tuple[int, ...]:
    """Return the file's inode, modification time and size for change detection, or () if ``stat`` fails."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_mtime_ns, status.st_size
