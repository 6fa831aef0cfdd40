"""The declarations of ``token add``, ``token remove`` and ``site set --api``."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec


class ApiSite(Message, frozen=True):
    """The TLS listener of a site."""

    site: str
    url: str
    fingerprint: str
    """The hash of the certificate, for a profile."""
    pinned_key: str
    """The hash of its public key, for curl's --pinnedpubkey."""
    certificate: str
    """The self-signed certificate in PEM format, for a client that needs a CA file."""


class ApiSetRequest(Request, frozen=True):
    """The listener's IP[:PORT], or null to stop it. If given, the site must be the one that runs the command."""

    address: str | None
    site: str | None = None


class ApiSetResult(Message, frozen=True):
    site: str
    listener: ApiSite | None


class TokenAddRequest(Request, frozen=True):
    """A token for the API. With new_secret, an existing one is replaced, and stays read-only if it was."""

    name: str
    read_only: bool = False
    new_secret: bool = False


class TokenAddResult(Message, frozen=True):
    """The token, which is null if it already existed, and the sites that have a TLS listener."""

    name: str
    read_only: bool
    token: str | None
    sites: tuple[ApiSite, ...]
    absent_site: str | None
    """The peer, if it gets the change only when it connects."""


class TokenRemoveRequest(Request, frozen=True):
    name: str


class TokenRemoveResult(Message, frozen=True):
    name: str
    has_existed: bool
    remaining: tuple[str, ...]
    absent_site: str | None
    """The peer, if it gets the change only from the witness, or when it connects."""


API_SET = CommandSpec("site set --api", ApiSetRequest, ApiSetResult)
TOKEN_ADD = CommandSpec("token add", TokenAddRequest, TokenAddResult)
TOKEN_REMOVE = CommandSpec("token remove", TokenRemoveRequest, TokenRemoveResult)
