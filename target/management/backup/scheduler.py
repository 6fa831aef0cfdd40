"""The scheduler, which takes the snapshots and makes the backups that the catalog lists. [IO]

Both sites follow every schedule, but only the primary site of its volumes is *active*, so a failover moves the work
without any coordination. Work is due if the newest snapshot or recovery point is not from the current period. Missed
periods and a jump of the clock in either direction therefore cause exactly one run.
"""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Generic, TypeAlias, TypeVar

from storage_model.errors import PairvolError, UserError
from storage_model.options.sizes import format_bytes
from storage_model.options.token import VaultToken
from storage_model.pair.states import PairRole, PairState
from storage_model.snapshot import SnapshotKind, SnapshotState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.reload import Reloader
from target.array.served_volume import ServedVolume, make_throttle
from target.array.snapshots.operations import check_consistent, take_snapshot
from target.backup.copier import Copier
from target.backup.transfer import Upload
from target.management.backup.restored_volumes import settle_volumes
from target.management.backup.transport import VaultClient
from target.management.backup.vault_service import VaultService
from target.management.reconcile.shared_catalog import SharedCatalog
from target.management.reconcile.site_volume import SiteVolume
from target.management.setup.vault_settings import load_settings
from target.model.backup.periods import find_period
from target.model.backup.protocol import LIST, Inventory, ListRequest, RecoveryPoint, VolumeShape
from target.model.management.backup import ScheduleKind, ScheduleStatus
from target.model.management.catalog import (
    BACKUP,
    SCHEDULE,
    BackupSchedule,
    Mode,
    Schedule,
    SnapshotSchedule,
    name_entry,
)
from target.model.management.rules import list_held
from target.model.management.snapshot import SnapshotInfo
from target.replication.data_path.host_access import AccessCase, classify_access
from target.runtime.background_tasks import RunningTasks

log = logging.getLogger("pairvol.backup")

TICK_SECONDS = 1.0
MAX_RETRY_SECONDS = 15.0
"""After each failure, the pause before the next attempt doubles from one tick up to this, or to the interval."""
REFRESH_SECONDS = 60.0
"""How often the inactive site checks the results of the active one."""
MAX_TRANSFERS_PER_VAULT = 4
SCHEDULED_PREFIX = "auto-"

ListSnapshots: TypeAlias = Callable[[str], Awaitable[Sequence[SnapshotInfo]]]
"""A function that returns the snapshots of a volume or group at both sites, as far as they are reachable."""
VaultPosition: TypeAlias = tuple[str, str]
"""The state of a backup at its vault: the site that has sent last, and the ID of the newest point."""
_ScheduleT = TypeVar("_ScheduleT", bound=Schedule)
_JobT = TypeVar("_JobT", bound="_Job[Any]")


def find_served(array: Array, name: str) -> list[ServedVolume]:
    """Return the served volumes of the group, pair or volume ``name``, in an order that both sites share."""
    groups = array.volumes.groups
    served = filter(None, (array.volumes.get(each.volume) for each in groups.select(name)))
    visible = [each for each in served if each.config.pending is None]
    joined = list(filter(_has_group_data, visible))
    return joined or [each for each in visible if name in (each.name, _name_at_both_sites(each))]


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


def _name_at_both_sites(volume: ServedVolume) -> str:
    return volume.name if volume.pair is None else volume.pair.config.name


async def _confirm_primary(volume: ServedVolume) -> bool:
    """Return True if a served volume is unpaired, was taken over or handed over here, or has a connected peer."""
    if volume.control is None or (replica := volume.control.replica).role is PairRole.SMPL:
        return True
    epoch = replica.record.committed
    was_handed_over = replica.identity.is_active_active and epoch.state is PairState.PSUE
    if was_handed_over or epoch.superseded == replica.identity.peer_serial:
        return True
    await replica.confirm_epoch()  # after a pause, only a round trip shows that the link is down
    return replica.is_connected


def describe_source(volume: ServedVolume) -> VolumeShape:
    """Return a volume as both sites name it to the vault. Raises UserError if it cannot be backed up."""
    if volume.config.encrypted or volume.config.rbd:
        reason = "its key never leaves this site" if volume.config.encrypted else "it is a Ceph RBD image"
        raise UserError(
            f"volume {volume.name} cannot be sent to a vault, because {reason}",
            fix="copy it from a host, with pairvol snapshot export",
        )
    return VolumeShape(_name_at_both_sites(volume), volume.unit.volume.size_bytes, volume.config.block_length)


