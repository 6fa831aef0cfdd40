"""The commands ``link move``, ``link reconnect`` and ``link rekey``. [IO]

A move takes three steps. After a crash at any point, the connecting array still tries the address on which its peer
listens:

1. The peer of the moving site tries the new address first, and the previous one second.
2. The moving site listens on the new address.
3. After a successful probe, the peer forgets the previous address.
"""

import asyncio
import errno
import json
import re
import secrets
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

from storage_model.errors import UserError
from storage_model.options.address import Address, is_wildcard_address, split_address
from storage_model.pair.states import FenceLevel, PairState
from storage_model.protocol.management import JsonObject
from target.array.peer import Peer
from target.configuration.config import config_document
from target.configuration.remote_copy import RemoteCopyConfig
from target.management.context import Arguments, Command, Context, PeerSession, PeerUnavailable
from target.replication.link.tls import SiteCertificate, generate_certificate, is_self_signed
from target.state.drop_in_store import SECRETS_DIRECTORY

CONNECT_WAIT_SECONDS = 3.0
RESYNC_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.05

_TAG = "[0-9a-f]{8}"
"""The random part of the names of the files that one attempt writes."""
_GENERATED_FILES = re.compile(rf"link-{_TAG}[.-].*")
_SETUP_FILES = re.compile(r"link\.(crt|key)|link-peer\.crt")


def require_link(context: Context) -> tuple[Peer, RemoteCopyConfig]:
    """Return the array's peer and the settings of the link. Raises UserError if there is none."""
    peer, config = context.array.peer, context.array.config.remote_copy
    if peer is None or config is None:
        raise UserError("this array has no second site", fix="add one with pairvol join, or with [remote_copy]")
    return peer, config


async def change_link(context: Context, **keys: str | None) -> None:
    """Set keys of ``[remote_copy]`` in the link's drop-in, or remove those that are None, and reload."""
    check_not_overridden(context, keys)
    document = context.drop_ins.read("link") or {}
    table = {key: value for key, value in (document.get("remote_copy", {}) | keys).items() if value is not None}
    await context.apply({"link": document | {"remote_copy": table}})


def check_not_overridden(context: Context, keys: Iterable[str]) -> None:
    """Raise UserError if a drop-in that is merged after the link's sets one of these ``[remote_copy]`` keys."""
    for name, document in context.drop_ins.documents.items():
        for key in document.get("remote_copy", {}).keys() & keys if name > "link" else ():
            raise UserError(
                f"{context.drop_ins.store.directory / name}.toml overrides remote_copy.{key}, so a change would have"
                " no effect",
                fix="move the key to a file whose name sorts before link.toml, and run pairctl reload",
            )


async def remove_unused_secrets(context: Context, names: re.Pattern[str]) -> None:
    """Delete the secret files whose names match, unless the configuration in effect or a drop-in refers to them."""
    store = context.drop_ins.store
    in_use = json.dumps([config_document(context.array.config), await asyncio.to_thread(store.read_all)])
    for path in await asyncio.to_thread(list, (store.state_dir / SECRETS_DIRECTORY).glob("*")):
        if names.fullmatch(path.name) and f'/{path.name}"' not in in_use:
            await context.drop_ins.write_secret(path.name, None)


async def probe_link(context: Context, peer: PeerSession) -> JsonObject:
    """Have the connecting array open a test connection. Return the result of :func:`probe`."""
    if require_link(context)[0].link.is_dialer:
        return await probe(context, Arguments("link.probe", {}))
    return await peer.call("link.probe")


async def probe(context: Context, arguments: Arguments) -> JsonObject:
    """Open a test connection. Return its ``error``, or "", and the address that has last been ``reached``."""
    link = require_link(context)[0].link
    if not link.is_dialer:
        raise UserError("this array listens for its peer, so it cannot test the link")
    return {"error": await link.probe.run(), "reached": str(Address(*link.reached_address))}


