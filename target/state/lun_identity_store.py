"""Keeps which disks hosts have found over a restart of the array, after which they log in again and go on. [IO]"""

import asyncio
import logging

from storage_model.nexus import ITNexus
from storage_model.volume import MediumFailure
from target.scsi.unit.lun_identity import LunIdentities
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

SAVE_DELAY_SECONDS = 0.1
"""A host that looks for its disks finds many in a moment: they are written together."""


class LunIdentityStore:
    """Writes behind the hosts, which wait for none of it: a crash within GATHERING_SECONDS forgets a new disk."""

    def __init__(self, store: MetadataStore, known_units: LunIdentities) -> None:
        self._store = store
        self._identities = known_units
        self._changed: set[ITNexus] = set()
        self._save_task: asyncio.Task[None] | None = None
        self._has_failed = False
        known_units.restore(store.load_lun_identities())
        known_units.on_change = self._on_changed

    def _on_changed(self, nexus: ITNexus) -> None:
        self._changed.add(nexus)
        if self._save_task is None:
            self._save_task = asyncio.create_task(self._save())

    async def _save(self) -> None:
        while self._changed:
            await asyncio.sleep(SAVE_DELAY_SECONDS)
            changed, self._changed = self._changed, set()
            try:
                await self._store.save_lun_identities({nexus: self._identities.get_wwids(nexus) for nexus in changed})
                self._has_failed = False
            except MediumFailure as error:
                if not self._has_failed:  # once, whoever logs in meanwhile
                    log.warning("%s: after a restart, hosts are not kept from disks that have changed", error)
                self._has_failed = True
        self._save_task = None

    async def stop(self) -> None:
        """Returns when all is written."""
        if self._save_task is not None:
            await self._save_task
