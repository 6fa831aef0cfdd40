"""Revocations at the witness, through which a site that cannot reach its peer learns which hosts to lock out. [IO]

A command that takes anything from a host records that at the witness, with its change of the catalog. While the link is
down, each array applies the recorded revocations that its own version does not include. The witness never grants access
and has no secret. Without a witness, a revocation reaches the peer only with the catalog.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace

from storage_model.formats import Message
from storage_model.management.catalog import Catalog
from storage_model.management.catalog_version import CatalogVersion, Change
from storage_model.pair.timeouts import WITNESS_POLL_INTERVAL_SECONDS
from target.array.array import Array
from target.management.catalog.shared import SharedCatalog
from target.replication.witness.registers import StoreUnreachable

log = logging.getLogger("pairvol.catalog")

MAX_REVOCATIONS = 256
"""The number of the latest revocations that the witness keeps for each array."""


class Revocation(Message, frozen=True):
    """The loss of ``volumes`` or, without any, of all access."""

    change: Change
    host: str
    volumes: tuple[str, ...] = ()


class _Record(Message, frozen=True):
    revocations: tuple[Revocation, ...] = ()


async def record_revocation(array: Array, revocation: Revocation) -> None:
    """Add ``revocation`` to this array's record at the witness. Raises StoreUnreachable."""
    witness, key = array.remote.witness, _name_key(array.metadata.identity)
    found = await witness.read(key)
    value = _Record((*_decode(found), revocation)[-MAX_REVOCATIONS:]).encode().decode()
    if await witness.compare_and_swap(key, found, value) != value:
        raise StoreUnreachable("a delayed request has changed the record")


class RevocationWatch:
    """The revocations of the peer, as last read from the witness."""

    def __init__(self, array: Array, catalog: SharedCatalog) -> None:
        self._array = array
        self._catalog = catalog
        self._revocations: tuple[Revocation, ...] = ()

    async def run(self) -> None:
        """Poll the witness while the link is down, until cancelled."""
        while True:
            peer, version = self._array.peer, self._catalog.version
            if peer is not None and peer.identity and not peer.link.is_up and version.catalog.hosts:
                with suppress(StoreUnreachable):
                    self._update(_decode(await self._array.remote.witness.read(_name_key(peer.identity))))
            await asyncio.sleep(WITNESS_POLL_INTERVAL_SECONDS)

    def _update(self, revocations: tuple[Revocation, ...]) -> None:
        for each in revocations:
            if each not in self._revocations and not self._catalog.version.includes(each.change):
                lost, peer = ", ".join(each.volumes) or "access", self._array.sites.peer
                log.warning("host %s: loses %s: the witness shows that %s has revoked that", each.host, lost, peer)
                self._catalog.has_news.set()
        self._revocations = revocations

    def restrict(self, version: CatalogVersion) -> Catalog:
        """Return the catalog of ``version``, with the revocations that it does not include."""
        catalog = version.catalog
        for each in self._revocations:
            if (host := catalog.hosts.get(each.host)) is not None and not version.includes(each.change):
                kept = frozenset(mapping for mapping in host.mappings if mapping.volume not in each.volumes)
                catalog = catalog.with_hosts({each.host: replace(host, mappings=kept) if each.volumes else None})
        return catalog


def _name_key(identity: str) -> str:
    return f"pairvol/revocations/{identity}"


def _decode(value: str | None) -> tuple[Revocation, ...]:
    try:
        return _Record.decode(value or "{}").revocations
    except ValueError as error:
        log.debug("witness: %s", error)
        return ()
