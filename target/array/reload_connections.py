"""The part of a reload that changes an array's connections: the portals, the link, the witness, and credentials. [IO]

No established connection to a host or to the peer is closed. The new settings apply to the next one.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager

from storage_model.errors import UserError
from target.array.array import Array
from target.configuration.config import ArrayConfig
from target.configuration.credentials import load_link_security, load_web_token, load_witness
from target.configuration.portals import all_portal_groups
from target.configuration.secret_digests import changed_secrets, digest_secrets
from target.replication.witness.registers import NoWitness, WitnessClient

log = logging.getLogger("pairvol.array")


@asynccontextmanager
async def changing_connections(array: Array, config: ArrayConfig) -> AsyncIterator[None]:
    """Prepare the connection settings of ``config``, and apply them if the body does not raise. Raises UserError.

    If ``config`` adds ``[remote_copy]``, ``array.peer`` exists in the body, but connects only afterwards.
    """
    digests = digest_secrets(config)
    changed = changed_secrets(array.secret_digests, digests)
    web_token = None if config.web is None else load_web_token(config.web)
    witness = await _load_changed_witness(array.config, config, changed)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(_changing_portals(array, config))
        await stack.enter_async_context(_changing_link(array, config, changed))
        if array.events is not None and _has_section(changed, "events"):
            stack.enter_context(array.events.connection.reloading_credentials())
        yield
        if witness is not None:
            array.set_witness(witness, config.witness)
    array.secret_digests = digests
    array.on_web_token(web_token)


def _has_section(keys: Collection[str], section: str) -> bool:
    return any(key.startswith(f"{section}.") for key in keys)


async def _load_changed_witness(old: ArrayConfig, new: ArrayConfig, changed: Collection[str]) -> WitnessClient | None:
    """Return a client for the witness of ``new``, or None if the current client still applies."""
    if new.remote_copy is None:
        return None
    is_same_peer = old.remote_copy is not None and old.remote_copy.peer.host == new.remote_copy.peer.host
    if is_same_peer and old.witness == new.witness and not _has_section(changed, "witness"):
        return None
    if new.witness is None:
        return NoWitness()
    # In a thread, because importing the HTTP client and loading the system's CAs would delay host I/O.
    return await asyncio.to_thread(load_witness, new.witness, new.remote_copy.peer.host)


@asynccontextmanager
async def _changing_link(array: Array, config: ArrayConfig, changed: Collection[str]) -> AsyncIterator[None]:
    old, new = array.config.remote_copy, config.remote_copy
    if new is None:
        yield
        return
    security = load_link_security(new)
    if array.peer is None:
        async with array.adding_peer(new, security):
            yield
    elif old != new or _has_section(changed, "remote_copy"):
        async with array.peer.reconfiguring(new, security):
            yield
    else:
        yield


@asynccontextmanager
async def _changing_portals(array: Array, config: ArrayConfig) -> AsyncIterator[None]:
    assert array.portal is not None
    old = _list_portals(array.config)
    try:
        await array.portal.set_listeners(_list_portals(config))
        yield
    except BaseException:
        try:
            await array.portal.set_listeners(old)
        except UserError as error:
            log.error("%s; hosts cannot log in there until a reload succeeds", error)
        raise


def _list_portals(config: ArrayConfig) -> list[tuple[str, int]]:
    groups = all_portal_groups(config.portals, config.portal_groups)
    return [(str(address), group.tag) for group in groups for address in group.portals]
