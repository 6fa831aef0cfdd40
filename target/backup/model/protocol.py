"""The requests that a vault accepts from the holders of its token. None of them changes or deletes a recovery point.

Data is addressed in regions of 64 KiB. The last region of a volume is padded with zeros.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Protocol

from msgspec import Meta, field
from msgspec.structs import asdict

from storage_model.formats import Message, Request, Unsigned
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import BATCH_REGIONS, MAX_SCAN_REGIONS
from target.api.command import CommandSpec
from target.api.schedule_status import NewerPoint, Promotion
from target.catalog.settings import CommonSettings, Fence, VolumeSettings

MAX_UNREADABLE_REGIONS = 1024
"""The most regions (64 MiB) of a volume that a backup lists as missing."""
MAX_VOLUME_BYTES = 1 << 46
MAX_LACKING = 32
"""The most volumes that a point names as missing."""
MAX_DAMAGED_RANGES = 256
"""The most ranges that a point lists for one volume. If there are more, the last extends to the volume's end."""
BACKUP_NAME = r"\A[A-Za-z0-9_][A-Za-z0-9_. -]{0,62}(@[A-Za-z0-9_.-]{1,63})?\Z"

type _Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_][A-Za-z0-9_. -]{0,62}\Z")]
type _BackupName = Annotated[str, Meta(pattern=BACKUP_NAME)]
"""The name of a group. The vault stores the backups of all sources but its first as ``GROUP@SOURCE``."""
type _Id = Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,32}\Z")]
type _FenceLevel = Annotated[str, Meta(pattern=r"\A(never|status|data)\Z")]
type _Wwids = Annotated[dict[_Name, Annotated[str, Meta(max_length=64)]], Meta(max_length=1024)]


class _VaultSettings(CommonSettings, frozen=True, kw_only=True):
    """The common settings, of which the vault's format encodes the group and the fence in its own way."""

    group: _Name | None = None  # type: ignore[assignment]  # None in place of ""
    fence: _FenceLevel = "never"  # type: ignore[assignment]  # without "auto"
    has_auto_failover: bool = False
    """True if an active/passive volume has that setting."""


class VolumeShape(_VaultSettings, Message, frozen=True):
    """A volume's name at its source, its geometry in bytes, and the settings that a volume with its data keeps."""

    name: _Name
    size_bytes: Annotated[int, Meta(gt=0, le=MAX_VOLUME_BYTES)]
    block: Annotated[int, Meta(gt=0, le=1 << 16)]

    @classmethod
    def of(cls, name: str, settings: VolumeSettings) -> VolumeShape:
        values = asdict(settings)
        del values["lun"]
        values["group"] = settings.group or None
        if settings.fence is Fence.AUTO:
            # The vault's format lacks that value, so store the level at which a takeover loses no write either.
            values |= {"fence": Fence.DATA, "has_auto_failover": True}
        return cls(name, **values)

    @property
    def settings(self) -> VolumeSettings:
        """The settings at the source, with 0 for the LUN, which a backup does not keep."""
        values = asdict(self)
        del values["name"], values["has_auto_failover"]
        values["group"] = self.group or ""
        values["fence"] = Fence.AUTO if self.has_auto_failover else Fence(self.fence)
        return VolumeSettings(lun=0, **values)


class Sender(Message, frozen=True):
    """The array that has sent a point and its peer, with their generation numbers (``storage_model.pair``)."""

    identity: _Id = ""
    generation: Unsigned = 0
    peer_identity: _Id = ""
    peer_generation: Unsigned = 0
    is_mirrored: bool = False
    """True if the peer received every write to the volumes."""


class Provenance(Message, frozen=True):
    """The source's statement of where the data of a transfer comes from. The vault stores it with the point."""

    line: _Id = ""
    """A random name that the points of one unbroken history share."""
    number: Unsigned = 0
    """The position in ``line``."""
    continues: _Id = ""
    """The ID of the previous point of ``line``, or "" for its first."""
    wwids: _Wwids = field(default_factory=dict)
    """The WWID of each volume, by name."""
    first_wwids: _Wwids = field(default_factory=dict)
    """The WWID with which the branch has begun, for each volume that has since kept its data under another."""
    restored_at: Unsigned = 0
    """The Unix time of the latest restore that has kept a WWID, or 0. It never decreases within a line."""
    sender: Sender = Sender()
    lacks: Annotated[tuple[_Name, ...], Meta(max_length=MAX_LACKING)] = ()
    """The volumes of the group that the point does not have."""
    is_manual: bool = False
    """True for ``pairvol backup run``."""


