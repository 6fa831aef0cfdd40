"""Which files an array has served: one whose file system is missing must not come back as a new, empty one. [IO]"""

import logging
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from storage_model.errors import UserError
from storage_model.volume import MediumFailure
from target.configuration.volumes import VolumeConfig
from target.state.metadata_store import MetadataStore
from target.volumes.block_device import is_block_device, is_missing_device

log = logging.getLogger("pairvol.array")


class ServedFiles:
    """Known by their paths: within ``base``, where relative ones begin, they stay known when all of it is moved."""

    def __init__(self, store: MetadataStore, base: Path) -> None:
        self._store = store
        self._base = base
        self._served = store.load_files()

    def check(self, volume: VolumeConfig, volumes: Iterable[VolumeConfig]) -> None:
        """Before the file is opened, or made. ``volumes``: all of the array. Raises ``UserError``."""
        if volume.file is None or volume.size_bytes is None:  # without a size none is made
            return
        path = self._base / volume.file
        try:
            size = path.stat().st_size
        except FileNotFoundError:
            name = self._stored_path(volume.file)
            if name in self._served and not is_missing_device(path):
                _report_missing(path, beside_metadata=not os.path.dirname(name))
            return
        except OSError:  # who opens it says more
            return
        if size in (0, volume.size_bytes) or is_block_device(path):
            return
        for other in self._mismatched_files(volumes):
            if other != path and _file_size(other) == volume.size_bytes:
                raise UserError(
                    f"volume file {path}: it has {size} bytes, not the {volume.size_bytes} of the volume, but {other}"
                    " has: were two exchanged, or one left out? With file=FILE each volume keeps its own"
                )

    def _mismatched_files(self, volumes: Iterable[VolumeConfig]) -> Iterator[Path]:
        """Files without a volume, or with one of another size."""
        sizes = {self._stored_path(volume.file): volume.size_bytes for volume in volumes if volume.file is not None}
        for name in sorted(self._served.keys() | sizes.keys()):
            path = self._base / name
            if name not in sizes or sizes[name] not in (None, _file_size(path)):
                yield path

    async def record(self, volumes: Iterable[VolumeConfig]) -> None:
        """These are served from now on. A file that no volume has any more is named, once."""
        now = {self._stored_path(volume.file) for volume in volumes if volume.file is not None}
        changes = {name: name in now for name in now | self._served.keys() if self._served.get(name) != (name in now)}
        self._warn_orphaned(sorted(changes.keys() - now))
        self._served |= changes
        try:
            await self._store.save_files(changes)
        except MediumFailure as error:
            log.warning("%s: should one be missing at the next start, a new one is made", error)

    def _warn_orphaned(self, names: Iterable[str]) -> None:
        """A volume that has another name has another file, too, and nobody may have meant that."""
        for name in names:
            path = os.path.abspath(self._base / name)
            if os.path.exists(path):
                log.warning("no volume has %s now: it stays as it is. Was one renamed? Give it file=%s", path, path)

    def _stored_path(self, file: str) -> str:
        base, path = os.path.abspath(self._base), os.path.abspath(self._base / file)
        return os.path.relpath(path, base) if Path(path).is_relative_to(base) else path


def _report_missing(path: Path, *, beside_metadata: bool) -> None:
    """Raises ``UserError``, unless the metadata are there and the file is not: then somebody has removed it."""
    if not beside_metadata:
        raise UserError(
            f"volume file {path} is missing: is its file system mounted? To serve a new, empty one: touch {path}"
        )
    log.warning("volume file %s was removed: a new, empty one is made", path)


def _file_size(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None
