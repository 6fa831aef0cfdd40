"""The declarations of ``snapshot schedule``. Intervals are text, such as "5min"."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.schedule_status import ScheduleStatus


class ScheduleRequest(Request, frozen=True):
    name: str
    every: str | None = None
    keep: int | str | None = None
    """The number of snapshots to keep, or rules such as ``24,7d``."""
    off: bool = False
    at: str | None = None
    """A time of day in UTC, such as ``02:30``."""


class ScheduleResult(Message, frozen=True):
    """The schedule of ``name`` after a command, or None if it has ended."""

    name: str
    schedule: ScheduleStatus | None
    notes: tuple[str, ...] = ()


class ScheduleList(Message, frozen=True):
    schedules: tuple[ScheduleStatus, ...]


SNAPSHOT_SCHEDULE = CommandSpec("snapshot schedule", ScheduleRequest, ScheduleResult)
SNAPSHOT_SCHEDULES = CommandSpec("snapshot schedule list", Request, ScheduleList, is_read_only=True)
