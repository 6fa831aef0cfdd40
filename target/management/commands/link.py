"""The commands ``site reconnect``, ``site rekey link`` and ``site set --trust``, and the test of the link. [IO]"""

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.options.address import Address
from storage_model.pair.states import FenceLevel, PairState
from storage_model.quoting import quote
from storage_model.shell import format_command
from target.api.commands.link import (
    LINK_RECONNECT,
    LINK_REKEY,
    LINK_TRUST,
    LinkReconnectResult,
    LinkRekeyResult,
    LinkTrustRequest,
    LinkTrustResult,
)
from target.api.plan import Plan
from target.array.peering.peer import Peer
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.site_record import Setup
from target.management.execution.context import (
    Context,
    PeerSession,
    Site,
    handles,
    intent,
    require_second_site,
    step,
)
from target.management.setup.greeting import fetch_greeting, format_fingerprint
from target.replication.control.first_contact import Hold
from target.replication.link.tls import LinkTls, generate_certificate

RESYNC_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.05


class _Probe(Message, frozen=True):
    """The reason why a test connection has failed, or "", and the address that was last reached."""

    error: str
    reached: str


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


async def probe_link(context: Context, peer: PeerSession) -> _Probe:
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


def is_this_site(context: Context, name: str) -> bool:
    """Return True if ``name`` is this site's name or serial number, and False if the peer's. Raises UserError."""
    config = context.array.config
    _, link = require_link(context)
    own = config.site or config.serial
    other = link.peer_site or link.peer_serial
    if name not in (own, other, config.serial, link.peer_serial):
        raise UserError(f"there is no site {quote(name)}; the sites are {own} and {other}", fix="give one of them")
    return name in (own, config.serial)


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
                    fix=format_command("run pairvol pair split {}", name),
                )

        if error := (await probe_link(context, session)).error:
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

    # The link loss may have suspended the pairs that were in sync, so wait for their resync.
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
    """Replace the link's certificates and private keys. The private keys stay at their sites."""
    async with context.both_sites() as peer:
        sites: tuple[Site, ...] = peer, context
        for site in sites:
            await site.run(check_rekey, Request())
        await context.present(Plan(tuple(f"replace the link certificate and key of {site.site}" for site in sites)))

        async with context.intending(resume_rekey, "link", request):
            await _rotate_keys(context, peer)
    return LinkRekeyResult((context.site, peer.site))


@intent("site rekey")
async def resume_rekey(context: Context, request: Request) -> None:
    """Complete a rotation of the link's keys that has begun.

    It starts again with new keys, because a command of the peer may have replaced those of the interrupted attempt.
    """
    if not _is_rotating(context):
        return

    await _require_working_link(context, context.peer)  # otherwise each retry would take the locks and generate keys
    async with context.both_sites() as peer:
        if _is_rotating(context):
            await _rotate_keys(context, peer)


def _is_rotating(context: Context) -> bool:
    setup = context.record.setup
    return setup is not None and setup.is_rekeying


async def _rotate_keys(context: Context, peer: PeerSession) -> None:
    """Give both sites new link credentials, and revoke the old ones. The caller holds both locks.

    Each step is one atomic change of a site record, and runs at both arrays before the next begins. The arrays
    therefore accept each other after a crash at any point, and a new attempt can start from any of these states.
    This site makes the first change and the last, so that its own record shows whether the rotation is unfinished.
    """
    context.progress("exchanging new credentials")
    ours = await context.run(generate, Request())  # returns two certificates: (new, in use)
    theirs = await peer.run(generate, Request())
    await peer.run(accept, ours)
    await context.run(accept, theirs)

    context.progress("switching to the new credentials")
    await peer.run(switch, Request())
    await context.run(switch, Request())
    await _require_working_link(context, peer)

    context.progress("revoking the old credentials")
    await peer.run(accept, _CertificatesRequest(ours.certificates[:1]))
    await context.run(accept, _CertificatesRequest(theirs.certificates[:1]))
    await probe_link(context, peer)  # health shows the result of the latest probe


async def _require_working_link(context: Context, peer: PeerSession) -> None:
    if error := (await probe_link(context, peer)).error:
        raise UserError(
            f"a test connection failed: {error}; the old credentials are still accepted",
            fix="fix the cause; the command then completes by itself",
        )


@handles(LINK_TRUST)
async def trust(context: Context, request: LinkTrustRequest) -> LinkTrustResult:
    """Accept the certificate that the disconnected peer presents, in place of the known one.

    This array is outdated if the peer or the witness has seen a later state of it, as after the restore of a backup.
    It then also gets a new certificate, because the peer may have revoked the old one. If the peer does not trust this
    array's certificate yet, the result has the command to run there.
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
        should_renew_own = is_new and peer.first_contact.hold is Hold.OUTDATED
        actions = [f"accept only the certificate {request.fingerprint} from {name}"] if is_new else []
        actions += [f"replace the link certificate and key of {context.site}"] if should_renew_own else []
        await context.present(Plan(tuple(actions)))

        if should_renew_own:
            await context.run(generate, Request())
            await context.run(switch, Request())
        if is_new:
            await context.run(accept, _CertificatesRequest((ssl.DER_cert_to_PEM_cert(certificate),)))
        own = format_fingerprint(_require_generated_certificate(context).certificate)
    return LinkTrustResult(
        name, None if own in greeting.trusted else format_command("pairvol site set --trust {}", own)
    )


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
