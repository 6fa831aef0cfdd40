"""Persistence of the disks to which hosts are attached, across array restarts. [IO]"""

import asyncio
import logging

from storage_model.volume import VolumeError
from target.scsi.unit.attachments import Attachments
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

SAVE_INTERVAL_SECONDS = 0.1
"""The pause after a transaction, which batches the changes from one host's LUN scan."""


class AttachmentStore:
    """A write-behind store for ``Attachments``. A crash loses at most the changes of the last SAVE_INTERVAL_SECONDS."""

    def __init__(self, store: MetadataStore, attachments: Attachments) -> None:
        self._store = store
        self._attachments = attachments
        self._changed: set[tuple[int, str]] = set()
        self._save_task: asyncio.Task[None] | None = None
        self._has_failed = False
        attachments.restore(store.load_attachments())
        attachments.on_change = self._on_changed

    def _on_changed(self, lun: int, host: str) -> None:
        self._changed.add((lun, host))
        if self._save_task is None:
            self._save_task = asyncio.create_task(self._save())

    async def _save(self) -> None:
        unsaved: set[tuple[int, str]] = set()
        while self._changed:
            changed = self._changed
            self._changed = set()
            try:
                await self._store.save_attachments({key: self._attachments.get(*key) for key in sorted(changed)})
                self._has_failed = False
            except VolumeError as error:
                if not self._has_failed:  # log once, not at every login
                    log.warning("%s; stale LUN mappings may go undetected after a restart", error)
                self._has_failed = True
                unsaved |= changed
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
        self._changed = unsaved  # retried with the next change
        self._save_task = None

    async def stop(self) -> None:
        """Wait until all pending changes are saved."""
        if self._save_task is not None:
            await self._save_task