class _Job(ABC, Generic[_ScheduleT]):
    """The work for one ``schedule`` at this site. At most one attempt runs at a time."""

    kind: ScheduleKind

    def __init__(self, array: Array, tasks: RunningTasks, name: str, schedule: _ScheduleT) -> None:
        self._array = array
        self._tasks = tasks
        self.name = name
        self.schedule = schedule
        self._status = ScheduleStatus(self.kind, name, schedule.every_seconds, time.time(), is_active=False)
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
            self._status = replace(self._status, is_active=is_active)
            self._done_period = None
            self._paused_until = 0.0
            self._error = None
        has_finding = self._error is not None or self._status.damaged_point  # only another attempt can clear it
        is_wanted = not is_active or has_finding or self._done_period != self._find_period(time.time())
        if is_wanted and time.monotonic() >= self._paused_until and not self._is_running:
            _ = self._start()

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
        return find_period(unix_time, self.schedule.every_seconds)

    def _is_due(self) -> bool:
        newest_at = self._status.newest_at
        is_current = newest_at is not None and self._find_period(newest_at) == self._find_period(time.time())
        return self._status.is_active and not is_current

    def _start(self) -> asyncio.Task[None]:
        self._attempt = asyncio.create_task(self._run())
        self._tasks.add(self._attempt)
        return self._attempt

    async def _run(self) -> None:
        period = self._find_period(time.time())
        every_seconds = self.schedule.every_seconds
        try:
            await self._work()
        except Exception as error:  # a bug must not end the schedule
            self._on_failed(error)
            self._pause_seconds = min(2 * self._pause_seconds or TICK_SECONDS, MAX_RETRY_SECONDS, every_seconds)
        else:
            if self._error is not None:
                log.info("%s schedule of %s: failing -> working", self.kind, self.name)
            self._error = None
            self._done_period = period
            self._pause_seconds = 0 if self._status.is_active else min(REFRESH_SECONDS, every_seconds / 4)
            if self._status.damaged_point:
                self._pause_seconds = min(MAX_RETRY_SECONDS, every_seconds / 4)
        self._paused_until = time.monotonic() + self._pause_seconds

    def _on_failed(self, error: Exception) -> None:
        if not isinstance(error, PairvolError | VolumeError | OSError):
            log.debug("%s schedule of %s", self.kind, self.name, exc_info=error)
            error = UserError(f"internal error: {type(error).__name__}: {error}", fix="report this bug")
        if str(error) != str(self._error):
            log.warning("%s schedule of %s: failed, and is retried: %s", self.kind, self.name, error)
        self._error = UserError.of(error)


class _SnapshotJob(_Job[SnapshotSchedule]):
    kind = ScheduleKind.SNAPSHOT

    def __init__(
        self, array: Array, tasks: RunningTasks, name: str, schedule: SnapshotSchedule, list_snapshots: ListSnapshots
    ) -> None:
        super().__init__(array, tasks, name, schedule)
        self._status = replace(self._status, keep=schedule.keep)
        self._list_snapshots = list_snapshots

    async def _work(self) -> None:
        array = self._array
        peer_times = await self._list_peer_times()
        await self._expire(peer_times)  # first, because the new snapshot may need the space
        if self._is_due():
            members = list_members(array, self.name)
            for volume in members:
                await volume.check_responds()
            label = array.snapshots.name_after_time(SCHEDULED_PREFIX, time.time(), self.name)
            await take_snapshot(array, [each.name for each in members], self.name, label, SnapshotKind.SCHEDULED)
            await self._expire(peer_times)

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
        """Delete each snapshot of the schedule that has ``keep`` valid successors, unless it is in use.

        Nothing is deleted while a conflict concerns the schedule, or after the schedule has changed.
        """
        snapshots = self._array.snapshots
        times: list[float] = []
        for records in reversed(snapshots.list_snapshots(SnapshotKind.SCHEDULED).get(self.name, [])):
            successors = len(times) + sum(each > records[0].created_at for each in peer_times)
            is_valid = all(each.is_usable for each in records)
            is_in_use = records[0].number in self._array.restores.running or any(
                each.restore or each.export for each in records
            )
            if successors >= (self.schedule.keep if is_valid else 1) and not is_in_use and self._may_delete:
                await snapshots.delete(records[0].number)
            elif is_valid:
                times.append(records[0].created_at)
        self._status = replace(self._status, newest_at=max((*times[:1], *peer_times), default=None))


