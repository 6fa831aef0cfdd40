"""The declarations of ``snapshot schedule`` and of the ``backup`` commands. Intervals are text, such as "5min"."""

from enum import StrEnum

from storage_model.formats import Message
from storage_model.options.sizes import format_bytes
from target.model.backup.periods import format_interval
from target.model.backup.protocol import RecoveryPoint
from target.model.management.command import CommandSpec, Request
from target.model.management.snapshot import RestoreResult
from target.model.management.volumes import VolumeResult

DEFAULT_INTERVAL = "1h"
LATEST = "latest"
"""The name that selects the newest recovery point."""


class ScheduleKind(StrEnum):
    SNAPSHOT = "snapshot"
    BACKUP = "backup"
    VAULT = "vault"
    """The backups of another installation, which this array receives."""

    @property
    def product(self) -> str:
        """The name for the result of one run."""
        return "scheduled snapshot" if self is ScheduleKind.SNAPSHOT else "recovery point"


class ScheduleStatus(Message, frozen=True):
    """The state at one site of the schedule of the volume or group ``name``. Times are Unix times of that site."""

    kind: ScheduleKind
    name: str
    every_seconds: int
    since: float
    """The time at which the array began to follow the schedule."""
    is_active: bool = True
    """False if the other site runs the schedule, or neither can."""
    keep: int = 0
    vault: str = ""
    newest_at: float | None = None
    """The time of the data in the newest usable snapshot or recovery point, if one is known."""
    problem: str = ""
    """The error of the latest attempt, with its fix."""
    done_bytes: int = 0
    """The compared part of ``total_bytes`` or, at a vault, the data that has arrived since the newest point."""
    total_bytes: int | None = None
    """The size of the regions that the running transfer compares, or None between transfers."""
    has_volumes: bool = True
    """False if this site has no volume or group ``name``, not even an offline one."""
    damaged_point: str = ""
    """The newest recovery point that the vault has reported to this source as damaged."""

    def describe(self) -> str:
        """Return the settings and the current activity."""
        place = "" if self.is_active else "runs at the primary site"
        failure = self.problem and f"last attempt failed: {self.problem}"
        return "; ".join(filter(None, (self.describe_settings(), place, self.describe_progress(), failure)))

    def describe_settings(self) -> str:
        """Return a phrase such as ``a backup every 5min to oslo``."""
        every = f"every {format_interval(self.every_seconds)}"
        settings = {
            ScheduleKind.SNAPSHOT: f"a snapshot {every}, keeping {self.keep}",
            ScheduleKind.BACKUP: f"a backup {every} to {self.vault}",
            ScheduleKind.VAULT: f"a backup is expected {every}",
        }
        return settings[self.kind]

    def describe_progress(self) -> str:
        """Return the progress of the transfer, or "" if there is none."""
        if self.total_bytes:
            return f"sending, {format_bytes(self.done_bytes)} of {format_bytes(self.total_bytes)}"
        return f"{format_bytes(self.done_bytes)} of the next point received" if self.done_bytes else ""


class ScheduleRequest(Request, frozen=True):
    name: str
    every: str | None = None
    keep: int | None = None
    off: bool = False


class BackupRequest(Request, frozen=True):
    name: str


class BackupAddRequest(BackupRequest, frozen=True):
    """A new backup, or new settings. A setting that is None keeps its value."""

    token: str | None = None
    every: str | None = None
    rate: str | None = None


class BackupListRequest(Request, frozen=True):
    """The recovery points of ``name``, or the newest of each. ``token`` selects a vault that no backup uses."""

    name: str | None = None
    token: str | None = None


class PromoteRequest(BackupRequest, frozen=True):
    """New volumes from a recovery point, with their files in the absolute path ``directory``."""

    point: str = LATEST
    new_name: str | None = None
    directory: str | None = None


class BackupRestoreRequest(PromoteRequest, frozen=True):
    """A restore, which is in place if the volumes exist and there is no ``new_name``."""

    token: str | None = None


class VaultRequest(Request, frozen=True):
    keep: str | None = None
    rotate: bool = False


class ScheduleResult(Message, frozen=True):
    """The schedule of ``name`` after a command, or None if it has ended."""

    name: str
    schedule: ScheduleStatus | None
    notes: tuple[str, ...] = ()


class ScheduleList(Message, frozen=True):
    schedules: tuple[ScheduleStatus, ...]


class ListedPoint(RecoveryPoint, frozen=True):
    vault: str
    age_seconds: float


class BackupList(ScheduleList, frozen=True):
    """Backups and their recovery points, oldest first. ``errors`` has one line for each vault that did not reply."""

    points: tuple[ListedPoint, ...]
    errors: tuple[str, ...]


class BackupRestoreResult(Message, frozen=True):
    """The end of a restore of ``point``, which has either ``added`` volumes, or has ``restored`` them in place."""

    point: RecoveryPoint
    added: tuple[VolumeResult, ...] = ()
    restored: RestoreResult | None = None
    needs_backup: bool = False
    """True if the ``added`` volumes succeed the original ones, so that health expects a backup of them."""


class VaultResult(Message, frozen=True):
    address: str
    keep: str
    token: str


SNAPSHOT_SCHEDULE = CommandSpec("snapshot schedule", ScheduleRequest, ScheduleResult)
SNAPSHOT_SCHEDULES = CommandSpec("snapshot schedule list", Request, ScheduleList, is_read_only=True)
BACKUP_ADD = CommandSpec("backup add", BackupAddRequest, ScheduleResult)
BACKUP_RUN = CommandSpec("backup run", BackupRequest, RecoveryPoint)
BACKUP_LIST = CommandSpec("backup list", BackupListRequest, BackupList, is_read_only=True)
BACKUP_REMOVE = CommandSpec("backup remove", BackupRequest, ScheduleResult)
BACKUP_RESTORE = CommandSpec("backup restore", BackupRestoreRequest, BackupRestoreResult)
BACKUP_PROMOTE = CommandSpec("backup promote", PromoteRequest, BackupRestoreResult)
BACKUP_VAULT = CommandSpec("backup vault", VaultRequest, VaultResult)
