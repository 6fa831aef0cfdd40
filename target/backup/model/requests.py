"""The declarations of ``snapshot schedule`` and of the ``backup`` commands. Intervals are text, such as "5min"."""

from enum import StrEnum

from storage_model.formats import Message
from storage_model.options.sizes import format_bytes
from target.api.command import CommandSpec, Request
from target.api.commands.snapshot import RestoreResult
from target.api.commands.volumes import VolumeResult
from target.api.progress import format_time_left
from target.backup.model.protocol import Inventory, RecoveryPoint
from target.catalog.periods import format_timing

DEFAULT_INTERVAL = "1h"
LATEST = "latest"
"""The name that selects the newest recovery point."""
FIRST_SOURCE = "default"
"""The source that a new vault has. The names of its backups have no ``@SOURCE``."""


class ScheduleKind(StrEnum):
    SNAPSHOT = "snapshot"
    BACKUP = "backup"
    VAULT = "vault"
    """The backups of another installation, which this array receives."""

    @property
    def product(self) -> str:
        """The name for the result of one run."""
        return "scheduled snapshot" if self is ScheduleKind.SNAPSHOT else "recovery point"


class NewerPoint(Message, frozen=True):
    """The recovery point ``point`` of ``name`` from ``site``, which may have data that a site or later points lack."""

    vault: str
    name: str
    point: str
    site: str
    name_at_vault: str
    is_held: bool
    """True once the vault has received a point after the break."""

    @staticmethod
    def of(point: RecoveryPoint, vault: str, suffix: str = "") -> "NewerPoint":
        return NewerPoint(vault, point.name, point.point, point.site, point.name + suffix, bool(point.unresolved))

    def describe(self, site: str) -> str:
        return f"vault {self.vault} may have newer data than {site}, in recovery point {self.point} from {self.site}"

    @property
    def restore_command(self) -> str:
        return f"pairvol backup restore {self.name} {self.point}"


class Promotion(Message, frozen=True):
    """The ``volumes`` of a backup that its ``vault`` serves itself. ``site`` has sent the newest point."""

    vault: str
    volumes: tuple[str, ...]
    site: str

    @staticmethod
    def of(inventory: Inventory) -> "Promotion":
        return Promotion(inventory.site, tuple(inventory.promoted), inventory.last_site)


