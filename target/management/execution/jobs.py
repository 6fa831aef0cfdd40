"""The running commands of an array, their cancellation, and the lock that lets one of them change it. [IO]"""

import asyncio
import itertools
import os
import time
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, field

from storage_model.errors import ErrorCode, UserError
from target.api.commands.job import JobInfo
from target.api.progress import Progress

LOCK_TIMEOUT_SECONDS = 60.0


@dataclass(eq=False, slots=True)
class Job:
    """A running command. ``progress`` is its latest report, and ``cancelled_by`` the origin of a cancellation.

    A cancellation waits while the job changes this array, because only a restart would repair half of such a change.
    """

    command: str
    origin: str
    started_at: float = field(default_factory=time.time)
    progress: Progress | None = None
    cancelled_by: str | None = None
    task: asyncio.Task[object] | None = None
    id: str = field(default_factory=lambda: os.urandom(8).hex())
    _protection: int = 0

    def cancel(self, origin: str) -> None:
        """Cancel the job's task as soon as that is safe."""
        self.cancelled_by = origin
        self._interrupt_if_due()

    def protected(self) -> AbstractContextManager[None]:
        """Delay a cancellation until the block ends."""
        return self._adding_protection(1)

    def waiting_for_peer(self) -> AbstractContextManager[None]:
        """Allow a cancellation although the job holds the lock. To the job, it is like the loss of the link."""
        return self._adding_protection(-1)

    @contextmanager
    def _adding_protection(self, amount: int) -> Iterator[None]:
        try:
            self._add_protection(amount)
            yield
        finally:
            self._add_protection(-amount)

    def _add_protection(self, amount: int) -> None:
        self._protection += amount
        if self.cancelled_by is not None:
            asyncio.get_running_loop().call_soon(self._interrupt_if_due)

    def _interrupt_if_due(self) -> None:
        if self._protection <= 0 and self.task is not None and not self.task.cancelling():
            self.task.cancel()


class Jobs:
    """The jobs that an operator can list and cancel, by ID, and the array's command lock."""

    def __init__(self) -> None:
        self.running: dict[int, Job] = {}
        self._ids = itertools.count(1)
        self._background_ids: dict[Hashable, int] = {}
        self._lock = asyncio.Lock()
        self._holder: Job | None = None

    @contextmanager
    def listing(self, job: Job) -> Iterator[None]:
        """List ``job``, which runs in the current task, for the duration of the block."""
        job_id = next(self._ids)
        job.task = asyncio.current_task()
        self.running[job_id] = job
        try:
            yield
        finally:
            del self.running[job_id]

    def assign_ids(self, keys: Sequence[Hashable]) -> list[int]:
        """Return the job IDs of all present background work. A key keeps its ID until a call omits it."""
        self._background_ids = {key: self._background_ids.get(key) or next(self._ids) for key in keys}
        return [self._background_ids[key] for key in keys]

    def describe(self, job_id: int) -> JobInfo:
        job = self.running[job_id]
        has_lock = job is self._holder
        is_cancelled = job.cancelled_by is not None
        return JobInfo(job_id, job.command, job.origin, job.started_at, job.progress, has_lock, is_cancelled)

    @asynccontextmanager
    async def locked(self, job: Job) -> AsyncIterator[None]:
        """Hold the command lock for ``job``. Raises UserError if it is not free within ``LOCK_TIMEOUT_SECONDS``."""
        try:
            async with asyncio.timeout(LOCK_TIMEOUT_SECONDS):
                await self._lock.acquire()
        except TimeoutError:
            holder = "another command" if self._holder is None else f"{self._holder.command} by {self._holder.origin}"
            raise UserError(
                f"{holder} is still running",
                fix="repeat the command when it has ended; see pairvol job list at that site",
                code=ErrorCode.BUSY,
            ) from None

        self._holder = job
        try:
            with job.protected():
                yield
        finally:
            self._holder = None
            self._lock.release()


@dataclass(frozen=True, slots=True)
class Work:
    """One activity, such as ``resync db``. ``started_at`` is in Unix seconds, or None if that is unknown."""

    name: str
    progress: Progress
    cancel: Callable[[str], None] | str
    """The function that ends the work, given a reason. If there is none, the advice to an operator who tries that."""
    started_at: float | None = None
    run: Hashable = None
    """A value that differs for each run, if a job ID must not pass to a later run."""

    @property
    def key(self) -> Hashable:
        return self.name, self.run
