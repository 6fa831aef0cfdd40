"""Persistence of the LUN-to-WWID mapping that each I_T nexus has seen, across array restarts. [IO]"""

import asyncio
import logging

from storage_model.nexus import ITNexus
from storage_model.volume import VolumeError
from target.scsi.unit.lun_identity import LunIdentities
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

SAVE_DELAY_SECONDS = 0.1
"""The delay that batches the changes from one host's LUN scan into one transaction."""


class LunIdentityStore:
    """A write-behind store for ``LunIdentities``. A crash loses the changes of the last SAVE_DELAY_SECONDS."""

    def __init__(self, store: MetadataStore, identities: LunIdentities) -> None:
        self._store = store
        self._identities = identities
        self._changed: set[ITNexus] = set()
        self._save_task: asyncio.Task[None] | None = None
        self._has_failed = False
        identities.restore(store.load_lun_identities())
        identities.on_change = self._on_changed

    def _on_changed(self, nexus: ITNexus) -> None:
        self._changed.add(nexus)
        if self._save_task is None:
            self._save_task = asyncio.create_task(self._save())

    async def _save(self) -> None:
        while self._changed:
            await asyncio.sleep(SAVE_DELAY_SECONDS)
            changed = self._changed
            self._changed = set()
            try:
                await self._store.save_lun_identities({nexus: self._identities.get_wwids(nexus) for nexus in changed})
                self._has_failed = False
            except VolumeError as error:
                if not self._has_failed:  # log once, not at every login
                    log.warning("%s; stale LUN mappings may go undetected after a restart", error)
                self._has_failed = True
        self._save_task = None

    async def stop(self) -> None:
        """Wait until all pending changes are saved."""
        if self._save_task is not None:
            await self._save_task
