"""The declarations of ``snapshot create``, ``list``, ``delete`` and ``restore``."""

from msgspec import field

from storage_model.formats import Message, Request
from target.api.command import CommandSpec

ABSENT = "absent"
"""The state in the result of ``snapshot delete`` if the snapshot did not exist."""


class SnapshotRequest(Request, frozen=True):
    """The snapshot ``snapshot`` of the volume, pair or group ``name``, at ``site`` or else at the command's array."""

    name: str
    snapshot: str
    site: str | None = None


class RestoreRequest(SnapshotRequest, frozen=True):
    """A restore or, with ``abort``, its end in favour of the peer's replicas."""

    keep_wwid: bool = False
    abort: bool = False


class SnapshotListRequest(Request, frozen=True):
    """The snapshots that include a volume of ``name``, or all."""

    name: str | None = None


class SnapshotInfo(Message, frozen=True):
    """One snapshot. ``created_at`` is a Unix time, and ``state`` the worst of the states of its ``volumes``."""

    site: str
    name: str
    snapshot: str
    kind: str
    created_at: float
    state: str
    problem: str | None
    used_bytes: int
    exported_to: str | None
    volumes: tuple[str, ...]


class SnapshotResult(SnapshotInfo, frozen=True):
    """A snapshot after a command. ``notes`` has warnings, and the steps that are left to the operator."""

    notes: tuple[str, ...]


class RestoreResult(SnapshotResult, frozen=True):
    """The end of a restore, with the state of each pair and the WWID of each volume, by name."""

    is_aborted: bool
    restored_bytes: int
    pairs: dict[str, str]
    wwids: dict[str, str]
    old_wwids: dict[str, str] = field(default_factory=dict)
    """The WWIDs before the command."""
    stale_hosts: tuple[str, ...] = ()
    """The hosts that are rejected until ``host reattach``, as far as this site knows them."""


class SnapshotList(Message, frozen=True):
    """Snapshots, oldest first. ``notes`` names those that are missing from the list."""

    snapshots: tuple[SnapshotInfo, ...]
    notes: tuple[str, ...]


SNAPSHOT_CREATE = CommandSpec("snapshot create", SnapshotRequest, SnapshotResult)
SNAPSHOT_LIST = CommandSpec("snapshot list", SnapshotListRequest, SnapshotList, is_read_only=True)
SNAPSHOT_RESTORE = CommandSpec("snapshot restore", RestoreRequest, RestoreResult)
SNAPSHOT_DELETE = CommandSpec("snapshot delete", SnapshotRequest, SnapshotResult)
