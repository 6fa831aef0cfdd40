"""The commands ``site set --link-address``, ``site reconnect``, ``site rekey link`` and ``site set --trust``. [IO]

A move takes three steps. After a crash at any point, the connecting array still tries the address on which its peer
listens:

1. The peer of the moving site tries the new address first, and the previous one second.
2. The moving site listens on the new address.
3. After a successful probe, the peer forgets the previous address.
"""

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.options.address import Address, is_wildcard_address, split_address
from storage_model.pair.states import FenceLevel, PairState
from target.api.command import Request
from target.api.commands.link import (
    LINK_MOVE,
    LINK_RECONNECT,
    LINK_REKEY,
    LINK_TRUST,
    LinkMoveRequest,
    LinkMoveResult,
    LinkReconnectResult,
    LinkRekeyResult,
    LinkTrustRequest,
    LinkTrustResult,
)
from target.api.plan import Plan
from target.array.peer import Peer
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.site_record import Setup
from target.management.commands.configuration import check_is_this_site
from target.management.commands.listener_probe import probe_listener
from target.management.execution.context import (
    Context,
    PeerSession,
    PeerUnavailable,
    Site,
    handles,
    require_second_site,
    step,
)
from target.management.setup.greeting import fetch_greeting, format_fingerprint
from target.management.setup.site_directory import check_is_local
from target.network.listening_sockets import Purpose
from target.replication.control.first_contact import Hold
from target.replication.link.tls import LinkTls, generate_certificate

CONNECT_WAIT_SECONDS = 3.0
RESYNC_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.05


class _Probe(Message, frozen=True):
    """The reason why a test connection has failed, or "", and the address that was last reached."""

    error: str
    reached: str


class _AddressRequest(Request, frozen=True):
    address: str
    keep_previous: bool = False


class _CertificatesRequest(Request, frozen=True):
    """The certificates of the other site, in PEM format."""

    certificates: tuple[str, ...]


def require_link(context: Context) -> tuple[Peer, RemoteCopyConfig]:
    """Return the array's peer and the settings of the link. Raises UserError if there is none."""
    peer = require_second_site(context.array)
    config = context.array.config.remote_copy
    assert config is not None
    return peer, config


def require_setup(context: Context, fix: str = "edit it there at both sites, and run pairvol config reload") -> Setup:
    """Return the setup of a site that has a peer. Raises UserError, with ``fix``, if the link is hand-written."""
    require_link(context)
    if (setup := context.record.setup) is None:
        raise UserError(f"[remote_copy] is in {context.reloader.config.source}", fix=fix)
    return setup


def _require_own_setup(context: Context) -> Setup:
    """Like :func:`require_setup`, but the site needs no peer."""
    return context.record.setup or require_setup(context)


async def _probe_link(context: Context, peer: PeerSession) -> _Probe:
    """Have the connecting array open a test connection."""
    dialer: Site = context if require_link(context)[0].link.is_dialer else peer
    return await dialer.run(probe, Request())


@step("link.probe", is_read_only=True)
async def probe(context: Context, request: Request) -> _Probe:
    """Open a test connection."""
    link = require_link(context)[0].link
    if not link.is_dialer:
        raise UserError(
            "this array listens for its peer, so it cannot test the link", fix="run the command at the other site"
        )
    return _Probe(await link.probe.run(), str(Address(*link.reached_address)))


async def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll ``condition`` for at most ``seconds``, and return its last value."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while not condition() and clock() < deadline:  # noqa: ASYNC110 - no event
        await asyncio.sleep(_POLL_SECONDS)
    return condition()


@handles(LINK_MOVE)
async def move(context: Context, request: LinkMoveRequest) -> LinkMoveResult:
    """Change the link address of a site at both arrays or, if the link is down, at this one."""
    peer = context.array.peer
    if peer is None:
        return await _move_single_site(context, request)

    is_here = request.name is None or is_this_site(context, request.name)
    require_setup(context)
    other = context.array.config.peer_site_name
    site = context.site if is_here else other
    if peer.rpc is None:
        address = await _move_at_this_site(context, site, request.address)
        context.progress(f"changed at {context.site}; waiting for {other} to connect")
        await wait_until(lambda: peer.rpc is not None, CONNECT_WAIT_SECONDS)

    if is_complete := peer.rpc is not None:
        async with context.both_sites() as session:
            address = _parse_new_address(context, request.address, is_here=is_here)
            await (context if is_here else session).run(check_address, _AddressRequest(str(address)))
            wanted = _SiteAddressRequest(site, str(address))
            is_set = await context.run(has_address, wanted) and await session.run(has_address, wanted)
            await context.present(Plan(() if is_set else (f"set the link address of {site} to {address}",)))
            if not is_set:
                await _move_at_both_sites(context, session, str(address), is_here=is_here)

    name = request.name or context.array.config.site or context.array.config.serial
    command = f"pairvol site set {name} --link-address {address}"
    return LinkMoveResult(site, str(address), None if is_complete else other, command)


