"""The commands ``pairvol job list`` and ``cancel``. [IO]"""

import argparse

from target.api.commands.job import JOB_CANCEL, JOB_LIST, CancelResult, JobInfo, JobList
from target.command_framework.client import array_command
from target.command_framework.connection import SiteRule
from target.command_framework.progress_view import format_progress
from target.runtime.output.blocks import Output, Table
from target.runtime.output.times import format_time

_CANCEL_EPILOG = """\
The job's changes so far stay, as after a crash, and repeating its command completes them. A copy that it has started
continues. For a copy, a restore or a backup, the error names the command that stops it.
"""


def _describe_state(job: JobInfo) -> str:
    progress = "" if job.progress is None else format_progress(job.progress)
    facts = ("cancelled" if job.is_cancelled else "", "holds the lock" if job.has_lock else "", progress)
    return "; ".join(filter(None, facts)) or "running"


def _format_list(result: JobList) -> Output:
    if not result.jobs:
        return f"no job is running at {result.site}"
    rows = []
    for job in result.jobs:
        started = "-" if job.started_at is None else format_time(job.started_at)
        rows.append((str(job.id), started, job.command, job.origin, _describe_state(job)))
    return [Table(("ID", "STARTED", "COMMAND", "BY", "STATE"), rows, details=("STARTED", "BY"))]


def _parse_id(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise argparse.ArgumentTypeError(f"{text!r} is not a job ID; give the number that pairvol job list shows")
    return int(text)


def _format_cancelled(result: CancelResult) -> str:
    outcome = "has ended" if result.has_ended else "ends when its current change is complete; see pairvol job list"
    return f"job {result.job.id}, {result.job.command}, {outcome}"


COMMANDS = [
    array_command(
        JOB_LIST, "list the running commands, copies, verifies, restores and backups of this site", _format_list
    ),
    array_command(
        JOB_CANCEL,
        "cancel a running command or a verify",
        _format_cancelled,
        lambda parser: parser.add_argument("id", type=_parse_id, metavar="ID", help="the job's ID in pairvol job list"),
        epilog=_CANCEL_EPILOG,
        sites=SiteRule.CHOSEN,
    ),
]