class BackupJob(_Job[BackupSchedule]):
    """The backups of one group. ``slots`` limits the transfers to its vault."""

    kind = ScheduleKind.BACKUP

    def __init__(
        self, array: Array, tasks: RunningTasks, name: str, schedule: BackupSchedule, slots: asyncio.Semaphore
    ) -> None:
        super().__init__(array, tasks, name, schedule)
        self._status = replace(self._status, vault=schedule.vault)
        self.slots = slots
        self._copier: Copier | None = None
        self._is_requested = self._is_displaced = False
        self._newest: RecoveryPoint | None = None
        self._accepted: VaultPosition | None = None  # the data of this site is known to be no older than that
        self.disputed: VaultPosition | None = None
        """Set while transfers are refused, because the peer may have sent newer data."""

    @property
    def status(self) -> ScheduleStatus:
        status = super().status
        copier = self._copier
        return replace(status, done_bytes=copier.done_bytes, total_bytes=copier.total_bytes) if copier else status

    async def run_now(self, overridden: VaultPosition | None) -> RecoveryPoint:
        """Wait for a running transfer, and then add a recovery point. Raises UserError.

        ``overridden`` is the value of ``disputed`` that the operator has confirmed.
        """
        self._accepted = overridden or self._accepted
        interrupted = UserError(
            f"the backup of {self.name} was interrupted by a failover or a change", fix="see pairvol backup list"
        )
        while self._attempt is not None and self._is_running:
            await asyncio.wait([attempt := self._attempt])
            if attempt.cancelled():
                raise interrupted
        self._is_requested = True
        self._newest = None
        await asyncio.wait([self._start()])
        if self._newest is None:
            raise self._error or interrupted
        return self._newest

    async def _work(self) -> None:
        is_requested = self._is_requested
        self._is_requested = False
        with VaultClient(VaultToken.decode(self.schedule.token), self.schedule.vault) as vault:
            inventory = await vault.call(LIST, ListRequest(self.name))
            ages = [inventory.now - each.created_at for each in inventory.points if not each.problem]
            self._status = replace(self._status, newest_at=time.time() - ages[-1] if ages else None)
            damaged_point = next((each.point for each in reversed(inventory.points) if each.problem), "")
            self._status = replace(self._status, damaged_point=damaged_point)
        # The vault learns of a longer interval only from a transfer, and would report the backup as overdue.
        is_expected_sooner = self._status.is_active and 0 < inventory.every_seconds < self.schedule.every_seconds
        await self._check_succession(inventory)
        if is_requested or is_expected_sooner or self._is_displaced or self._is_due():
            async with self.slots:
                with vault:
                    await self._transfer(vault)

    async def _check_succession(self, inventory: Inventory) -> None:
        """Raise UserError if the peer has sent last, and may have taken over unnoticed.

        Set ``_is_displaced`` if the peer has sent while this site was the primary, so the newest point may be stale.
        """
        if not self._status.is_active:
            self._accepted = None
            self.disputed = None
            self._is_displaced = False
            return
        peer = self._array.config.peer_site_name
        position = inventory.last_site, inventory.points[-1].id if inventory.points else ""
        if inventory.last_site == peer and position != self._accepted:
            if not await _confirm_primary(_find_leading(list_members(self._array, self.name))):
                self.disputed = position
                raise UserError(
                    f"{peer} may have taken over {self.name}, because it has sent the last backup and is not connected",
                    fix=f"reconnect it or, if the data here is current, run pairvol backup run {self.name} --force",
                )
            log.info("backup %s: continuing after %s", self.name, peer)
            self._is_displaced = self._accepted is not None
        self._accepted = position
        self.disputed = None

    async def _transfer(self, vault: VaultClient) -> None:
        array = self._array
        schedule = self.schedule
        started_at = time.time()
        for volume in list_members(array, self.name):
            await volume.check_responds()
        await self._check_succession(await vault.call(LIST, ListRequest(self.name)))  # again, after the wait for a slot
        self._copier = copier = Copier(make_throttle(schedule.bytes_per_second))
        site = array.config.site_name
        upload = Upload(array.snapshots, vault, copier, self.name, site, schedule.every_seconds, self._list_volumes)
        try:
            self._newest = point = await upload.run(time.monotonic())
        finally:
            self._copier = None
        self._status = replace(self._status, newest_at=started_at)
        self._is_displaced = False
        log.info(
            "backup %s: recovery point %s is at %s; sent %s",
            self.name,
            point.point,
            schedule.vault,
            format_bytes(point.sent_bytes),
        )

    def _list_volumes(self) -> dict[str, VolumeShape]:
        members = list_members(self._array, self.name)
        if name_entry(BACKUP, self.name) in list_held(self._array.remote.conflicts):
            problem = f"the backups of {self.name} are paused, because new recovery points could displace other data"
            raise UserError(problem, fix="resolve the conflict that pairvol health reports")
        if not self._is_active(members):
            raise UserError(f"this is no longer the primary site of {self.name}", fix="see pairvol status")
        check_consistent(self._array, [each.name for each in members])
        return {each.name: describe_source(each) for each in members}