async def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll ``condition`` for at most ``seconds``, and return its last value."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while not condition() and clock() < deadline:  # noqa: ASYNC110 - no event
        await asyncio.sleep(_POLL_SECONDS)
    return condition()


async def move(context: Context, arguments: Arguments) -> JsonObject:
    """Change the link address of the site ``name`` at both arrays or, if the link is down, at this one."""
    peer, _ = require_link(context)
    config, name = context.array.config, arguments.take("name", str, required=True)
    text = arguments.take("address", str, required=True)
    is_here = _is_this_site(context, name)
    if peer.rpc is None:
        async with context.this_site():
            address = _parse_new_address(context, text, is_here=is_here)
            step = set_listen if is_here else set_peer
            await step(context, Arguments("link move", {"address": str(address)}))
        context.progress(f"changed at {config.site_name}; waiting for {config.peer_site_name} to connect")
        await wait_until(lambda: peer.rpc is not None, CONNECT_WAIT_SECONDS)
    if is_complete := peer.rpc is not None:
        async with context.both_sites() as session:
            address = _parse_new_address(context, text, is_here=is_here)
            await _move_at_both_sites(context, session, address, is_here=is_here)
    return {
        "site": config.site_name if is_here else config.peer_site_name,
        "address": str(address),
        "pending_at": None if is_complete else config.peer_site_name,
        "command": f"pairctl link move {name} {address}",
    }


def _is_this_site(context: Context, name: str) -> bool:
    config, (_, link) = context.array.config, require_link(context)
    own, other = config.site or config.serial, link.peer_site or link.peer_serial
    if name not in (own, other, config.serial, link.peer_serial):
        raise UserError(f"there is no site {name[:40]!r}; the sites are {own} and {other}")
    return name in (own, config.serial)


def _parse_new_address(context: Context, text: str, *, is_here: bool) -> Address:
    """Return the new address of the moving site, which keeps its port by default. Raises UserError."""
    config, (_, link) = context.array.config, require_link(context)
    current, taken = (link.listen, link.peer) if is_here else (link.peer, link.listen)
    address = _parse(text, current.port)
    if address == taken:
        other = config.peer_site_name if is_here else config.site_name
        raise UserError(f"{address} is the link address of {other}", fix="choose another address or port")
    return address


def _parse(text: str, default_port: int | None = None) -> Address:
    try:
        address = split_address(text, default_port, brackets=True)
    except ValueError as error:
        raise UserError(f"address {text[:80]!r}: {error}") from None
    if is_wildcard_address(address.host) or not address.port:
        raise UserError(f"the peer cannot connect to {address}", fix="give an address and a port of the site's machine")
    return address


async def _move_at_both_sites(context: Context, session: PeerSession, address: Address, *, is_here: bool) -> None:
    async def run_here(step: str, **arguments: Any) -> JsonObject:
        return await STEPS[step].handler(context, Arguments(step, arguments))

    at_moving, at_other = (run_here, session.call) if is_here else (session.call, run_here)
    await at_moving("link.check_address", address=str(address))
    old_peer = (await at_other("link.set_peer", address=str(address), keep_previous=True))["previous"]
    undo = [partial(at_other, "link.set_peer", address=old_peer)]
    try:
        old_listen = (await at_moving("link.set_listen", address=str(address)))["previous"]
        undo.append(partial(at_moving, "link.set_listen", address=old_listen))
        result = await probe_link(context, session)
        is_listener_moving = is_here != require_link(context)[0].link.is_dialer
        if result["error"] or (is_listener_moving and result["reached"] != str(address)):
            cause = result["error"] or "only the previous address works"
            raise UserError(f"a test connection failed: {cause}", fix="check the address, the routes and the firewall")
    except PeerUnavailable:
        raise
    except UserError as error:
        for step in reversed(undo):
            await step()
        raise error.followed_by("the address was not changed") from None
    await at_other("link.set_peer", address=str(address))


