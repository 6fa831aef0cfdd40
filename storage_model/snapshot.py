"""The persisted description of a snapshot."""

from collections.abc import Sequence
from enum import Enum

from storage_model.errors import UserError
from storage_model.formats import Message, Stored, Unsigned, required
from storage_model.pair.extents import Extents
from storage_model.shell import format_command

MAX_SNAPSHOTS = 64
"""The limit for the snapshots that operators take of one volume."""
BATCH_REGIONS = 32
"""The most regions (2 MiB) that one request to a vault reads, writes or hashes."""
MAX_SCAN_REGIONS = 1 << 18
"""The most regions (16 GiB) that one request to a vault searches for holes."""
MAX_RETAINED_SNAPSHOTS = 500
"""The most snapshots of one volume that a schedule or a vault's retention can keep besides those."""
RESYNC_IMAGE_NAME = "resync-image"
TRANSFER_NAME = "backup-transfer"
RESERVE_FRACTION = 0.05
MAX_RESERVE_BYTES = 4 << 30
UNLIMITED_BYTES = 1 << 62
"""The room for snapshots if it has no limit, or is unknown."""
_MAX_NAMED_RANGES = 8


def compute_reserve_bytes(total_bytes: int) -> int:
    """Return the space that side files leave free in a file system of ``total_bytes``, for volumes and metadata."""
    return min(int(total_bytes * RESERVE_FRACTION), MAX_RESERVE_BYTES)


class SnapshotExported(UserError):
    """A command is refused while the snapshot is exported. The fix ends with a command, which can take ``--site``."""

    def __init__(self, problem: str, scope: str, name: str, site: str | None = None) -> None:
        option = format_command(" --site {}", site) if site else ""
        super().__init__(problem, fix=format_command("first run pairvol snapshot unexport {} {}", scope, name) + option)


class SnapshotKind(Enum):
    USER = "user"
    RESYNC = "resync"
    """A resync image: the last consistent state of a replica that a resync is overwriting."""
    SCHEDULED = "scheduled"
    TRANSFER = "transfer"
    """The data of a running transfer to a vault. A restart deletes it."""

    @property
    def is_temporary(self) -> bool:
        """True if the array takes the snapshot for its own use, and may drop it for space."""
        return self in (SnapshotKind.RESYNC, SnapshotKind.TRANSFER)

    @property
    def limit(self) -> int:
        """The most snapshots of this kind on one volume. This leaves room for expired ones that are still in use."""
        return MAX_SNAPSHOTS if self is SnapshotKind.USER else MAX_SNAPSHOTS + MAX_RETAINED_SNAPSHOTS


class SnapshotState(Enum):
    """The state of a snapshot. Each one is durable before the work that it names begins, so a crash can resume it."""

    CREATING = "creating"
    """The snapshot may receive copies, but its volume has not been flushed yet. After a crash, it is deleted."""
    VALID = "valid"
    RESTORING = "restoring"
    """The volume is being rolled back to this snapshot, and is inconsistent until that has finished."""
    MERGING = "merging"
    """The snapshot is deleted, and its regions are being moved to the next older one."""
    REMOVING = "removing"
    """The snapshot is deleted, and no other one depends on its side file."""
    INVALID = "invalid"
    """The snapshot's data is lost. Only the record remains, until it is deleted."""

    @property
    def is_deleted(self) -> bool:
        return self in (SnapshotState.MERGING, SnapshotState.REMOVING)


class SnapshotExport(Stored, frozen=True):
    """The LU through which the initiator ``host`` sees a snapshot. ``serial`` is random, and determines the WWID.

    ``quota_bytes`` limits the size of the regions that the host may change. It is 0 for a read-only export.
    """

    host: str
    lun: int
    serial: str
    quota_bytes: int = 0

    @property
    def is_writable(self) -> bool:
        return self.quota_bytes > 0