class Scheduler:
    """The schedules of an array, and its ``vault_service`` if it is a vault. The constructor raises UserError."""

    def __init__(self, array: Array, reloader: Reloader, catalog: SharedCatalog, list_snapshots: ListSnapshots) -> None:
        self._array = array
        self._reloader = reloader
        self._catalog = catalog
        self._list_snapshots = list_snapshots
        self._tasks = RunningTasks()
        self.snapshots: dict[str, _SnapshotJob] = {}
        self.backups: dict[str, BackupJob] = {}
        hidden = (each.name for each in reloader.config.volumes if each.pending is not None)
        self._hidden_at_start = [SiteVolume(array, reloader, name) for name in hidden]
        settings = load_settings(reloader.files)
        self.vault_service = None if settings is None else VaultService(array, reloader, settings)

    async def start(self) -> None:
        """Listen as a vault, follow the schedules, and settle an interrupted restore. Raises UserError."""
        if self.vault_service is not None:
            await self.vault_service.start()
        self._tasks.add(asyncio.create_task(self._run()))
        self._tasks.add(asyncio.create_task(settle_volumes(self._hidden_at_start)))

    async def stop(self) -> None:
        await self._tasks.stop()
        if self.vault_service is not None:
            await self.vault_service.stop()

    async def _run(self) -> None:
        while True:
            self.update()
            await asyncio.sleep(TICK_SECONDS - time.time() % TICK_SECONDS)

    def update(self) -> tuple[ScheduleStatus, ...]:
        """Make the jobs match the catalog, start those that are due, and publish and return their states."""
        array = self._array
        catalog = self._catalog.version.catalog
        for name in self.backups.keys() - catalog.backups.keys():
            for volume in find_served(array, name):
                volume.filter.set_tracker(None)
        _match_jobs(self.snapshots, catalog.schedules, self._make_snapshot_job)
        _match_jobs(self.backups, catalog.backups, self._make_backup_job)
        jobs: list[_Job[Any]] = [*self.snapshots.values(), *self.backups.values()]
        for job in jobs:
            job.tick(find_served(array, job.name))
        statuses = (replace(job.status, has_volumes=bool(array.volumes.groups.select(job.name))) for job in jobs)
        array.remote.schedules = (*statuses, *(self.vault_service.list_statuses() if self.vault_service else ()))
        return array.remote.schedules

    def _make_snapshot_job(self, name: str, schedule: SnapshotSchedule) -> _SnapshotJob:
        return _SnapshotJob(self._array, self._tasks, name, schedule, self._list_snapshots)

    def _make_backup_job(self, name: str, schedule: BackupSchedule) -> BackupJob:
        shared = (job.slots for job in self.backups.values() if job.schedule.token == schedule.token)
        slots = next(shared, asyncio.Semaphore(MAX_TRANSFERS_PER_VAULT))
        return BackupJob(self._array, self._tasks, name, schedule, slots)


def _match_jobs(
    jobs: dict[str, _JobT], schedules: Mapping[str, _ScheduleT], make_job: Callable[[str, _ScheduleT], _JobT]
) -> None:
    for name in [name for name, job in jobs.items() if job.schedule != schedules.get(name)]:
        jobs.pop(name).cancel()
    for name, schedule in schedules.items():
        if name not in jobs:
            jobs[name] = make_job(name, schedule)
