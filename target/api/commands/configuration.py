"""The declarations of ``reload``, ``config show`` and ``site set``."""

from typing import Annotated

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.local_fields import LocalOnly
from target.api.protocol import JsonObject

POOL_PREFIX = "rbd:"
"""The start of a default store that is a Ceph pool."""


class ReloadResult(Message, frozen=True):
    """One line for each setting that has changed at ``site``."""

    site: str
    changes: tuple[str, ...]
    has_file: bool = True
    """False if the array has no settings from a configuration file."""


class PortalSetRequest(Request, frozen=True):
    """All portals of the site, each as ``ADDRESS[:PORT]``."""

    addresses: tuple[str, ...]
    site: str | None = None
    """The site that the operator means, which must be the one that runs the command."""


class PortalSetResult(Message, frozen=True):
    """The site's portals, and those that it no longer has, each as ``ADDRESS:PORT``."""

    site: str
    portals: tuple[str, ...]
    removed: tuple[str, ...]


class WebSetRequest(Request, frozen=True):
    """The web UI's ``HOST:PORT``, or None to stop it. ``site`` is as in ``PortalSetRequest``."""

    address: str | None = None
    site: str | None = None


class WebSetResult(Message, frozen=True):
    """The URL of the web UI, and the file with its password. Each is None if there is none."""

    site: str
    url: str | None
    password_file: str | None


class StoreSetRequest(Request, frozen=True):
    """The absolute path of a directory, or ``rbd:POOL``. ``site`` is as in ``PortalSetRequest``."""

    store: Annotated[str, LocalOnly("--store")]
    ceph_conf: Annotated[str | None, LocalOnly("--ceph-conf")] = None
    ceph_user: str | None = None
    site: str | None = None


class StoreSetResult(Message, frozen=True):
    site: str
    store: str


RELOAD = CommandSpec("config reload", Request, ReloadResult)
CONFIG_SHOW = CommandSpec("config show", Request, JsonObject, is_read_only=True)
PORTAL_SET = CommandSpec("site set --portal", PortalSetRequest, PortalSetResult)
WEB_SET = CommandSpec("site set --http", WebSetRequest, WebSetResult)
STORE_SET = CommandSpec("site set --store", StoreSetRequest, StoreSetResult)
