"""The declarations of the ``backup`` commands. Intervals are text, such as "5min"."""

from typing import Annotated

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.commands.schedule import (
    ScheduleList,
    ScheduleResult,
)
from target.api.commands.snapshot import RestoreResult
from target.api.commands.volumes import VolumeResult
from target.api.local_fields import LocalOnly
from target.backup.model.protocol import RecoveryPoint

DEFAULT_INTERVAL = "1h"
LATEST = "latest"
"""The name that selects the newest recovery point."""
FIRST_SOURCE = "default"
"""The source that a new vault has. The names of its backups have no ``@SOURCE``."""
# Not a `type` statement, which would hide LocalOnly from find_local_fields.
_Vault = Annotated[str | None, LocalOnly("--vault DIRECTORY", prefix="/")]
"""The token of a vault, or the absolute path of a copy of one."""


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
    token: _Vault = None


class PromoteRequest(BackupRequest, frozen=True):
    """New volumes from a recovery point, with their files in the absolute path ``directory``."""

    point: str = LATEST
    new_name: str | None = None
    directory: Annotated[str | None, LocalOnly("--directory")] = None


class BackupRestoreRequest(PromoteRequest, frozen=True):
    """A restore, which is in place if the volumes exist and there is no ``new_name``.

    ``file``, ``keep_wwid``, ``takeover`` and ``abort`` apply only then. ``file`` is the absolute path of a new store
    for one volume. ``takeover`` confirms that the disconnected other site serves no host.
    """

    token: _Vault = None
    file: Annotated[str | None, LocalOnly("--file")] = None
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
