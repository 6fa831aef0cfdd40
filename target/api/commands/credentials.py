"""The declarations of ``site list --credentials``, ``site rekey`` and ``site revoke``."""

from enum import StrEnum

from msgspec import field

from storage_model.formats import Message, Request
from target.api.command import CommandSpec


class CredentialKind(StrEnum):
    """The kinds of credential, in the order of the listing."""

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


class Credential(Message, frozen=True):
    """A secret, certificate or export that gives access to data or to an array. It contains no secret.

    ``rotate`` and ``revoke`` are complete commands, or "" if none applies. ``expires_at`` is a Unix time, and ``sites``
    are those that have the credential.
    """

    kind: CredentialKind
    name: str
    detail: str
    rotate: str = ""
    revoke: str = ""
    expires_at: float | None = None
    sites: tuple[str, ...] = ()


class CredentialListResult(Message, frozen=True):
    """``missing_site`` is the peer if its credentials could not be read."""

    credentials: tuple[Credential, ...] = field(name="grants")
    missing_site: str | None


class CredentialRotateResult(Message, frozen=True):
    """The file at ``site`` that has the web UI's new password."""

    site: str
    file: str


class CredentialRevokeRequest(Request, frozen=True):
    """The name of a token, as ``site list --credentials`` shows it."""

    name: str


class CredentialRevokeResult(Message, frozen=True):
    """``site`` has issued the token."""

    name: str
    site: str


CREDENTIAL_LIST = CommandSpec("site list --credentials", Request, CredentialListResult, is_read_only=True)
CREDENTIAL_ROTATE = CommandSpec("site rekey web", Request, CredentialRotateResult)
CREDENTIAL_REVOKE = CommandSpec("site revoke", CredentialRevokeRequest, CredentialRevokeResult)
