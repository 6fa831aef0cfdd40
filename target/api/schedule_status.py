"""The status of a schedule of snapshots or backups, as health and the commands report it."""

from enum import StrEnum

from storage_model.formats import Message
from storage_model.options.sizes import format_bytes
from target.api.advice import Advice, advise
from target.api.progress import format_time_left
from target.catalog.periods import format_timing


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

    def describe(self, site: str) -> str:
        return f"vault {self.vault} may have newer data than {site}, in recovery point {self.point} from {self.site}"

    @property
    def restore(self) -> Advice:
        return advise("backup restore", self.name, self.point)


class Promotion(Message, frozen=True):
    """The ``volumes`` of a backup that its ``vault`` serves itself. ``site`` has sent the newest point."""

    vault: str
    volumes: tuple[str, ...]
    site: str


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
    """Always empty, because no snapshot is deleted for space. It is part of API 1."""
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
