"""The declarations of ``site list --credentials``, ``site rekey`` and ``site revoke``."""

from enum import StrEnum

from storage_model.formats import Message
from target.api.command import CommandSpec, Request


class GrantKind(StrEnum):
    """The kinds of grant, in the order of the listing."""

    TOKEN = "token"  # noqa: S105 - not a password
    API = "api"
    ADMIN = "admin"
    WEB = "web"
    LINK = "link"
    WITNESS = "witness"
    VAULT = "vault"
    BACKUP = "backup"
    HOST = "host"
    EXPORT = "export"


class Grant(Message, frozen=True):
    """A secret, certificate or export that gives access to data or to an array. It contains no secret.

    ``rotate`` and ``revoke`` are complete commands, or "" if none applies. ``expires_at`` is a Unix time, and ``sites``
    are those that have the grant.
    """

    kind: GrantKind
    name: str
    detail: str
    rotate: str = ""
    revoke: str = ""
    expires_at: float | None = None
    sites: tuple[str, ...] = ()


class GrantListResult(Message, frozen=True):
    """``missing_site`` is the peer if its grants could not be read."""

    grants: tuple[Grant, ...]
    missing_site: str | None


class GrantRotateResult(Message, frozen=True):
    """The file at ``site`` that has the web UI's new password."""

    site: str
    file: str


class GrantRevokeRequest(Request, frozen=True):
    """The name of a token, as ``site list --credentials`` shows it."""

    name: str


class GrantRevokeResult(Message, frozen=True):
    """``site`` has issued the token."""

    name: str
    site: str


GRANT_LIST = CommandSpec("site list --credentials", Request, GrantListResult, is_read_only=True)
GRANT_ROTATE = CommandSpec("site rekey web", Request, GrantRotateResult)
GRANT_REVOKE = CommandSpec("site revoke", GrantRevokeRequest, GrantRevokeResult)
