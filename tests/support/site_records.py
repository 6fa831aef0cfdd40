"""Edits of a site record, for the states in which a crash can leave an array."""

from dataclasses import replace
from pathlib import Path
from typing import Protocol

from target.configuration.volumes import Pending
from target.state.site_files import SiteFiles


class _Restartable(Protocol):
    @property
    def state(self) -> Path: ...

    async def stop(self) -> None: ...

    async def start(self) -> object: ...


def store_pending(state_dir: Path, name: str, pending: Pending) -> None:
    """Give the volume ``name`` of a stopped array the mark of an unfinished command."""
    files = SiteFiles(state_dir)
    record = files.load_record()
    files.save_record(record.with_volume(name, replace(record.volumes[name], pending=pending)))


async def mark_pending(array: _Restartable, name: str, pending: Pending) -> None:
    """Restart the array with that mark."""
    await array.stop()
    store_pending(array.state, name, pending)
    await array.start()
