"""The declarations of ``volume move`` and ``volume accept``, which change the backing store of a volume."""

import re
from typing import Annotated

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.commands.hosts import WwidChanges
from target.api.local_fields import LocalOnly


class VolumeMoveRequest(Request, frozen=True):
    """The volume or pair ``name``, whose replica at ``site`` moves to the absolute path ``file``, or to a new file.

    A ``site`` of "" is this one. If ``file``, which may then be a URL, is the volume's own store, nothing is copied.
    """

    name: str
    site: str
    file: Annotated[str | None, LocalOnly("--file")] = None
    no_wait: bool = False


class VolumeMoveResult(Message, frozen=True):
    """The replica's store, its previous one unless an earlier run has replaced that, and the name of the pair state."""

    name: str
    site: str
    file: str
    old: str | None
    is_changed: bool
    state: str
    wwid_changes: WwidChanges = WwidChanges()
    is_copied: bool = True
    """False if only the place of the store was recorded. ``state`` is then that of the volume."""


class AcceptRequest(Request, frozen=True):
    """The offline volume ``name``. With ``same_data``, its file is an exact copy of the recorded one."""

    name: str
    same_data: bool = False


class AcceptResult(Message, frozen=True):
    """The state of the volume after the command. ``problem`` says why hosts cannot use it yet, or is ""."""

    name: str
    site: str
    wwid: str
    problem: str
    wwid_changes: WwidChanges = WwidChanges()
    suspect_snapshots: tuple[str, ...] = ()
    """The snapshots that may still have wrong data, until a request with ``same_data``."""


def is_url(location: str) -> bool:
    """Return True if ``location`` names an NBD export or an RBD image."""
    return re.match(r"rbd:|nbds?(\+\w+)?://", location) is not None


VOLUME_MOVE = CommandSpec("volume move", VolumeMoveRequest, VolumeMoveResult)
VOLUME_ACCEPT = CommandSpec("volume accept", AcceptRequest, AcceptResult)
