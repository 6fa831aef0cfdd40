"""The help and the output that the commands for snapshots and for backups share."""

from storage_model.quoting import escape_controls
from storage_model.shell import join_lines
from target.api.commands.hosts import list_wwid_steps
from target.api.commands.schedule import ScheduleResult
from target.api.commands.snapshot import RestoreResult, SnapshotResult

NAME_HELP = "name of a volume or a group"
AT_HELP = "a time of day in UTC, such as 02:30; a new schedule then defaults to --every 1d"
KEEP_HELP = "the last N, all:AGE, and periods that keep one each, such as 24 or 12,all:1d,30d"


def add_notes(result: SnapshotResult | ScheduleResult, *lines: str) -> str:
    return "\n".join((*lines, *(f"note: {escape_controls(note)}" for note in result.notes)))


def format_restored_volumes(result: RestoreResult, title: str) -> str:
    lines = [title, *(f"  volume {name}: WWID {wwid}" for name, wwid in result.wwids.items())]
    lines += [f"  replication of {name}: {state}" for name, state in result.pairs.items()]
    steps = list_wwid_steps(result.old_wwids, result.wwids, result.stale_hosts)
    return "\n".join((add_notes(result, join_lines(lines)), *steps))