class RestoreSize(Message, frozen=True):
    """The effect of a restore on one volume. The figures for space are upper bounds."""

    changed_bytes: Unsigned = 0
    growth_bytes: Unsigned = 0
    """The space that a thin volume allocates."""
    overwritten_bytes: Unsigned = 0
    """The size of the changed regions that have data now."""
    copied_bytes: Unsigned = 0
    """The part of ``overwritten_bytes`` that is first copied to a newer snapshot."""
    is_compared: bool = True
    """False if the volume could not be read, so that ``changed_bytes`` counts all data."""


class RestoreIntent(Stored, frozen=True):
    """An unfinished restore of one volume."""

    wwid: str = ""
    """The WWID of the restored data, or "" if the volume keeps its WWID."""
    marker_offset_bytes: int | None = None
    """The block that marks the volume as half restored (``target.snapshots.write_back``); None if none changes."""
    is_marked: bool = False
    """True once the markers of all volumes are durable. A missing marker then means that the restore has finished."""
    old_digest: str = ""
    """The digest of the data in the marker's region before the restore, or "" if the restore may leave that equal."""


class PointRestore(Stored, frozen=True):
    """The unfinished restore of one volume to the recovery point ``point``. The command has named it ``scope``."""

    id: str
    """A random value that all volumes of one restore share."""
    scope: str
    point: str
    wwid: str = ""
    """The WWID of the restored data, or "" if the volume keeps its WWID."""
    marker_offset_bytes: int | None = None
    """The block that marks the volume as half restored (``target.snapshots.write_back``), once that is durable."""
    can_lapse: bool = False
    """True for a replica that the restore has not written, and whose own state keeps hosts out until a takeover."""
    volume_id: str = ""
    """The ID of the store that the restore writes, if known. The record follows it if the volume is renamed."""


class SnapshotRecord(Stored, frozen=True):
    """The snapshot of one volume.

    The snapshots of a group that were taken together have the same ``number``, and a newer one has a higher number.
    ``scope`` is the volume, pair or group that the operator named. ``created_at`` is a Unix time, and ``size_bytes``
    the size of the volume at that time. ``problem`` says why the snapshot is INVALID.
    """

    number: int
    volume: str
    scope: str
    name: str
    kind: SnapshotKind
    state: SnapshotState
    created_at: float
    size_bytes: int
    problem: str = ""
    export: SnapshotExport | None = required(None)
    lost: Extents = ()
    """Byte ranges that cover the regions which the volume could not read when they were overwritten."""
    is_suspect: bool = False
    """True if another program may have written the volume's file, with which the snapshot shares data."""
    restore: RestoreIntent | None = None
    """Set while the volume may be a mix of this snapshot and later data, also if the snapshot has become INVALID."""

    @property
    def is_usable(self) -> bool:
        """True if the snapshot is complete, and neither invalid nor deleted."""
        return self.state in (SnapshotState.VALID, SnapshotState.RESTORING)

    @property
    def is_restore_failed(self) -> bool:
        """True if the snapshot became INVALID while it was RESTORING."""
        return self.state is SnapshotState.INVALID and self.restore is not None


def describe_suspicion(records: Sequence[SnapshotRecord]) -> str:
    """Return the reason why the snapshot that has ``records`` may have wrong data, or ""."""
    volumes = ", ".join(each.volume for each in records if each.is_suspect)
    return volumes and f"the store of {volumes} was copied or written outside pairvol, and only samples were checked"


def describe_lost_regions(records: Sequence[SnapshotRecord]) -> str:
    """Return the ranges that the usable snapshot with ``records`` has lost to bad blocks, or ""."""
    ranges = [
        f"{end - start} bytes at offset {start} of volume {each.volume}"
        for each in records
        for start, end in (each.lost if each.is_usable else ())
    ]
    hidden = len(ranges[_MAX_NAMED_RANGES:])
    return ", ".join(ranges[:_MAX_NAMED_RANGES]) + (f" and {hidden} more ranges" if hidden else "")
