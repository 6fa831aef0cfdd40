"""Revocations through the witness, from which a site that cannot reach its peer learns which hosts to lock out. [IO]

Each array keeps an outline of its catalog at the witness. While the link is down, it reads the peer's outline and its
own, which is newer after a restore from a backup. It deletes the hosts, mappings and API tokens that either has
deleted, as a change of its own. The witness never grants access, has no secret, and cannot forge an outline.
"""

import asyncio
import logging
from contextlib import suppress
from itertools import count

from storage_model.errors import UserError
from storage_model.pair.timeouts import WITNESS_POLL_INTERVAL_SECONDS, WITNESS_POLLS_PER_INCREMENT
from target.array.array import Array
from target.catalog.versions import Outline
from target.management.reconcile.shared_catalog import SharedCatalog
from target.replication.witness.signed_store import Record, SignedStore
from target.replication.witness.store import StoreUnreachable

log = logging.getLogger("pairvol.catalog")


async def watch_witness(array: Array, catalog: SharedCatalog) -> None:
    """Keep the outline at the witness up to date, and apply the peer's while the link is down, until cancelled."""
    published = None
    for polls in count():
        peer = array.peer
        state = (catalog.version.digest, array.remote.witness.endpoints)
        with suppress(StoreUnreachable, UserError):  # health reports the witness and the state directory
            if peer is not None and array.config.witness is not None and catalog.version.history:
                if state != published or polls % WITNESS_POLLS_PER_INCREMENT == 0:  # the witness may have lost it
                    await publish_outline(peer.witness, catalog)
                    published = state
                if peer.identity and not peer.link.is_up:
                    await _revoke(catalog, _decode(await peer.witness.read(_name_key(peer.identity))))
        await asyncio.sleep(WITNESS_POLL_INTERVAL_SECONDS)


async def publish_outline(witness: SignedStore, catalog: SharedCatalog) -> None:
    """Merge this array's version into its outline at the witness. Raises StoreUnreachable or UserError."""
    key = _name_key(witness.identity)
    found = await witness.read(key)
    outline = _decode(found)
    await _revoke(catalog, outline)
    text = outline.merge(catalog.version.make_outline()).encode().decode()
    if found.text != text and (await witness.replace(key, found, text)).text != text:
        raise StoreUnreachable("another request has just changed the outline")


async def _revoke(catalog: SharedCatalog, outline: Outline) -> None:
    if catalog.version.without_revoked(outline) != catalog.version.catalog:
        log.warning("catalog: the witness shows revocations that this site has missed; applying them")
        await catalog.change(lambda _: catalog.version.without_revoked(outline))


def _name_key(identity: str) -> str:
    return f"pairvol/catalog/{identity}"


def _decode(record: Record) -> Outline:
    try:
        return Outline.decode(record.text or "{}")
    except ValueError as error:
        log.debug("witness: %s", error)
        return Outline()
