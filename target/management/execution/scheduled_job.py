"""The timing and the retries that snapshot schedules and backups share. [IO]

Both sites follow every schedule, but only the primary site of its volumes is *active*, so a failover moves the work
without any coordination. Work is due if the newest snapshot or recovery point is not from the current period. Missed
periods and a jump of the clock in either direction therefore cause exactly one run. The only other scheduled run is
the full comparison that follows the first transfer of a new primary site.

The periods of different schedules begin at different times (``choose_time_of_day``). After a restart or a failover all
are due at once, and take turns.
"""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

from storage_model.errors import PairvolError, UserError
from storage_model.pair.states import PairRole
from storage_model.volume import VolumeError
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.array.array import Array
from target.array.serving.served_volume import ServedVolume
from target.catalog.catalog import BackupSchedule, SnapshotSchedule
from target.catalog.periods import find_period
from target.catalog.settings import Mode
from target.replication.data_path.host_access import AccessCase, classify_access
from target.runtime.background_tasks import RunningTasks

log = logging.getLogger("pairvol.backup")

TICK_SECONDS = 1.0
MAX_RETRY_SECONDS = 15.0
"""After each failure, the pause before the next attempt doubles from one tick up to this, or to the interval."""
REFRESH_SECONDS = 60.0
"""How often a site checks for changes that others make: the results of the active site, and the state of the vault."""
MAX_TURNS = 4
"""The most schedules that take snapshots at once, and the most that query one vault."""
TURN_SECONDS = 5.0
"""A longer turn no longer counts, so that a hung disk or vault cannot stop the other schedules."""


def find_served(array: Array, name: str) -> list[ServedVolume]:
    """Return the served volumes of the group, pair or volume ``name``, in an order that both sites share."""
    groups = array.volumes.groups
    served = filter(None, (array.volumes.get(each.volume) for each in groups.select(name)))
    visible = [each for each in served if each.config.pending is None]
    joined = list(filter(_has_group_data, visible))
    return joined or [each for each in visible if name in (each.name, each.shared_name)]


def _has_group_data(volume: ServedVolume) -> bool:
    """Return False for a replica that is still joining its group, and may have its only complete data at the peer."""
    if volume.control is None or volume.control.replica.is_member:
        return True
    role = volume.control.replica.role
    return role is PairRole.P_VOL or (role is PairRole.SMPL and volume.config.is_managed)


def list_members(array: Array, name: str) -> list[ServedVolume]:
    """Like :func:`find_served`, but raise UserError if there is no volume, or if one is offline."""
    members = find_served(array, name)
    if not members:
        raise UserError(f"{array.config.site_name} serves no volume or group {name}", fix="see pairvol volume list")
    for member in array.volumes.groups.select(name):
        if member.mode is Mode.LOCAL and member.volume not in array.volumes:
            raise UserError(f"volume {member.volume} of group {name} is offline", fix="see pairvol health")
    return members


def _find_leading(members: Sequence[ServedVolume]) -> ServedVolume:
    """Return the volume whose primary site is that of the group. It is replicated if any is."""
    return next((each for each in members if each.control and each.control.replica.is_member), members[0])


@asynccontextmanager
async def take_turn(turns: asyncio.Semaphore) -> AsyncIterator[None]:
    """Hold one of ``turns`` during the block, for at most ``TURN_SECONDS``."""
    await turns.acquire()
    with ExitStack() as turn:
        turn.callback(turns.release)
        timer = asyncio.get_running_loop().call_later(TURN_SECONDS, turn.close)
        turn.callback(timer.cancel)
        yield