class ScheduleStatus(Message, frozen=True):
    """The state at one site of the schedule of the volume or group ``name``. Times are Unix times of that site."""

    kind: ScheduleKind
    name: str
    every_seconds: int
    since: float
    """The time at which the array began to follow the schedule."""
    is_active: bool = True
    """False if the other site runs the schedule, or neither can."""
    at_seconds: int = 0
    """The time after midnight UTC at which one of its periods starts."""
    keep: int | str = 0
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
    evicted: str = ""
    """The scheduled snapshot that was recently deleted for space."""
    count: int = 0
    """The number of valid snapshots of the schedule at this site."""
    damaged_point: str = ""
    """The newest recovery point that the vault has reported to this source as damaged."""
    is_repairable: bool = True
    """False if the newest recovery point is intact."""
    announced_seconds: int = 0
    """At a vault, the interval that the source has stated last."""
    newer: NewerPoint | None = None
    """The last point before an unresolved break in the history."""
    promotion: Promotion | None = None
    """The promotion of the backup. A vault reports it only if a point has arrived since."""
    bytes_per_second: int = 0
    """The rate at which ``done_bytes`` grows during a transfer."""

    @property
    def has_vault_finding(self) -> bool:
        """True if health reports something that may end at the vault."""
        return bool(self.damaged_point or self.newer or self.promotion)

    def describe(self) -> str:
        """Return the settings and the current activity."""
        place = "" if self.is_active else "runs at the primary site"
        failure = self.problem and f"last attempt failed: {self.problem}"
        return "; ".join(filter(None, (self.describe_settings(), place, self.describe_progress(), failure)))

    def describe_settings(self) -> str:
        """Return a phrase such as ``a backup every 5min to oslo``."""
        every = format_timing(self.every_seconds, self.at_seconds)
        settings = {
            ScheduleKind.SNAPSHOT: f"a snapshot {every}, keeping {self.keep}",
            ScheduleKind.BACKUP: f"a backup {every} to {self.vault}",
            ScheduleKind.VAULT: f"a backup is expected {every}",
        }
        return settings[self.kind]

    def describe_progress(self) -> str:
        """Return the progress of the transfer, or "" if there is none."""
        if self.total_bytes:
            left_bytes = max(0, self.total_bytes - self.done_bytes)
            remaining = format_time_left(left_bytes // self.bytes_per_second if self.bytes_per_second else 0)
            return f"sending, {format_bytes(self.done_bytes)} of {format_bytes(self.total_bytes)}{remaining}"
        return f"{format_bytes(self.done_bytes)} of the next point received" if self.done_bytes else ""


class ScheduleRequest(Request, frozen=True):
    name: str
    every: str | None = None
    keep: int | str | None = None
    """The number of snapshots to keep, or rules such as ``24,7d``."""
    off: bool = False
    at: str | None = None
    """A time of day in UTC, such as ``02:30``."""


class BackupRequest(Request, frozen=True):
    name: str


class BackupRemoveRequest(BackupRequest, frozen=True):
    """``received`` selects the backup that this vault receives, also if the site sends one of the same name."""

    received: bool = False


class BackupAddRequest(BackupRequest, frozen=True):
    """A new backup, or new settings. A setting that is None keeps its value."""

    token: str | None = None
    every: str | None = None
    rate: str | None = None
    at: str | None = None


class BackupListRequest(Request, frozen=True):
    """The recovery points of ``name``, or the newest of each.

    ``token`` selects a vault that no backup uses. It can also be the absolute path of a copy of a vault.
    """

    name: str | None = None
    token: str | None = None


class PromoteRequest(BackupRequest, frozen=True):
    """New volumes from a recovery point, with their files in the absolute path ``directory``."""

    point: str = LATEST
    new_name: str | None = None
    directory: str | None = None


class BackupRestoreRequest(PromoteRequest, frozen=True):
    """A restore, which is in place if the volumes exist and there is no ``new_name``.

    ``file``, ``keep_wwid``, ``takeover`` and ``abort`` apply only then. ``file`` is the absolute path of a new store
    for one volume. ``takeover`` confirms that the disconnected other site serves no host.
    """

    token: str | None = None
    file: str | None = None
    keep_wwid: bool = False
    takeover: bool = False
    abort: bool = False


class DeleteRequest(BackupRequest, frozen=True):
    """One recovery point, or ``all`` of a backup."""

    point: str | None = None
    all: bool = False


class VaultRequest(Request, frozen=True):
    """Changes of this vault. ``rotate``, ``revoke`` and ``quota`` concern ``source``, which is added if it is new."""

    keep: str | None = None
    rotate: bool = False
    hold: str | None = None
    """The time for which manual points are held."""
    source: str = FIRST_SOURCE
    revoke: bool = False
    quota: str | None = None
    """A size such as ``500G``, or ``unlimited``."""


class PointNameRequest(BackupRequest, frozen=True):
    """A recovery point at this vault, by its name or the unique start of that."""

    point: str


class ExpectRequest(BackupRequest, frozen=True):
    every: str


class ScheduleResult(Message, frozen=True):
    """The schedule of ``name`` after a command, or None if it has ended."""

    name: str
    schedule: ScheduleStatus | None
    notes: tuple[str, ...] = ()


class ScheduleList(Message, frozen=True):
    schedules: tuple[ScheduleStatus, ...]


class ListedPoint(RecoveryPoint, frozen=True, kw_only=True):
    vault: str
    age_seconds: float


class BackupList(ScheduleList, frozen=True):
    """Backups and their recovery points, oldest first. ``errors`` has one line for each vault that did not reply."""

    points: tuple[ListedPoint, ...]
    errors: tuple[str, ...]
    is_summary: bool = False
    """True if ``points`` has only the newest of each backup."""


class BackupRestoreResult(Message, frozen=True):
    """The end of a restore of ``point``, which has either ``added`` volumes, or has ``restored`` them in place."""

    point: RecoveryPoint
    added: tuple[VolumeResult, ...] = ()
    restored: RestoreResult | None = None
    needs_backup: bool = False
    """True if the ``added`` volumes succeed the original ones, so that health expects a backup of them."""
    notes: tuple[str, ...] = ()
    """The ways in which the ``added`` volumes differ from those of the point."""
    replicate_commands: tuple[str, ...] = ()
    """For each ``added`` volume, the command that replicates it again."""
    vault: str = ""
    """The site that has ``point``, "directory" for a copy of a vault, or "" after an abort."""
    is_promotion: bool = False
    has_second_site: bool = False


class BackupVerifyResult(Message, frozen=True):
    """The verified recovery points, oldest first. A damaged one has a ``problem``."""

    points: tuple[RecoveryPoint, ...]


class DeleteResult(Message, frozen=True):
    name: str
    deleted: tuple[str, ...]
    remaining: int


class SourceInfo(Message, frozen=True):
    """An installation that sends backups to this vault. ``quota_bytes`` is 0 if it has no limit."""

    name: str
    is_revoked: bool
    used_bytes: int
    quota_bytes: int


class VaultResult(Message, frozen=True):
    """The settings of a vault. ``token`` is that of ``source``, or "" if it is revoked."""

    address: str
    keep: str
    token: str
    hold: str
    source: str
    sources: tuple[SourceInfo, ...]


SNAPSHOT_SCHEDULE = CommandSpec("snapshot schedule", ScheduleRequest, ScheduleResult)
SNAPSHOT_SCHEDULES = CommandSpec("snapshot schedule list", Request, ScheduleList, is_read_only=True)
BACKUP_ADD = CommandSpec("backup add", BackupAddRequest, ScheduleResult)
BACKUP_RUN = CommandSpec("backup run", BackupRequest, RecoveryPoint)
BACKUP_LIST = CommandSpec("backup list", BackupListRequest, BackupList, is_read_only=True)
BACKUP_REMOVE = CommandSpec("backup remove", BackupRemoveRequest, ScheduleResult)
BACKUP_RESTORE = CommandSpec("backup restore", BackupRestoreRequest, BackupRestoreResult)
BACKUP_PROMOTE = CommandSpec("backup promote", PromoteRequest, BackupRestoreResult)
BACKUP_VERIFY = CommandSpec("backup verify", BackupListRequest, BackupVerifyResult)
BACKUP_DELETE = CommandSpec("backup delete", DeleteRequest, DeleteResult)
BACKUP_VAULT = CommandSpec("backup vault", VaultRequest, VaultResult)
BACKUP_HOLD = CommandSpec("backup hold", PointNameRequest, RecoveryPoint)
BACKUP_RELEASE = CommandSpec("backup release", PointNameRequest, RecoveryPoint)
BACKUP_EXPECT = CommandSpec("backup expect", ExpectRequest, ScheduleResult)