async def _move_single_site(context: Context, request: LinkMoveRequest) -> LinkMoveResult:
    """Change the address at which a site without a peer receives joins, and backups if it is a vault."""
    check_is_this_site(context, request.name)
    address = await _move_at_this_site(context, context.site, request.address)
    return LinkMoveResult(context.site, str(address), pending_at=None, command="")


async def _move_at_this_site(context: Context, site: str, text: str) -> Address:
    """Store the link address of ``site`` at this array only, and return it."""
    is_here = site == context.site
    async with context.this_site():
        address = _parse_new_address(context, text, is_here=is_here)
        if is_here:
            await context.run(check_address, _AddressRequest(str(address)))

        is_set = await context.run(has_address, _SiteAddressRequest(site, str(address)))
        action = f"set the link address of {site} to {address}, at {context.site} only"
        await context.present(Plan(() if is_set else (action,)))
        await context.run(set_listen if is_here else set_peer, _AddressRequest(str(address)))
    return address


def is_this_site(context: Context, name: str) -> bool:
    """Return True if ``name`` is this site's name or serial number, and False if the peer's. Raises UserError."""
    config = context.array.config
    _, link = require_link(context)
    own = config.site or config.serial
    other = link.peer_site or link.peer_serial
    if name not in (own, other, config.serial, link.peer_serial):
        raise UserError(f"there is no site {name[:80]!r}; the sites are {own} and {other}", fix="give one of them")
    return name in (own, config.serial)


def _parse_new_address(context: Context, text: str, *, is_here: bool) -> Address:
    """Return the new address of the moving site, which keeps its port by default. Raises UserError."""
    config = context.array.config
    own = _require_own_setup(context).link_address
    if context.array.peer is None:
        return _parse(text, own.port)

    peer, link = require_link(context)
    current, taken = (own, link.peer) if is_here else (link.peer, own)
    address = _parse(text, current.port)

    # If both sites have moved, one may now have the address that is still stored for the other.
    may_be_outdated = peer.rpc is None and context.array.sockets.list_unavailable(Purpose.LINK)
    if address == taken and not may_be_outdated:
        other = config.peer_site_name if is_here else config.site_name
        raise UserError(f"{address} is the link address of {other}", fix="choose another address or port")
    return address


def _parse(text: str, default_port: int | None = None) -> Address:
    try:
        address = split_address(text, default_port, brackets=True)
    except ValueError as error:
        raise UserError(
            f"address {text[:80]!r}: {error}", fix="give an address such as 192.0.2.2 or 192.0.2.2:3262"
        ) from None
    if is_wildcard_address(address.host) or not address.port:
        raise UserError(f"the peer cannot connect to {address}", fix="give an address and a port of the site's machine")
    return address


async def _move_at_both_sites(context: Context, session: PeerSession, address: str, *, is_here: bool) -> None:
    moving: Site = context if is_here else session
    other: Site = session if is_here else context
    old_peer = await other.run(set_peer, _AddressRequest(address, keep_previous=True))
    undo = [partial(other.run, set_peer, _AddressRequest(old_peer))]
    try:
        old_listen = await moving.run(set_listen, _AddressRequest(address))
        undo.append(partial(moving.run, set_listen, _AddressRequest(old_listen)))
        result = await _probe_link(context, session)
        is_listener_moving = is_here != require_link(context)[0].link.is_dialer
        if result.error or (is_listener_moving and result.reached != address):
            cause = result.error or "only the previous address works"
            raise UserError(f"a test connection failed: {cause}", fix="check the address, the routes and the firewall")
    except PeerUnavailable:
        raise
    except UserError as error:
        for revert in reversed(undo):
            await revert()
        raise error.followed_by("the address was not changed") from None
    await other.run(set_peer, _AddressRequest(address))


class _SiteAddressRequest(Request, frozen=True):
    site: str
    address: str


