"""Persistence of the disks to which hosts are attached, across array restarts. [IO]"""

import asyncio
import logging

from storage_model.volume import VolumeError
from target.scsi.unit.attachments import Attachments
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

FLUSH_TIMEOUT_SECONDS = 1.0
"""How long a stalled state directory can delay a logout."""


class AttachmentStore:
    """A write-behind store for ``Attachments``. The changes during one transaction are batched into the next."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self.attachments = Attachments()
        self._changed: set[tuple[int, str]] = set()
        self._saved = asyncio.Event()
        """Set when the transaction for the present ``_changed`` has ended."""
        self._save_task: asyncio.Task[None] | None = None
        self._has_failed = False
        self.attachments.restore(store.load_attachments())
        self.attachments.on_change = self._on_changed

    def _on_changed(self, lun: int, host: str) -> None:
        self._changed.add((lun, host))
        if self._save_task is None:
            self._save_task = asyncio.create_task(self._save())

    async def _save(self) -> None:
        """Save the changed attachments, one batch per transaction, until no new change is waiting."""
        unsaved: set[tuple[int, str]] = set()
        while self._changed:
            changed = self._changed
            saved = self._saved
            self._changed = set()
            self._saved = asyncio.Event()

            try:
                await self._store.save_attachments({key: self.attachments.get(*key) for key in sorted(changed)})
                self._has_failed = False
            except VolumeError as error:
                if not self._has_failed:  # log once, not at every login
                    log.warning("%s; stale LUN mappings may go undetected after a restart", error)
                self._has_failed = True
                unsaved |= changed
            saved.set()

        self._changed = unsaved  # retried with the next change
        self._save_task = None

    async def flush(self) -> None:
        """Wait until the changes that no transaction has taken yet are saved, for at most FLUSH_TIMEOUT_SECONDS."""
        if self._changed and self._save_task is not None:
            # A logout starts outside a task, where wait_for() fails.
            saved = asyncio.ensure_future(self._saved.wait())
            await asyncio.wait([saved], timeout=FLUSH_TIMEOUT_SECONDS)
            saved.cancel()

    async def stop(self) -> None:
        """Wait until all pending changes are saved."""
        if self._save_task is not None:
            await self._save_task
