"""Payloads of UNIT_CHANGE, UNIT_STATE and ATTACHMENTS, which replicate the state of a pair's logical unit.

The receiver leaves omitted settings and hosts unchanged.
"""

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, field

from storage_model.formats import Message, Uint32
from storage_model.nexus import MAX_NAME_BYTES
from storage_model.protocol.link_frames import Payload
from storage_model.standards.scsi_sense import AscAscq

_MAX_HOSTS = 8192
type _HostName = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_BYTES)]
type _Wwid = Annotated[str, Meta(max_length=512)]


class UnitParameters(Message, frozen=True):
    """Mode pages (with headers) by page and subpage code, and the START STOP UNIT state (None: unchanged)."""

    pages: Mapping[int, bytes] = field(default_factory=dict)
    is_started: bool | None = None


class UnitChange(Payload, frozen=True):
    """A change that a host made at one array: an optional reset, followed by new parameters."""

    label = "UNIT_CHANGE"

    parameters: UnitParameters = UnitParameters()
    reset: AscAscq | None = None
    """The additional sense code of the reset's unit attention."""
    challenged_epoch: Uint32 | None = None
    """If set, the frame only challenges the host that owns an active/passive quorum disk in this epoch."""


class UnitState(Payload, frozen=True):
    """All parameters of the logical unit at one array.

    ``is_current`` is False if the array has restarted and no parameters have been set since.
    """

    label = "UNIT_STATE"

    parameters: UnitParameters
    is_current: bool


class AttachmentReport(Payload, frozen=True):
    """The WWID that each host may have cached, by initiator name. It is "" for a host that has detached the disk."""

    label = "ATTACHMENTS"

    wwids: Annotated[dict[_HostName, _Wwid], Meta(max_length=_MAX_HOSTS)]
