"""The declarations of ``reload``, ``config show``, ``site set --portal`` and ``health``."""

from storage_model.formats import Message
from storage_model.health.report import Health
from storage_model.management.command import CommandSpec, Request
from storage_model.protocol.management import JsonObject


class ReloadResult(Message, frozen=True):
    """One line for each setting that has changed at ``site``."""

    site: str
    changes: tuple[str, ...]


class PortalSetRequest(Request, frozen=True):
    """All portals of the group ``tag``, or of the array's only group, each as ``ADDRESS[:PORT]``."""

    addresses: tuple[str, ...]
    tag: int | None = None
    site: str | None = None
    """The site that the operator means, which must be the one that runs the command."""


class PortalSetResult(Message, frozen=True):
    """The group's portals, and those that it no longer has, each as ``ADDRESS:PORT``."""

    site: str
    tag: int
    portals: tuple[str, ...]
    removed: tuple[str, ...]


RELOAD = CommandSpec("config reload", Request, ReloadResult)
CONFIG_SHOW = CommandSpec("config show", Request, JsonObject, is_read_only=True)
HEALTH = CommandSpec("health", Request, Health, is_read_only=True)
PORTAL_SET = CommandSpec("site set --portal", PortalSetRequest, PortalSetResult)
