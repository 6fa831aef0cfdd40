"""The quarantine of the replicas of an array whose state is older than before, as after a restore. [IO]"""

import logging
from collections.abc import Awaitable, Callable

from storage_model.pair.record import with_quarantined
from storage_model.pair.states import PairRole
from storage_model.site_names import SiteNames
from target.array.peering.peer_pairs import PeerPairs
from target.replication.replica import record_changes
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")


class Rollback:
    """Records a rollback that the link or the witness has revealed. ``on_local`` is awaited first for this array's."""

    def __init__(
        self, pairs: PeerPairs, store: MetadataStore, sites: SiteNames, on_local: Callable[[], Awaitable[None]]
    ) -> None:
        self._pairs = pairs
        self._store = store
        self._sites = sites
        self._on_local = on_local

    async def save(self, serials: frozenset[str]) -> None:
        """Durably quarantine the replicas of the arrays ``serials``. Raises VolumeError."""
        serial = self._sites.serial
        replicas = [replica for replica in self._pairs.replicas if replica.role is not PairRole.SMPL]
        if replicas:
            log.error(
                "%s: rollback detected: its state is older than before (restored backup or VM snapshot); its"
                " replicas of %s reject host I/O until you choose the source of a full resync (see pairvol status)",
                " and ".join(map(self._sites.of, sorted(serials))),
                ", ".join(replica.identity.name for replica in replicas),
            )

        is_local = serial in serials
        if is_local:
            await self._on_local()
        for replica in replicas:
            if is_local:
                await record_changes.save_state_rollback(replica)
            await record_changes.save_quarantined(replica, serials)
        if is_local and self._pairs.offline:  # the peer marks its own offline replicas
            records = {name: self._store.load_pair(name) for name in self._pairs.offline}
            await self._store.save_pairs({name: with_quarantined(record, serial) for name, record in records.items()})
