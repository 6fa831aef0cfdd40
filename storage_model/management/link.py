"""The declarations of ``link move``, ``link reconnect``, ``link rekey`` and ``link trust``."""

from storage_model.formats import Message
from storage_model.management.command import CommandSpec, Request


class LinkMoveRequest(Request, frozen=True):
    """The new link address, ``ADDRESS[:PORT]``, of the site that has this ``name`` or serial number."""

    name: str
    address: str


class LinkMoveResult(Message, frozen=True):
    """``pending_at`` is the disconnected site at which the operator must still run ``command``, if any."""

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
    """The fingerprint of the peer's certificate, as ``grant list`` shows it there."""

    fingerprint: str


class LinkTrustResult(Message, frozen=True):
    """``next_command`` is the command to run at ``peer`` if that does not accept this site's certificate yet."""

    peer: str
    next_command: str | None


LINK_MOVE = CommandSpec("link move", LinkMoveRequest, LinkMoveResult)
LINK_RECONNECT = CommandSpec("link reconnect", Request, LinkReconnectResult)
LINK_REKEY = CommandSpec("link rekey", Request, LinkRekeyResult)
LINK_TRUST = CommandSpec("link trust", LinkTrustRequest, LinkTrustResult)
