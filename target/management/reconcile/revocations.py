"""Revocations through the witness, from which a site that cannot reach its peer learns which hosts to lock out. [IO]

Each array keeps an outline of its catalog at the witness. While the link is down, it reads the peer's outline and its
own, which is newer after a restore from a backup. It deletes the hosts, mappings and API tokens that either has
deleted, as a change of its own. The witness never grants access, and has no secret.
"""

import asyncio
import logging
from contextlib import suppress

from storage_model.errors import UserError
from storage_model.pair.timeouts import WITNESS_POLL_INTERVAL_SECONDS
from target.array.array import Array
from target.management.reconcile.shared_catalog import SharedCatalog
from target.model.management.catalog_version import Outline
from target.replication.witness.registers import StoreUnreachable

log = logging.getLogger("pairvol.catalog")


async def watch_witness(array: Array, catalog: SharedCatalog) -> None:
    """Keep the outline at the witness up to date, and apply the peer's while the link is down, until cancelled."""
    published = None
    while True:
        peer = array.peer
        state = (catalog.version.digest, array.remote.witness.endpoints)
        with suppress(StoreUnreachable, UserError):  # health reports the witness and the state directory
            if peer is not None and array.config.witness is not None and catalog.version.history:
                if state != published:
                    await publish_outline(array, catalog)
                    published = state
                if peer.identity and not peer.link.is_up:
                    await _revoke(catalog, _decode(await array.remote.witness.read(_name_key(peer.identity))))
        await asyncio.sleep(WITNESS_POLL_INTERVAL_SECONDS)


async def publish_outline(array: Array, catalog: SharedCatalog) -> None:
    """Merge this array's version into its outline at the witness. Raises StoreUnreachable or UserError."""
    witness = array.remote.witness
    key = _name_key(array.metadata.identity)
    outline = _decode(found := await witness.read(key))
    await _revoke(catalog, outline)
    value = outline.merge(catalog.version.make_outline()).encode().decode()
    if found != value and await witness.compare_and_swap(key, found, value) != value:
        raise StoreUnreachable("another request has just changed the outline")


async def _revoke(catalog: SharedCatalog, outline: Outline) -> None:
    if catalog.version.without_revoked(outline) != catalog.version.catalog:
        log.warning("catalog: the witness shows revocations that this site has missed; applying them")
        await catalog.change(lambda _: catalog.version.without_revoked(outline))


def _name_key(identity: str) -> str:
    return f"pairvol/catalog/{identity}"


def _decode(value: str | None) -> Outline:
    try:
        return Outline.decode(value or "{}")
    except ValueError as error:
        log.debug("witness: %s", error)
        return Outline()
