"""The declaration of ``portal set``."""

from storage_model.formats import Message
from storage_model.management.command import CommandSpec, Request


class PortalSetRequest(Request, frozen=True):
    """All portals of the group ``tag``, or of the array's only group, each as ``ADDRESS[:PORT]``."""

    addresses: tuple[str, ...]
    tag: int | None = None


class PortalSetResult(Message, frozen=True):
    """The group's portals, and those that it no longer has, each as ``ADDRESS:PORT``."""

    site: str
    tag: int
    portals: tuple[str, ...]
    removed: tuple[str, ...]


PORTAL_SET = CommandSpec("portal set", PortalSetRequest, PortalSetResult)
