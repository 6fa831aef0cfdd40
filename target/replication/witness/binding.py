"""The rule that keeps two arrays from using different witnesses while the witness is being replaced. [C]

Witness generations alone cannot do that. The new witness may be a copy of the old one, or have been used before, and
then holds plausible generations of both arrays. An array that is configured with a new endpoint therefore uses no
register until it has *verified* the witness:

1. Before its first write there, it durably records that it has no verified witness.
2. It sees the peer's generation increase there, which proves that the peer writes to this witness now.
3. The peer then confirms that it has not taken over, so no result at the previous witness matters.

Of two arrays with different witnesses, the one that changed last cannot pass step 2, whatever the order of reloads,
crashes and link losses. The old witness is never consulted.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

log = logging.getLogger("pairvol.witness")


class BindingStore(Protocol):
    """Local persistent storage for the endpoints of the verified witness."""

    def load_witness_endpoints(self) -> frozenset[str] | None:
        """Return the stored URLs, or None if this array has never written to a witness."""
        ...

    async def save_witness_endpoints(self, endpoints: frozenset[str]) -> None:
        """Durably store the URLs. Raises VolumeError."""
        ...


class WitnessBinding:
    """The configured endpoints of the witness, and whether this array has verified that the peer uses it too."""

    def __init__(self, store: BindingStore) -> None:
        self._store = store
        self._verified = store.load_witness_endpoints()
        self._endpoints = frozenset[str]()
        self._changes = 0
        self._first_peer_generation: int | None = None

    @property
    def is_verified(self) -> bool:
        """True if the configured endpoints belong to the verified witness. An array's first witness needs no check."""
        return self._verified is None or self._endpoints <= self._verified

    def configure(self, endpoints: frozenset[str]) -> None:
        """Set the URLs to which requests go from now on."""
        self._endpoints, self._changes = endpoints, self._changes + 1
        self.restart()

    def restart(self) -> None:
        """Discard the peer's generation that a verification in progress has seen."""
        self._first_peer_generation = None

    async def prepare_write(self) -> None:
        """Do step 1. Call this immediately before writing a generation. Raises VolumeError."""
        if self._verified is None and self._endpoints:
            await self._save(self._endpoints)
        if self._verified and not self.is_verified:
            await self._save(frozenset())

    async def verify(self, peer_generation: int, confirm_mirroring: Callable[[], Awaitable[bool]]) -> None:
        """Try steps 2 and 3 with the peer's generation that was just read from the witness. Raises VolumeError."""
        endpoints, changes = self._endpoints, self._changes
        if self._first_peer_generation is None:
            self._first_peer_generation = peer_generation
        elif peer_generation > self._first_peer_generation and await confirm_mirroring() and changes == self._changes:
            await self._save(endpoints)
            log.info("witness: both arrays use %s; it can now decide tiebreaks", ", ".join(sorted(endpoints)))

    async def _save(self, endpoints: frozenset[str]) -> None:
        await self._store.save_witness_endpoints(endpoints)
        self._verified = endpoints