class RecoveryPoint(Message, frozen=True):
    """The volumes of the group or volume ``name`` at one instant, as sent by ``site``."""

    name: _BackupName
    point: Annotated[str, Meta(pattern=r"\A[0-9T:.-]{1,32}\Z")]
    """Its name for operators, such as ``2026-12-26T03:00:00``."""
    id: _Id
    site: _Name
    created_at: float
    """The Unix time, by the vault's clock, at which its transfer began."""
    sent_bytes: Unsigned
    volumes: tuple[VolumeShape, ...]
    """Empty if its manifest is unreadable."""
    problem: str
    """The reason why it cannot be restored exactly, or ""."""
    damaged: dict[str, tuple[tuple[Unsigned, Unsigned], ...]] = field(default_factory=dict)
    """The offset and the length in bytes of each range that is known to be lost, by volume. The rest is intact."""
    provenance: Provenance = field(default_factory=Provenance)
    every_seconds: Unsigned = 0
    """The interval of the schedule that has sent it. Like ``provenance``, it is that of its ``BeginRequest``."""
    contents: dict[str, str] = field(default_factory=dict)
    """A name for the data of each volume. Equal names mean equal data, and "" means only zeros."""
    kept: str = ""
    """The reason why the vault keeps it, or "" if it has expired."""
    kept_until: float | None = None
    """The Unix time at which that reason ends if backups arrive on schedule, or None if it has no limit."""
    unresolved: tuple[str, ...] = ()
    """The volumes whose history breaks after this point, which may therefore have data that later ones lack."""
    is_as_sent: bool = False
    """True if its only damage is what the source could not read, so that another transfer would do no better."""

    @property
    def satisfies_schedule(self) -> bool:
        """True if the point counts as the backup of its period."""
        return not self.problem or self.is_as_sent

    def as_newer(self, vault: str, suffix: str = "") -> NewerPoint:
        """Return the point as health reports it. ``suffix`` is that of the ``Inventory`` of ``vault``."""
        return NewerPoint(vault, self.name, self.point, self.site, self.name + suffix, bool(self.unresolved))


def is_repairable(points: Sequence[RecoveryPoint]) -> bool:
    """Return True if the newest of ``points`` is damaged. A transfer cannot repair data that only older ones have."""
    return bool(points and points[-1].problem)


class Inventory(Message, frozen=True):
    """The recovery points of the vault ``site``, oldest first. ``now`` is the Unix time there."""

    site: _Name
    now: float
    points: tuple[RecoveryPoint, ...]
    every_seconds: Unsigned = 0
    """The interval after which the vault expects a successor to the last of ``points``, or 0."""
    sending_site: _Name | None = None
    """The site that has begun a transfer of the requested name since the last of ``points``."""
    suffix: Annotated[str, Meta(pattern=r"\A(@[A-Za-z0-9_.-]{1,63})?\Z")] = ""
    """The ``@SOURCE`` that the names of these backups have for the vault's administrator."""
    promoted: dict[_Name, _Id] = field(default_factory=dict)
    """The volumes of the requested name that the vault serves itself, each with the newest point at its promotion.

    No point has their writes.
    """
    can_hold_manual: bool = True
    """False if a new manual point of the requested name would get no hold."""

    @property
    def has_outlived_promotion(self) -> bool:
        """True if the source has sent a point since the last promotion, so that the data has two successors."""
        return bool(self.promoted and self.points) and self.points[-1].id not in self.promoted.values()

    @property
    def last_site(self) -> str:
        """The site of the uncommitted transfer, or else that of the newest point, or ""."""
        return self.sending_site or (self.points[-1].site if self.points else "")

    def as_promotion(self) -> Promotion:
        return Promotion(self.site, tuple(self.promoted), self.last_site)


class ListRequest(Request, frozen=True):
    """All recovery points of ``name``, or else the newest one of each name."""

    name: str | None = None


