"""The scheduler, which takes the snapshots that the catalog lists, and drives the backups. [IO]"""

import asyncio
import heapq
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from target.api.commands.snapshot import SnapshotInfo
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.array.array import Array
from target.array.snapshot_operations import take_snapshot
from target.catalog.catalog import SCHEDULE, SnapshotSchedule, name_entry
from target.configuration.rules import list_held
from target.management.execution.backups import Backups
from target.management.execution.scheduled_job import (
    MAX_TURNS,
    TICK_SECONDS,
    ScheduledJob,
    list_members,
    take_turn,
    update_jobs,
)
from target.management.reconcile.shared_catalog import SharedCatalog
from target.runtime.background_tasks import RunningTasks

SCHEDULED_PREFIX = "auto-"
type ListSnapshots = Callable[[str], Awaitable[Sequence[SnapshotInfo]]]
"""A function that returns the snapshots of a volume or group at both sites, as far as they are reachable."""


class _SnapshotJob(ScheduledJob[SnapshotSchedule]):
    kind = ScheduleKind.SNAPSHOT

    def __init__(
        self,
        array: Array,
        tasks: RunningTasks,
        name: str,
        schedule: SnapshotSchedule,
        turns: asyncio.Semaphore,
        list_snapshots: ListSnapshots,
    ) -> None:
        super().__init__(array, tasks, name, schedule)
        self._status = replace(self._status, keep=schedule.keep.argument)
        self._turns = turns
        self._list_snapshots = list_snapshots

    async def _work(self) -> None:
        async with take_turn(self._turns):
            await self._rotate()

    async def _rotate(self) -> None:
        array = self._array
        peer_times = await self._list_peer_times()
        await self._expire(peer_times)  # first, because the new snapshot may need the space
        if self._is_due():
            members = list_members(array, self.name)
            for volume in members:
                await volume.stalls.check_responds()
            label = array.snapshots.table.name_after_time(SCHEDULED_PREFIX, time.time(), self.name)
            names = [each.name for each in members]
            is_replacement = self._would_replace()  # on a full disk, only the next expiry frees space
            await take_snapshot(array, names, self.name, label, SnapshotKind.SCHEDULED, is_replacement=is_replacement)
            await self._expire(peer_times)

    def _would_replace(self) -> bool:
        """Return True if a snapshot that is taken now makes another one expire."""
        listed = self._array.snapshots.table.list_snapshots(SnapshotKind.SCHEDULED, of=self.name).get(self.name, [])
        unused = [records for records in listed if not any(each.restore or each.export for each in records)]
        times = [*(records[0].created_at for records in unused), time.time()]
        return self._may_delete and len(self.schedule.keep.select(times, self.schedule.every_seconds)) < len(times)

    @property
    def _may_delete(self) -> bool:
        remote = self._array.remote
        is_current = remote.catalog.schedules.get(self.name) == self.schedule
        return is_current and name_entry(SCHEDULE, self.name) not in list_held(remote.conflicts)

    async def _list_peer_times(self) -> list[float]:
        """Return the times of the active peer's snapshots, which replace those that this site took before."""
        listed: Sequence[SnapshotInfo] = ()
        with suppress(UserError):  # the volume is local to the peer
            listed = () if self._status.is_active else await self._list_snapshots(self.name)
        wanted = self._array.config.peer_site_name, self.name, SnapshotKind.SCHEDULED.value, SnapshotState.VALID.value
        return [each.created_at for each in listed if (each.site, each.name, each.kind, each.state) == wanted]

    async def _expire(self, peer_times: Sequence[float]) -> None:
        """Delete the scheduled snapshots that are unusable or beyond the retention, if a newer usable one exists.

        ``peer_times`` has the creation times of the peer's snapshots. A snapshot that is being restored or exported
        stays. Nothing is deleted if the schedule has changed, or if the sites have conflicting versions of it.
        """
        snapshots = self._array.snapshots
        listed = snapshots.table.list_snapshots(SnapshotKind.SCHEDULED, of=self.name).get(self.name, [])
        usable = [records[0] for records in listed if all(record.is_usable for record in records)]
        now = max([time.time(), *peer_times])
        kept_numbers, newest_at = self._select_kept(usable, peer_times, now)
        self._status = replace(self._status, count=len(kept_numbers), newest_at=newest_at)

        for records in listed:
            number = records[0].number
            created_at = records[0].created_at
            # A snapshot dated in the future counts as older than the peer's.
            has_peer_successor = bool(peer_times) and (created_at < max(peer_times) or created_at > now)
            has_successor = has_peer_successor or any(other.number > number for other in usable)
            is_in_use = number in self._array.restores.running or any(each.restore or each.export for each in records)
            if number not in kept_numbers and has_successor and not is_in_use and self._may_delete:
                await snapshots.delete(number)

    def _select_kept(
        self, local: Sequence[SnapshotRecord], peer_times: Sequence[float], now: float
    ) -> tuple[set[int], float | None]:
        """Apply the retention to both sites' snapshots together. Return the kept local numbers, and the newest time."""
        here = [(record.created_at, record.number) for record in local]
        at_peer = [(created_at, 0) for created_at in sorted(peer_times)]  # no local snapshot has the number 0
        # A local snapshot dated in the future counts as the oldest, or it would outlast all of the peer's.
        merged = list(heapq.merge(here, at_peer, key=lambda each: each[0] if each[0] <= now else 0))
        times = [created_at for created_at, _ in merged]
        kept = {merged[index][1] for index in self.schedule.keep.select(times, self.schedule.every_seconds)}
        return kept - {0}, times[-1] if times else None


class Scheduler:
    """The schedules of an array. It starts and stops ``backups``."""

    def __init__(self, array: Array, catalog: SharedCatalog, list_snapshots: ListSnapshots, backups: Backups) -> None:
        self._array = array
        self._catalog = catalog
        self._list_snapshots = list_snapshots
        self.backups = backups
        self._tasks = RunningTasks()
        self._jobs: dict[str, _SnapshotJob] = {}
        self._turns = asyncio.Semaphore(MAX_TURNS)

    async def start(self) -> None:
        """Follow the schedules from now on. Raises UserError."""
        await self.backups.start()
        self._tasks.add(asyncio.create_task(self._run()))

    async def stop(self) -> None:
        await self._tasks.stop()
        await self.backups.stop()

    async def _run(self) -> None:
        while True:
            self.update()
            await asyncio.sleep(TICK_SECONDS - time.time() % TICK_SECONDS)

    def update(self) -> tuple[ScheduleStatus, ...]:
        """Make the jobs match the catalog, start those that are due, and publish and return their states."""
        array = self._array
        statuses = update_jobs(array, self._jobs, self._catalog.version.catalog.schedules, self._make_job)
        array.remote.schedules = (*statuses, *self.backups.update())
        return array.remote.schedules

    def _make_job(self, name: str, schedule: SnapshotSchedule) -> _SnapshotJob:
        return _SnapshotJob(self._array, self._tasks, name, schedule, self._turns, self._list_snapshots)
