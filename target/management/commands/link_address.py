"""The command ``site set --link-address``. [IO]

A move takes three steps. After a crash at any point, the connecting array still tries the address on which its peer
listens:

1. The peer of the moving site tries the new address first, and the previous one second.
2. The moving site listens on the new address.
3. After a successful probe, the peer forgets the previous address.

The command stores an intent first, with which its array completes or undoes an interrupted move once the link is up.
"""

import asyncio
import logging
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.address import Address, is_wildcard_address, parse_address, split_address
from storage_model.process.listening_sockets import Purpose
from storage_model.shell import format_command
from target.api.commands.link import (
    LINK_MOVE,
    LinkMoveRequest,
    LinkMoveResult,
)
from target.api.plan import Plan
from target.configuration.site_record import Setup
from target.management.commands.configuration import check_is_this_site
from target.management.commands.link import is_this_site, probe_link, require_link, require_setup, wait_until
from target.management.commands.listener_probe import probe_listener
from target.management.commands.site import describe_site
from target.management.execution.context import (
    Context,
    PeerSession,
    PeerUnavailable,
    Site,
    handles,
    intent,
    step,
)
from target.management.setup.site_directory import check_is_local

log = logging.getLogger("pairvol.management")

CONNECT_WAIT_SECONDS = 3.0


class _AddressRequest(Request, frozen=True):
    address: str
    keep_previous: bool = False


class _SiteAddressRequest(Request, frozen=True):
    site: str
    address: str


class _LinkMove(Request, frozen=True):
    """The intent to move the link of ``site`` from ``previous`` to ``address``."""

    site: str
    address: str
    previous: str
    reached: str
    """The address at which its peer has reached it. That can differ from ``previous`` after a change at one site."""


def _require_own_setup(context: Context) -> Setup:
    """Like :func:`require_setup`, but the site needs no peer."""
    return context.record.setup or require_setup(context)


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

    # The link is tested again, because the change at this site may have brought it up.
    if is_complete := peer.rpc is not None:
        async with context.both_sites() as session:
            address = _parse_new_address(context, request.address, is_here=is_here)
            await _move_at_both_sites(context, session, site, str(address))

    name = request.name or context.array.config.site or context.array.config.serial
    command = format_command("pairvol site set {} --link-address {}", name, address)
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

        request = _AddressRequest(str(address))
        if is_here:
            async with context.intending(resume_local_move, site, request):
                await context.run(set_listen, request)
        else:
            await context.run(set_peer, request)
    return address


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
    address = parse_address(text, "--link-address", default_port)
    if is_wildcard_address(address.host) or not address.port:
        raise UserError(f"the peer cannot connect to {address}", fix="give an address and a port of the site's machine")
    return address


async def _move_at_both_sites(context: Context, peer: PeerSession, site: str, address: str) -> None:
    """Check, plan and execute the move of ``site``, under both locks. Raises UserError if it had to be undone."""
    moving, other = _order_sites(context, peer, site)
    await moving.run(check_address, _AddressRequest(address))
    is_set = await _is_set_at_both_sites(context, peer, site, address)
    await context.present(Plan(() if is_set else (f"set the link address of {site} to {address}",)))
    if is_set:
        return

    previous = (await moving.run(describe_site, Request())).link_address
    reached = (await probe_link(context, peer)).reached if _is_listener(context, site) else previous
    order = _LinkMove(site, address, previous, reached)

    async with context.intending(resume_move, site, order):
        await other.run(set_peer, _AddressRequest(address, keep_previous=True))
        refusal = await _complete_or_undo(context, peer, order)
    if refusal is not None:
        raise refusal


@intent("site set --link-address")
async def resume_move(context: Context, request: _LinkMove) -> None:
    """Complete a move if the moving site has its new address, and undo it if that still has the previous one.

    Any third address comes from a later command, and is left alone.
    """
    if context.array.peer is None:  # it has been removed
        return

    async with context.both_sites() as peer:
        if await _is_set_at_both_sites(context, peer, request.site, request.address):
            return

        moving, _ = _order_sites(context, peer, request.site)
        current = (await moving.run(describe_site, Request())).link_address
        if current == request.address:
            if refusal := await _complete_or_undo(context, peer, request):
                log.warning("site %s: link address not changed to %s: %s", request.site, current, refusal.problem)
        elif current == request.previous:
            await _undo(context, peer, request)


@intent("site set --link-address at")
async def resume_local_move(context: Context, request: _AddressRequest) -> None:
    """Let the vault follow if this site has stored its new address, because these are two durable steps."""
    async with context.this_site():
        if str(_require_own_setup(context).link_address) == request.address:
            await context.run(set_listen, request)


async def _complete_or_undo(context: Context, peer: PeerSession, order: _LinkMove) -> UserError | None:
    """Move the listener, and drop the previous address. If the new one does not work, undo the move and return why.

    Raises UserError if the move is neither complete nor undone.
    """
    moving, other = _order_sites(context, peer, order.site)
    try:
        await moving.run(set_listen, _AddressRequest(order.address))
        await _test_new_address(context, peer, order)
    except PeerUnavailable:
        raise
    except UserError as error:
        await _undo(context, peer, order)
        return error.followed_by("the address was not changed")

    await other.run(set_peer, _AddressRequest(order.address))
    return None


async def _undo(context: Context, peer: PeerSession, order: _LinkMove) -> None:
    """Restore the previous address. The moving site is first, because its peer must try both addresses until then."""
    moving, other = _order_sites(context, peer, order.site)
    await moving.run(set_listen, _AddressRequest(order.previous))
    await other.run(set_peer, _AddressRequest(order.reached))


async def _test_new_address(context: Context, peer: PeerSession, order: _LinkMove) -> None:
    result = await probe_link(context, peer)
    has_fallen_back = _is_listener(context, order.site) and result.reached != order.address
    if result.error or has_fallen_back:
        cause = result.error or "only the previous address works"
        raise UserError(f"a test connection failed: {cause}", fix="check the address, the routes and the firewall")


async def _is_set_at_both_sites(context: Context, peer: PeerSession, site: str, address: str) -> bool:
    wanted = _SiteAddressRequest(site, address)
    return await context.run(has_address, wanted) and await peer.run(has_address, wanted)


def _order_sites(context: Context, peer: PeerSession, name: str) -> tuple[Site, Site]:
    """Return the site ``name``, and then the other."""
    return (context, peer) if name == context.site else (peer, context)


def _is_listener(context: Context, site: str) -> bool:
    """Return True if ``site`` accepts the connections of the link, and False if it opens them."""
    is_dialer = require_link(context)[0].link.is_dialer
    return site != context.site if is_dialer else site == context.site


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
    return str(old.link_address)  # unused, but the previous release's caller requires a string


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
    return str(previous)  # unused, but the previous release's caller requires a string
