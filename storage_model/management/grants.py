"""The declarations of ``site list --credentials``, ``site rekey`` and ``site revoke``."""

from enum import StrEnum
from typing import Literal

from storage_model.formats import Message
from storage_model.management.command import CommandSpec, Request


class GrantKind(StrEnum):
    """The kinds of grant, in the order of the listing."""

    TOKEN = "token"  # noqa: S105 - not a password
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


class GrantRotateRequest(Request, frozen=True):
    name: Literal["admin", "web"]


class GrantRotateResult(Message, frozen=True):
    """The sites that have the new secret, and this site's file with it."""

    sites: tuple[str, ...]
    file: str
    absent_site: str | None = None
    """The peer, if it gets the new secret only when it connects."""


class GrantRevokeRequest(Request, frozen=True):
    """The name of a token, as ``site list --credentials`` shows it."""

    name: str


class GrantRevokeResult(Message, frozen=True):
    """``site`` has issued the token."""

    name: str
    site: str


GRANT_LIST = CommandSpec("site list --credentials", Request, GrantListResult, is_read_only=True)
GRANT_ROTATE = CommandSpec("site rekey", GrantRotateRequest, GrantRotateResult, local_only=True)
GRANT_REVOKE = CommandSpec("site revoke", GrantRevokeRequest, GrantRevokeResult)
