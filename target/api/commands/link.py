"""The declarations of ``site set --link-address``, ``site reconnect``, ``site rekey link`` and ``site set --trust``."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec


class LinkMoveRequest(Request, frozen=True):
    """The new link address, ``ADDRESS[:PORT]``, of the site ``name``, or of the one that runs the command."""

    name: str | None
    address: str


class LinkMoveResult(Message, frozen=True):
    """``pending_at`` is the disconnected site at which the operator must still run ``command``, if any.

    ``command`` is "" for a site without a peer.
    """

    site: str
    address: str
    pending_at: str | None
    command: str


class LinkReconnectResult(Message, frozen=True):
    """``pending`` has the pairs that were in PAIR, and have not returned to it in time."""

    peer: str
    encrypted: bool
    pending: tuple[str, ...]


class LinkRekeyResult(Message, frozen=True):
    sites: tuple[str, ...]


class LinkTrustRequest(Request, frozen=True):
    """The fingerprint of the peer's certificate, as ``site list --credentials`` shows it there."""

    fingerprint: str


class LinkTrustResult(Message, frozen=True):
    """``next_command`` is the command to run at ``peer`` if that does not accept this site's certificate yet."""

    peer: str
    next_command: str | None


LINK_MOVE = CommandSpec("site set --link-address", LinkMoveRequest, LinkMoveResult)
LINK_RECONNECT = CommandSpec("site reconnect", Request, LinkReconnectResult)
LINK_REKEY = CommandSpec("site rekey link", Request, LinkRekeyResult)
LINK_TRUST = CommandSpec("site set --trust", LinkTrustRequest, LinkTrustResult)