class ScheduledJob[ScheduleT: SnapshotSchedule | BackupSchedule](ABC):
    """The work for one ``schedule`` at this site. At most one attempt runs at a time."""

    kind: ScheduleKind

    def __init__(self, array: Array, tasks: RunningTasks, name: str, schedule: ScheduleT) -> None:
        self._array = array
        self._tasks = tasks
        self.name = name
        self.schedule = schedule
        self._status = ScheduleStatus(
            self.kind, name, schedule.every_seconds, time.time(), is_active=False, at_seconds=schedule.at_seconds
        )
        self._attempt: asyncio.Task[None] | None = None
        self._error: UserError | None = None
        self._done_period: int | None = None
        self._pause_seconds = self._paused_until = 0.0  # monotonic

    @abstractmethod
    async def _work(self) -> None:
        """Update ``newest_at`` and, if :meth:`_is_due`, do the work. Raises UserError or VolumeError."""

    def tick(self, members: Sequence[ServedVolume]) -> None:
        """Follow a change of the primary site, and start an attempt if one is due."""
        if (is_active := self._is_active(members)) != self._status.is_active:
            self.cancel()  # a resync must not find the snapshot of a transfer
            self._status = replace(self._status, is_active=is_active, newer=None)
            self._look_again()
            self._error = None
        is_wanted = self._needs_refresh() or not self._is_period_done()
        if is_wanted and time.monotonic() >= self._paused_until and not self._is_running:
            _ = self._start()

    def _needs_refresh(self) -> bool:
        """Return True if the status may be out of date, so that an attempt is wanted even if no work is due."""
        has_finding = self._error is not None or self._status.has_vault_finding  # only another attempt can clear it
        return has_finding or not self._status.is_active

    def _is_period_done(self) -> bool:
        return self._done_period == self._find_period(time.time())

    def _look_again(self) -> None:
        self._done_period = None
        self._paused_until = 0.0

    def cancel(self) -> None:
        if self._attempt is not None and not self._attempt.cancelling():
            self._attempt.cancel()

    @property
    def status(self) -> ScheduleStatus:
        return replace(self._status, problem=str(self._error or ""))

    @property
    def _is_running(self) -> bool:
        return self._attempt is not None and not self._attempt.done()

    def _is_active(self, members: Sequence[ServedVolume]) -> bool:
        """Return True if this site runs the schedule: it is the primary site of ``members``, or they are local."""
        array = self._array
        control = _find_leading(members).control if members else None
        if control is not None and control.replica.role is PairRole.SMPL and control.replica.record.committed.epoch:
            return False  # the pair was deleted, and nothing says which of its two volumes the hosts use
        if control is None or control.replica.role is PairRole.SMPL:
            return self.schedule.site == array.config.serial or array.peer is None

        is_primary = classify_access(control.replica) in (AccessCase.P_VOL, AccessCase.P_VOL_FENCE_LEVEL)
        may_be_stale = control.replica.is_failover_ready and not control.replica.is_connected  # until the tiebreak ends
        return is_primary and not may_be_stale and members[0].unit.offline is None

    def _find_period(self, unix_time: float) -> int:
        return find_period(unix_time - self.schedule.at_seconds, self.schedule.every_seconds)

    def _is_due(self) -> bool:
        newest_at = self._status.newest_at
        is_current = newest_at is not None and self._find_period(newest_at) == self._find_period(time.time())
        return self._status.is_active and not is_current

    def _start(self) -> asyncio.Task[None]:
        self._attempt = asyncio.create_task(self._run())
        self._tasks.add(self._attempt)
        return self._attempt

    async def _run(self) -> None:
        """Make one attempt, record its outcome, and set the pause before the next."""
        period = self._find_period(time.time())
        every_seconds = self.schedule.every_seconds
        try:
            await self._work()
        except Exception as error:  # a bug must not end the schedule
            self._on_failed(error)
            backoff_seconds = 2 * self._pause_seconds or TICK_SECONDS
            self._pause_seconds = min(backoff_seconds, MAX_RETRY_SECONDS, every_seconds)
        else:
            if self._error is not None:
                log.info("%s schedule of %s: failing -> working", self.kind, self.name)
            self._error = None
            self._done_period = period

            # The active site, which executes the schedule, needs no pause. The other site polls for the active site's
            # results. While health reports a problem at the backup vault, either site polls to see whether it has
            # ended.
            self._pause_seconds = 0 if self._status.is_active else min(REFRESH_SECONDS, every_seconds / 4)
            if self._status.has_vault_finding:
                self._pause_seconds = min(MAX_RETRY_SECONDS, every_seconds / 4)

        self._paused_until = time.monotonic() + self._pause_seconds

    def _on_failed(self, error: Exception) -> None:
        if not isinstance(error, PairvolError | VolumeError | OSError):
            log.debug("%s schedule of %s", self.kind, self.name, exc_info=error)
            error = UserError(f"internal error: {type(error).__name__}: {error}", fix="report this bug")
        if str(error) != str(self._error):
            log.warning("%s schedule of %s: failed, and is retried: %s", self.kind, self.name, error)
        self._error = UserError.of(error)


def update_jobs[JobT: ScheduledJob[Any], ScheduleT: SnapshotSchedule | BackupSchedule](
    array: Array,
    jobs: dict[str, JobT],
    schedules: Mapping[str, ScheduleT],
    make_job: Callable[[str, ScheduleT], JobT],
) -> list[ScheduleStatus]:
    """Make ``jobs`` match ``schedules``, start those that are due, and return their states."""
    for name in [name for name, job in jobs.items() if job.schedule != schedules.get(name)]:
        jobs.pop(name).cancel()
    for name, schedule in schedules.items():
        if name not in jobs:
            jobs[name] = make_job(name, schedule)

    for name, job in jobs.items():
        job.tick(find_served(array, name))
    return [replace(job.status, has_volumes=bool(array.volumes.groups.select(name))) for name, job in jobs.items()]