@step("link.has_address", is_read_only=True)
async def has_address(context: Context, request: _SiteAddressRequest) -> bool:
    """Return True if this array knows the address as the only one of the site, which may be itself or its peer."""
    setup = _require_own_setup(context)
    address = _parse(request.address)
    if request.site == context.site:
        vault = context.backups.vault_address
        return setup.link_address == address and (vault is None or vault.host == address.host)
    return setup.peer is not None and (setup.peer.address, setup.peer.second_address) == (address, None)


@step("link.check_address", is_read_only=True)
async def check_address(context: Context, request: _AddressRequest) -> None:
    """Raise UserError unless this machine has the address or is behind NAT, and a new port is free."""
    address = _parse(request.address)
    setup = _require_own_setup(context)
    if not setup.listen_host:
        try:
            await asyncio.to_thread(check_is_local, address.host)
        except UserError:
            raise UserError(
                f"{address.host} is not an address of the machine of {context.array.config.site_name}",
                fix="add it there first, and keep the previous one until the link has moved",
            ) from None

    local = replace(setup, link_address=address).local_link_address
    if local.port != setup.local_link_address.port:
        await probe_listener("--link-address", local, ())


@step("link.set_listen")
async def set_listen(context: Context, request: _AddressRequest) -> str:
    """Make the address that of this site, and return the previous one. Behind NAT, the local address stays."""
    old = _require_own_setup(context)
    new = replace(old, link_address=split_address(request.address))
    await context.change_record(lambda record: replace(record, setup=new))

    vault = context.backups.vault_address
    if vault is not None and vault.host != new.link_address.host:
        await context.backups.move_vault(new.link_address.host)
        context.note(f"the vault is now at {context.backups.vault_address}; pairvol backup vault prints its new token")

    # The join listener follows in the background, and health would report its old address until then.
    await wait_until(lambda: not context.array.sockets.list_unavailable(Purpose.LINK), CONNECT_WAIT_SECONDS)
    return str(old.link_address)


@step("link.set_peer")
async def set_peer(context: Context, request: _AddressRequest) -> str:
    """Connect to the address. Return the previous address, which ``keep_previous`` keeps as a second."""
    peer, config = require_link(context)
    address = split_address(request.address)
    previous = Address(*peer.link.reached_address) if peer.link.is_dialer and peer.link.is_up else config.peer
    second = previous if request.keep_previous and previous != address else None
    require_setup(context)
    await context.change_record(
        lambda record: record.with_peer(lambda other: replace(other, address=address, second_address=second))
    )
    return str(previous)


@handles(LINK_RECONNECT)
async def reconnect(context: Context, request: Request) -> LinkReconnectResult:
    """Replace the established connection by one with the current settings, if a test connection succeeds."""
    peer, _ = require_link(context)
    async with context.observing_peer() as session:
        mirroring = [replica for replica in peer.replicas if replica.state is PairState.PAIR]
        for replica in mirroring:
            name = replica.identity.name
            fence = replica.record.committed.fence
            if fence is not FenceLevel.NEVER:
                raise UserError(
                    f"pair {name} has fence level {fence.name.lower()}, so its hosts would get errors",
                    fix=f"run pairvol pair split {name}",
                )
        if error := (await _probe_link(context, session)).error:
            raise UserError(
                f"a test connection failed, so the link was left as it is: {error}",
                fix=f"check the address and the firewall, and that {context.array.sites.peer} is running",
            )
        await context.present(
            Plan((f"close the connection to {session.site} and open a new one; hosts pause briefly",))
        )
        old = peer.rpc
        peer.link.reconnect(f"pairvol site reconnect, by {context.origin}")
    if not await wait_until(lambda: peer.rpc not in (None, old), RESYNC_WAIT_SECONDS):
        raise UserError(f"the link has not reconnected yet: {peer.link.down_reason}", fix="see pairvol health")

    def list_pending() -> list[str]:
        return [
            each.identity.name
            for each in mirroring
            if each.state is not PairState.PAIR or not each.is_connected or each.group.is_partitioned
        ]

    await wait_until(lambda: not list_pending(), RESYNC_WAIT_SECONDS)
    return LinkReconnectResult(session.site, peer.link.is_encrypted, tuple(list_pending()))


