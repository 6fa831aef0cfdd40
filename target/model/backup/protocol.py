"""The requests that a vault accepts from the holders of its token. None of them changes or deletes a recovery point.

Data is addressed in regions of 64 KiB. The last region of a volume is padded with zeros.
"""

from itertools import pairwise
from typing import Annotated, Protocol, TypeAlias

from msgspec import Meta

from storage_model.formats import Message, Unsigned
from target.model.management.command import CommandSpec, Request, RequestT, ResultT

BATCH_REGIONS = 32
"""The most regions (2 MiB) that one request reads, writes or hashes."""
MAX_SCAN_REGIONS = 1 << 18
"""The most regions (16 GiB) that one request searches for holes."""
MAX_VOLUME_BYTES = 1 << 46

_Name: TypeAlias = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_][A-Za-z0-9_. -]{0,62}\Z")]
_Id: TypeAlias = Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,32}\Z")]


class VolumeShape(Message, frozen=True):
    """A volume's name at its source, and its geometry in bytes."""

    name: _Name
    size_bytes: Annotated[int, Meta(gt=0, le=MAX_VOLUME_BYTES)]
    block: int


class RecoveryPoint(Message, frozen=True):
    """The volumes of the group or volume ``name`` at one instant, as sent by ``site``."""

    name: _Name
    point: Annotated[str, Meta(pattern=r"\A[0-9T:.-]{1,32}\Z")]
    """The name of its snapshot at the vault, such as ``2026-12-26T03:00:00``."""
    id: _Id
    site: _Name
    created_at: float
    """The Unix time, by the vault's clock, at which its transfer began."""
    sent_bytes: Unsigned
    volumes: tuple[VolumeShape, ...]
    checksums: dict[str, str]
    """The checksum of each volume, by name."""
    problem: str
    """The reason why it cannot be restored, or ""."""


class Inventory(Message, frozen=True):
    """The recovery points of the vault ``site``, oldest first. ``now`` is the Unix time there."""

    site: _Name
    now: float
    points: tuple[RecoveryPoint, ...]
    every_seconds: Unsigned = 0
    """The interval after which the vault expects a successor to the last of ``points``, or 0."""
    sending_site: _Name | None = None
    """The site that has begun a transfer of the requested name since the last of ``points``."""

    @property
    def last_site(self) -> str:
        """The site of the uncommitted transfer, or else that of the newest point, or ""."""
        return self.sending_site or (self.points[-1].site if self.points else "")


class ListRequest(Request, frozen=True):
    """All recovery points of ``name``, or else the newest one of each name."""

    name: str | None = None


class BeginRequest(Request, frozen=True):
    """The start of a transfer. ``tracked`` has the ID of the point since which changes are known, by volume."""

    name: _Name
    site: _Name
    every_seconds: Unsigned
    volumes: Annotated[tuple[VolumeShape, ...], Meta(min_length=1, max_length=1024)]
    tracked: dict[str, _Id]

    def validate(self) -> None:
        if len({each.name for each in self.volumes}) < len(self.volumes):
            raise ValueError("two volumes have the same name")


class Base(Message, frozen=True):
    """The recovery point of one volume on which a transfer builds."""

    id: _Id
    checksum: str
    overwritten: bytes
    """The compressed bitmap of the regions in which the vault's volume may differ from this point."""


class Begun(Message, frozen=True):
    """The ID of the transfer, which becomes that of its point, and the ``bases`` of the volumes that have one."""

    id: _Id
    bases: dict[str, Base]


class PointRequest(Request, frozen=True):
    """A recovery point of ``name``, or its running transfer."""

    name: _Name
    id: _Id


class CommitRequest(PointRequest, frozen=True):
    checksums: dict[str, _Id]


class ScanRequest(PointRequest, frozen=True):
    volume: _Name
    first: Unsigned
    count: Annotated[int, Meta(ge=0, le=MAX_SCAN_REGIONS)]


class RegionsRequest(PointRequest, frozen=True):
    volume: _Name
    regions: Annotated[list[Unsigned], Meta(max_length=BATCH_REGIONS)]

    def validate(self) -> None:
        if not all(first < second for first, second in pairwise(self.regions)):
            raise ValueError("the regions do not ascend")


class WriteRequest(RegionsRequest, frozen=True):
    data: bytes | None
    """The data of all ``regions``, or None for zeros."""


class Done(Message, frozen=True):
    """The result of a request that returns nothing."""


LIST = CommandSpec("list", ListRequest, Inventory)
BEGIN = CommandSpec("begin", BeginRequest, Begun)
SCAN = CommandSpec("scan", ScanRequest, list[tuple[int, int]])
HASH = CommandSpec("hash", RegionsRequest, dict[int, bytes])
READ = CommandSpec("read", RegionsRequest, bytes)
WRITE = CommandSpec("write", WriteRequest, Done)
COMMIT = CommandSpec("commit", CommitRequest, RecoveryPoint)
VERIFY = CommandSpec("verify", PointRequest, Done)


class VaultAccess(Protocol):
    """A vault, or a connection to one."""

    async def call(self, spec: CommandSpec[RequestT, ResultT], request: RequestT) -> ResultT:
        """Execute a request. Raises UserError or VolumeError."""
        ...