async def check_address(context: Context, arguments: Arguments) -> JsonObject:
    """Raise UserError unless this machine has ``address``. With a wildcard listener, it may be that of a NAT."""
    address = _parse(arguments.take("address", str, required=True))
    if not is_wildcard_address(require_link(context)[1].listen.host):
        try:
            server = await asyncio.get_running_loop().create_server(
                asyncio.Protocol, address.host, 0, start_serving=False
            )
        except OSError:
            raise UserError(
                f"{address.host} is not an address of the machine of {context.array.config.site_name}",
                fix="add it there first, and keep the previous one until the link has moved",
            ) from None
        server.close()
    return {}


async def set_listen(context: Context, arguments: Arguments) -> JsonObject:
    """Listen on ``address``; a wildcard listener only takes its port. Return the ``previous`` address."""
    previous = require_link(context)[1].listen
    address = split_address(arguments.take("address", str, required=True))
    if is_wildcard_address(previous.host):
        address = Address(previous.host, address.port)
    if require_link(context)[0].link.is_dialer and address.port != previous.port:
        await _check_port_is_free(address)
    await change_link(context, listen=str(address))
    return {"previous": str(previous)}


async def _check_port_is_free(address: Address) -> None:
    """Raise UserError if ``address`` is in use. The connecting array needs it only later, for a replacement's join."""
    try:
        (await asyncio.get_running_loop().create_server(asyncio.Protocol, *address, start_serving=False)).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise UserError(f"{address} is in use", fix="choose another port") from None


async def set_peer(context: Context, arguments: Arguments) -> JsonObject:
    """Connect to ``address``. Return the ``previous`` address, which ``keep_previous`` keeps as a second."""
    peer, config = require_link(context)
    address = split_address(arguments.take("address", str, required=True))
    previous = Address(*peer.link.reached_address) if peer.link.is_dialer and peer.link.is_up else config.peer
    is_kept = arguments.take("keep_previous", bool, False) and previous != address
    await change_link(context, peer=str(address), second_peer=str(previous) if is_kept else None)
    return {"previous": str(previous)}


async def reconnect(context: Context, arguments: Arguments) -> JsonObject:
    """Replace the established connection by one with the current settings, if a test connection succeeds."""
    peer, _ = require_link(context)
    async with context.both_sites(changes_peer=False) as session:
        mirroring = [replica for replica in peer.replicas if replica.state is PairState.PAIR]
        for replica in mirroring:
            name, fence = replica.identity.name, replica.record.committed.fence
            if fence is not FenceLevel.NEVER:
                raise UserError(
                    f"pair {name} has fence level {fence.name.lower()}, so its hosts would get errors",
                    fix=f"run pairctl split {name}",
                )
        if error := (await probe_link(context, session))["error"]:
            raise UserError(f"a test connection failed, so the link was left as it is: {error}")
        old = peer.rpc
        peer.link.reconnect(f"pairctl link reconnect, by {context.origin}")
    if not await wait_until(lambda: peer.rpc not in (None, old), RESYNC_WAIT_SECONDS):
        raise UserError(f"the link has not reconnected yet: {peer.link.down_reason}", fix="see pairctl health")

    def list_pending() -> list[str]:
        return [
            each.identity.name
            for each in mirroring
            if each.state is not PairState.PAIR or not each.is_connected or each.group.is_partitioned
        ]

    await wait_until(lambda: not list_pending(), RESYNC_WAIT_SECONDS)
    return {"peer": context.array.config.peer_site_name, "encrypted": peer.link.is_encrypted, "pending": list_pending()}


@dataclass(frozen=True, slots=True)
class _Offer:
    """One array's new certificate. ``message`` is the public part, which is sent to the peer."""

    message: JsonObject
    certificate: SiteCertificate