@handles(LINK_REKEY)
async def rekey(context: Context, request: Request) -> LinkRekeyResult:
    """Replace the link's certificates and private keys. The private keys stay at their sites.

    Each step runs at both arrays before the next begins, and is one atomic change of the site record. The arrays
    therefore accept each other after a crash at any point, and a new attempt can start from any of these states.

    1. *generate*, and *accept*: accept the peer's new certificate besides the one that it uses.
    2. *switch*: use the new certificate.
    3. *accept*, after a successful probe: accept only the peer's new certificate.
    """
    async with context.both_sites() as peer:
        sites: tuple[Site, ...] = peer, context
        for site in sites:
            await site.run(check_rekey, Request())
        await context.present(Plan(tuple(f"replace the link certificate and key of {site.site}" for site in sites)))
        context.progress("exchanging new credentials")
        offers = [await site.run(generate, Request()) for site in sites]
        for site, offer in zip(sites, reversed(offers), strict=True):
            await site.run(accept, offer)
        context.progress("switching to the new credentials")
        for site in sites:
            await site.run(switch, Request())
        if error := (await _probe_link(context, peer)).error:
            raise UserError(
                f"a test connection failed: {error}; the old credentials are still accepted",
                fix="fix the cause, and repeat pairvol site rekey link",
            )
        context.progress("revoking the old credentials")
        for site, offer in zip(sites, reversed(offers), strict=True):
            await site.run(accept, _CertificatesRequest(offer.certificates[:1]))
        await _probe_link(context, peer)
    return LinkRekeyResult((context.site, peer.site))


@handles(LINK_TRUST)
async def trust(context: Context, request: LinkTrustRequest) -> LinkTrustResult:
    """Accept the certificate that the disconnected peer presents, in place of the known one.

    An outdated array also replaces its own certificate, so that the peer need not accept one that it has revoked.
    """
    async with context.this_site():
        peer, link = require_link(context)
        tls = _require_generated_certificate(context)
        name = context.array.config.peer_site_name
        answer = await fetch_greeting(link.peer)
        if answer is None:
            raise UserError(f"{name} does not answer at {link.peer}", fix="start its array, and repeat the command")
        greeting, certificate = answer
        if greeting.identity != peer.identity or format_fingerprint(certificate) != request.fingerprint.lower():
            raise UserError(f"{name} does not present that certificate", fix="see pairvol health at both sites")
        is_new = certificate not in tls.trusted
        is_renewed = is_new and peer.first_contact.hold is Hold.OUTDATED
        actions = [f"accept only the certificate {request.fingerprint} from {name}"] if is_new else []
        actions += [f"replace the link certificate and key of {context.site}"] if is_renewed else []
        await context.present(Plan(tuple(actions)))
        if is_renewed:
            await context.run(generate, Request())
            await context.run(switch, Request())
        if is_new:
            await context.run(accept, _CertificatesRequest((ssl.DER_cert_to_PEM_cert(certificate),)))
        own = format_fingerprint(_require_generated_certificate(context).certificate)
    return LinkTrustResult(name, None if own in greeting.trusted else f"pairvol site set --trust {own}")


def _require_generated_certificate(context: Context) -> LinkTls:
    """Return the link's credentials. Raises UserError unless a command can replace them."""
    require_setup(context, "at each site, replace the files that it names, and run pairvol config reload")
    tls = require_link(context)[0].link.tls
    assert tls is not None
    return tls


@step("link.check_rekey", is_read_only=True)
async def check_rekey(context: Context, request: Request) -> None:
    """Raise UserError unless this array can take part in ``site rekey link``."""
    _require_generated_certificate(context)


@step("link.generate")
async def generate(context: Context, request: Request) -> _CertificatesRequest:
    """Store a new key and certificate, which are not used yet. Return that certificate, and then the one in use."""
    in_use = require_setup(context).key_pair
    new = await asyncio.to_thread(generate_certificate, context.array.config.serial)
    await context.change_record(lambda record: record.with_setup(lambda setup: replace(setup, next_key_pair=new)))
    return _CertificatesRequest((new.certificate, in_use.certificate))


@step("link.accept")
async def accept(context: Context, request: _CertificatesRequest) -> None:
    """Accept only these certificates of the peer."""
    require_setup(context)
    await context.change_record(
        lambda record: record.with_peer(lambda peer: replace(peer, certificates=request.certificates))
    )


@step("link.switch")
async def switch(context: Context, request: Request) -> None:
    """Use the new certificate, and discard the old key."""
    old = require_setup(context)
    new = replace(old, key_pair=old.next_key_pair or old.key_pair, next_key_pair=None)
    await context.change_record(lambda record: replace(record, setup=new))