class BeginRequest(Request, frozen=True):
    """The start of a transfer. ``tracked`` has the ID of the point since which changes are known, by volume."""

    name: _BackupName
    site: _Name
    every_seconds: Unsigned
    volumes: Annotated[tuple[VolumeShape, ...], Meta(min_length=1, max_length=1024)]
    tracked: dict[str, _Id]
    provenance: Provenance = field(default_factory=Provenance)

    def validate(self) -> None:
        if len({each.name for each in self.volumes}) < len(self.volumes):
            raise ValueError("two volumes have the same name")
        if {*self.provenance.wwids, *self.provenance.first_wwids}.difference(each.name for each in self.volumes):
            raise ValueError("a WWID belongs to no volume")


class Base(Message, frozen=True):
    """The recovery point since which the source has tracked the changes of one volume."""

    id: _Id
    overwritten: bytes
    """The compressed bitmap of the regions in which the transfer's data differs from this point, or is damaged."""


class Begun(Message, frozen=True):
    """The ID of the transfer, which becomes that of its point, and the ``bases`` of the volumes that have one."""

    id: _Id
    bases: dict[str, Base]


class PointRequest(Request, frozen=True):
    """A recovery point of ``name``, or its running transfer."""

    name: _BackupName
    id: _Id


class HoldRequest(PointRequest, frozen=True):
    """The restore ``restore_id`` of a point at ``site``. It ``is_copy`` if its volumes do not succeed the original."""

    restore_id: _Id
    site: _Name
    is_copy: bool


class ReleaseRequest(Request, frozen=True):
    """The end of the restore ``restore_id`` of a point of ``name``."""

    name: _BackupName
    restore_id: _Id


class VerifyRequest(PointRequest, frozen=True):
    """The next part of a volume, from the region ``first`` on. Data that the point ``verified`` shares is omitted."""

    volume: _Name
    first: Unsigned
    verified: _Id = ""


class ScanRequest(PointRequest, frozen=True):
    volume: _Name
    first: Unsigned
    count: Annotated[int, Meta(ge=0, le=MAX_SCAN_REGIONS)]
    verified: _Id = ""
    """A point whose data is omitted, as in ``VerifyRequest``."""


class RegionsRequest(PointRequest, frozen=True):
    volume: _Name
    regions: Annotated[list[Unsigned], Meta(max_length=BATCH_REGIONS)]

    def validate(self) -> None:
        if not all(first < second for first, second in pairwise(self.regions)):
            raise ValueError("the regions do not ascend")


class WriteRequest(RegionsRequest, frozen=True):
    data: bytes | None
    """The data of all ``regions``, or None for zeros."""
    is_missing: bool = False
    """True if the source cannot read ``regions``. They become damage of the point, and ``data`` is ignored."""

    @property
    def needed_bytes(self) -> int:
        """The space that it may take at the vault. A missing region counts as data, because it needs tree nodes."""
        return len(self.regions) * REGION_BYTES if self.is_missing else len(self.data or b"")


class Done(Message, frozen=True):
    """The result of a request that returns nothing."""


LIST = CommandSpec("list", ListRequest, Inventory)
BEGIN = CommandSpec("begin", BeginRequest, Begun)
SCAN = CommandSpec("scan", ScanRequest, list[tuple[int, int]])
HASH = CommandSpec("hash", RegionsRequest, dict[int, bytes])
"""Reads no data, so a damaged region of a point has its original digest, or UNREADABLE if that is lost too."""
READ = CommandSpec("read", RegionsRequest, bytes)
"""Fails with the code DAMAGED if a region does not match its digest."""
WRITE = CommandSpec("write", WriteRequest, Done)
COMMIT = CommandSpec("commit", PointRequest, RecoveryPoint)
VERIFY = CommandSpec("verify", VerifyRequest, int)
"""Records the damage that it finds, and returns the first region that it has not verified."""
LEASE = CommandSpec("lease", PointRequest, RecoveryPoint)
"""Keeps a point from expiring for five minutes, as each read does, and returns its current state."""
HOLD = CommandSpec("hold", HoldRequest, RecoveryPoint)
"""Like LEASE, but durable. It lasts until RELEASE, or until the vault's administrator releases the point."""
RELEASE = CommandSpec("release", ReleaseRequest, Done)


class VaultAccess(Protocol):
    """A vault, or a connection to one."""

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        """Execute a request. Raises UserError or VolumeError."""
        ...
