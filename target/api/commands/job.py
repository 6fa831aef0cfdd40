"""The declarations of ``job list`` and ``job cancel``."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.progress import Progress


class JobInfo(Message, frozen=True):
    """A running command, or long work that the array does by itself, such as a resync.

    ``started_at`` is in Unix seconds, or None if it is unknown. ``progress`` is the latest report, if there is one.
    """

    id: int
    command: str
    origin: str
    started_at: float | None
    progress: Progress | None
    has_lock: bool
    is_cancelled: bool


class JobList(Message, frozen=True):
    """The jobs of one site: its commands, oldest first, and then its own work."""

    site: str
    jobs: tuple[JobInfo, ...]


class CancelRequest(Request, frozen=True):
    id: int


class CancelResult(Message, frozen=True):
    """A cancelled job. ``has_ended`` is False if it is still finishing a change that must not be interrupted."""

    job: JobInfo
    has_ended: bool


JOB_LIST = CommandSpec("job list", Request, JobList, is_read_only=True)
JOB_CANCEL = CommandSpec("job cancel", CancelRequest, CancelResult)
