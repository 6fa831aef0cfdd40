"""The declarations of ``site replace`` and ``site remove``."""

from typing import Literal

from storage_model.formats import Message, Request
from target.api.command import CommandSpec


class SiteRequest(Request, frozen=True):
    """The name or serial number of the peer's site."""

    name: str


class SiteReplaceResult(Message, frozen=True):
    """The state of the replacement of ``site``. The fields after ``status`` are set if it is "invited".

    ``address`` and ``link_port`` are those of the lost machine. ``external_volumes`` are the volumes that the survivor
    keeps outside its state directory.
    """

    site: str
    survivor: str
    status: Literal["invited", "rebuilding"]
    token: str | None = None
    expires_at: int | None = None
    address: str | None = None
    link_port: int | None = None
    external_volumes: tuple[str, ...] = ()
    vaults: tuple[str, ...] = ()
    """The vaults whose tokens the old machine has."""


class SiteRemoveResult(Message, frozen=True):
    site: str
    survivor: str
    vaults: tuple[str, ...] = ()
    """The vaults whose tokens the old machine has."""


SITE_REMOVE = CommandSpec("site remove", SiteRequest, SiteRemoveResult)


class ListedSite(Message, frozen=True):
    """The addresses of one site. If it is not connected, ``target`` is empty, and ``portals`` are the stored ones."""

    name: str
    link_address: str = ""
    target: str = ""
    portals: tuple[str, ...] = ()
    store: str = ""
    """The default place for the stores of new volumes."""


class SiteListResult(Message, frozen=True):
    """The sites, with the one that answers first."""

    sites: tuple[ListedSite, ...]


SITE_LIST = CommandSpec("site list", Request, SiteListResult, is_read_only=True)
SITE_REPLACE = CommandSpec("site replace", SiteRequest, SiteReplaceResult)