async def rekey(context: Context, arguments: Arguments) -> JsonObject:
    """Replace the link's certificates and private keys. The private keys stay at their sites.

    Each step runs at both arrays before the next begins, and is one atomic change of the link's drop-in. The arrays
    therefore accept each other after a crash at any point, and a new attempt can start from any of these states.

    1. *trust*: generate a new certificate, and accept the peer's new one besides the one that it uses.
    2. *switch*: use the new certificate.
    3. *finish*, after a successful probe: accept only the peer's new certificate, and delete the old files.
    """
    async with context.both_sites() as peer:
        tag, offer = secrets.token_hex(4), await _make_offer(context)
        context.progress("exchanging new credentials")
        reply = await peer.call("link.trust", tag=tag, offer=offer.message)
        await _trust(context, tag, offer, Arguments("link.trust", reply))
        context.progress("switching to the new credentials")
        await peer.call("link.switch", tag=tag)
        await switch(context, Arguments("link.switch", {"tag": tag}))
        if error := (await probe_link(context, peer))["error"]:
            raise UserError(
                f"a test connection failed: {error}; the old credentials are still accepted",
                fix="fix the cause, and repeat pairctl link rekey",
            )
        context.progress("revoking the old credentials")
        await peer.call("link.finish", tag=tag)
        await finish(context, Arguments("link.finish", {"tag": tag}))
        await probe_link(context, peer)
    config = context.array.config
    return {"sites": [config.site_name, config.peer_site_name]}


async def trust(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 1 with the peer's ``offer``, and return this array's."""
    tag, received = _take_tag(arguments), Arguments("link.trust", arguments.take("offer", dict, required=True))
    offer = await _make_offer(context)
    await _trust(context, tag, offer, received)
    return offer.message


def _take_tag(arguments: Arguments) -> str:
    tag: str = arguments.take("tag", str, required=True)
    if not re.fullmatch(_TAG, tag):
        raise UserError(f"{arguments.key_location('tag')} is malformed")
    return tag


async def _make_offer(context: Context) -> _Offer:
    link = require_link(context)[0].link
    if (tls := link.tls) is None:
        raise UserError(
            "the link has no certificates to replace", fix="add them to [remote_copy], and run pairctl reload"
        )
    if not await asyncio.to_thread(is_self_signed, tls.certificate):
        raise UserError(
            "the link's certificate is from your own CA",
            fix="at each site, replace the files remote_copy.certificate_file and remote_copy.private_key_file, and run"
            " pairctl reload",
        )
    if not link.is_encrypted:
        raise UserError(
            "the established connection predates the link's credentials", fix="run pairctl link reconnect first"
        )
    new = await asyncio.to_thread(generate_certificate, context.array.config.serial)
    return _Offer({"certificate": new.certificate, "in_use": ssl.DER_cert_to_PEM_cert(tls.certificate)}, new)


async def _trust(context: Context, tag: str, offer: _Offer, received: Arguments) -> None:
    write = context.drop_ins.write_secret
    new, in_use = received.take("certificate", str, required=True), received.take("in_use", str, required=True)
    await write(f"link-{tag}.crt", offer.certificate.certificate.encode())
    await write(f"link-{tag}.key", offer.certificate.private_key.encode())
    await write(f"link-{tag}-peer.crt", new.encode())
    await change_link(context, ca_file=await write(f"link-{tag}-peer-both.crt", (new + in_use).encode()))


async def switch(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 2 of the attempt ``tag``."""
    prefix = f"secrets/link-{_take_tag(arguments)}"
    await change_link(context, certificate_file=f"{prefix}.crt", private_key_file=f"{prefix}.key")
    return {}


async def finish(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 3 of the attempt ``tag``."""
    await change_link(context, ca_file=f"secrets/link-{_take_tag(arguments)}-peer.crt")
    await remove_unused_secrets(context, _GENERATED_FILES)
    if context.drop_ins.read("site") is not None:
        await remove_unused_secrets(context, _SETUP_FILES)
    return {}


STEPS = {
    "link.check_address": Command(check_address, is_read_only=True),
    "link.probe": Command(probe, is_read_only=True),
    "link.set_listen": Command(set_listen),
    "link.set_peer": Command(set_peer),
    "link.trust": Command(trust),
    "link.switch": Command(switch),
    "link.finish": Command(finish),
}
