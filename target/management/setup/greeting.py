"""The greeting, by which an array learns why its peer does not connect although it is running. [IO]

The link reports a rollback or a retirement, but only if it opens. It does not open for an array whose state directory
predates ``site rekey``, or that was replaced, because the peer no longer accepts its certificate. While the link is
down, each array therefore fetches a greeting from the peer's join listener, which needs no client certificate.

A greeting whose sender has an unknown certificate could be forged. It never changes stored state: it only prolongs the
hold of an array that has not reached its peer since its start (``target.replication.control.first_contact``).
"""

import asyncio
from contextlib import suppress

from storage_model.formats import Message
from storage_model.options.address import Address
from storage_model.options.token import certificate_fingerprint
from storage_model.volume import VolumeError
from target.api.site_facts import GreetingFacts
from target.array.array import Array
from target.array.peering.peer import Peer
from target.management.setup.exchange import call_join_listener
from target.network.certificates import is_self_signed

GREETING_INTERVAL_SECONDS = 1.0
GREETING_TIMEOUT_SECONDS = 2.5


class Greeting(Message, frozen=True):
    """The reply to an empty request on the join listener. It has no secret."""

    identity: str
    retired_peers: tuple[str, ...]
    peer_identity: str | None = None
    peer_generation: int = 0
    """The highest generation number that the sender has received from its peer."""
    trusted: tuple[str, ...] = ()
    """The fingerprints of the certificates that the sender accepts."""


def format_fingerprint(certificate: bytes) -> str:
    """Return the fingerprint of a DER certificate as commands show it."""
    return certificate_fingerprint(certificate).hex()


async def build_greeting(array: Array) -> Greeting:
    """Return the greeting of ``array``. Raises UserError."""
    identity = array.metadata.identity
    peer = array.peer
    if peer is None:
        return Greeting(identity, await asyncio.to_thread(array.metadata.load_retired_peers))
    trusted = () if peer.link.tls is None else tuple(map(format_fingerprint, peer.link.tls.trusted))
    return Greeting(identity, peer.replacement.retired_peers, peer.identity, peer.generation.peer, trusted)


async def fetch_greeting(address: Address) -> tuple[Greeting, bytes] | None:
    """Return the greeting from ``address`` and its sender's DER certificate, or None if there is no valid answer."""
    with suppress(OSError, ValueError):  # TimeoutError and ssl.SSLError are OSErrors
        async with asyncio.timeout(GREETING_TIMEOUT_SECONDS):
            reply, certificate = await call_join_listener(address, {})
        return Greeting.from_json(reply), certificate
    return None


async def watch_peer(array: Array) -> None:
    """Until cancelled, fetch the peer's greeting while the link is down, and check the witness."""
    while True:
        if (peer := array.peer) is not None:
            with suppress(VolumeError):  # the next round retries
                await asyncio.gather(_greet(array, peer), peer.witness_polls.check())
            peer.first_contact.on_checked()
        await asyncio.sleep(GREETING_INTERVAL_SECONDS)


async def _greet(array: Array, peer: Peer) -> None:
    """Fetch the greeting of a disconnected peer, and note in ``peer.greeting`` why the link cannot open.

    The greeting is the peer's public description of itself, which is available without the link. It can show that:
    - The peer has retired this array, that is, has accepted another array in its place.
    - The peer has seen a higher generation number from this array, whose state was therefore rolled back.
    - One of the arrays does not trust the other's certificate.
    """
    link = array.config.remote_copy
    tls = peer.link.tls
    answer = None if link is None or peer.link.is_up else await fetch_greeting(link.peer)
    if answer is None or tls is None or peer.link.is_up:  # the link may have come up during the fetch
        peer.greeting = None
        return

    # A retirement durably quarantines all replicas here, so it needs a sender whose certificate is trusted.
    greeting, certificate = answer
    own_identity = array.metadata.identity
    is_retired = own_identity in greeting.retired_peers
    if is_retired and certificate in tls.trusted:
        await peer.replacement.on_retired()
        return

    is_rolled_back = greeting.peer_identity == own_identity and greeting.peer_generation > peer.generation.own
    is_outdated = is_rolled_back or is_retired
    # Even an untrusted sender may make a restarted array reject host I/O to its replicas until the link is up.
    if is_outdated:
        peer.first_contact.on_outdated(peer.sites.peer)

    # The certificates matter only if the sender is the known peer, and still accepts this array.
    if is_retired or greeting.identity != peer.identity:
        peer.greeting = GreetingFacts(is_outdated=True) if is_outdated else None
    elif await asyncio.to_thread(is_self_signed, tls.certificate):
        own_fingerprint = format_fingerprint(tls.certificate)
        unknown = "" if certificate in tls.trusted else format_fingerprint(certificate)
        refused = "" if own_fingerprint in greeting.trusted else own_fingerprint
        peer.greeting = GreetingFacts(is_outdated, unknown, refused) if unknown or refused else None
