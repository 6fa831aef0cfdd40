"""The scheduler, which takes the snapshots and makes the backups that the catalog lists. [IO]

Both sites follow every schedule, but only the primary site of its volumes is *active*, so a failover moves the work
without any coordination. Work is due if the newest snapshot or recovery point is not from the current period. Missed
periods and a jump of the clock in either direction therefore cause exactly one run. The only other scheduled run is
the full comparison that follows the first transfer of a new primary site.

The periods of different schedules begin at different times (``choose_time_of_day``). After a restart or a failover all
are due at once, and take turns.
"""

import asyncio
import heapq
import logging
import math
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from storage_model.errors import PairvolError, UserError
from storage_model.options.sizes import format_bytes
from storage_model.options.token import VaultToken
from storage_model.pair.record import PairSettings
from storage_model.pair.replica_state import DataState
from storage_model.pair.states import PairRole
from storage_model.snapshot import SnapshotKind, SnapshotState
from storage_model.volume import VolumeError
from target.api.commands.schedule import NewerPoint, ScheduleKind, ScheduleStatus
from target.api.commands.snapshot import SnapshotInfo
from target.array.array import Array
from target.array.reload import Reloader
from target.array.served_volume import ServedVolume, make_throttle
from target.array.snapshots.operations import check_consistent, take_snapshot
from target.backup.data_path.copier import Copier
from target.backup.data_path.peer_tracking import PeerTrackers
from target.backup.data_path.transfer import Upload
from target.backup.data_path.transport import VaultClient
from target.backup.model.lineage import Mark, continue_line, list_newer, shows_rollback
from target.backup.model.protocol import (
    LIST,
    Inventory,
    ListRequest,
    Provenance,
    RecoveryPoint,
    VolumeShape,
    is_repairable,
)
from target.backup.source.provenance import (
    Marks,
    describe_data,
    end_line_if_emptied,
    is_damaged,
    list_source_epochs,
    observe,
)
from target.backup.vault.service import VaultService
from target.backup.vault.settings import load_settings
from target.catalog.catalog import BACKUP, SCHEDULE, BackupSchedule, SnapshotSchedule, name_entry
from target.catalog.periods import find_period
from target.catalog.rules import list_held
from target.catalog.settings import Mode
from target.configuration.pairs import describe_member
from target.management.reconcile.shared_catalog import SharedCatalog
from target.replication.data_path.host_access import AccessCase, classify_access
from target.runtime.background_tasks import RunningTasks
from target.runtime.pacer import PacedJob

log = logging.getLogger("pairvol.backup")

TICK_SECONDS = 1.0
MAX_RETRY_SECONDS = 15.0
"""After each failure, the pause before the next attempt doubles from one tick up to this, or to the interval."""
REFRESH_SECONDS = 60.0
"""How often a site checks for changes that others make: the results of the active site, and the state of the vault."""
COMPARISON_DELAY_SECONDS = 300.0
"""The longest pause between the first transfer of a new primary site and its full comparison. Hosts recover in it."""
MAX_TRANSFERS_PER_VAULT = 4
MAX_TURNS = 4
"""The most schedules that take snapshots at once, and the most that query one vault."""
TURN_SECONDS = 5.0
"""A longer turn no longer counts, so that a hung disk or vault cannot stop the other schedules."""
EVICTION_REPORT_SECONDS = 86400.0
"""How long health reports that a snapshot was deleted for space, unless the schedule changes."""
SCHEDULED_PREFIX = "auto-"

ListSnapshots: TypeAlias = Callable[[str], Awaitable[Sequence[SnapshotInfo]]]
"""A function that returns the snapshots of a volume or group at both sites, as far as they are reachable."""
_ScheduleT = TypeVar("_ScheduleT", bound=SnapshotSchedule | BackupSchedule)
_JobT = TypeVar("_JobT", bound="_Job[Any]")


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


def describe_source(volume: ServedVolume) -> VolumeShape:
    """Return a volume as both sites name it to the vault. Raises UserError if it cannot be backed up."""
    if volume.config.encrypted or volume.backend.gateway is not None:
        reason = "its key never leaves this site" if volume.config.encrypted else "other gateways may write its image"
        raise UserError(
            f"volume {volume.name} cannot be sent to a vault, because {reason}",
            fix="copy it from a host, with pairvol snapshot export",
        )
    config = volume.config
    pair = None if volume.pair is None else volume.pair.config
    member = describe_member(config, pair)
    settings = PairSettings("") if pair is None else pair.settings
    return VolumeShape(
        name=member.shared_name,
        size_bytes=volume.unit.volume.size_bytes,
        block=config.block_length,
        physical=config.physical_block_length,
        is_thin=config.is_thin,
        is_quorum=config.quorum,
        group=member.group or None,
        mode=member.mode,
        # An older vault falls back to the level at which a takeover loses no write either.
        fence="data" if settings.has_auto_failover else settings.fence.name.lower(),
        reads="lease" if settings.uses_leases else "confirmed",
        has_auto_failover=settings.has_auto_failover,
    )


@asynccontextmanager
async def _take_turn(turns: asyncio.Semaphore) -> AsyncIterator[None]:
    """Hold one of ``turns`` during the block, for at most ``TURN_SECONDS``."""
    await turns.acquire()
    with ExitStack() as turn:
        turn.callback(turns.release)
        timer = asyncio.get_running_loop().call_later(TURN_SECONDS, turn.close)
        turn.callback(timer.cancel)
        yield


class _Job(ABC, Generic[_ScheduleT]):
    """The work for one ``schedule`` at this site. At most one attempt runs at a time."""

    kind: ScheduleKind

    def __init__(self, array: Array, tasks: RunningTasks, name: str, schedule: _ScheduleT) -> None:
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


class _SnapshotJob(_Job[SnapshotSchedule]):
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
        self._evicted_at = 0.0  # monotonic

    def tick(self, members: Sequence[ServedVolume]) -> None:
        if evicted := self._array.volumes.snapshot_services.eviction.evicted.pop(self.name, None):
            self._status = replace(self._status, evicted=evicted.name)
            self._evicted_at = time.monotonic()
        elif time.monotonic() > self._evicted_at + EVICTION_REPORT_SECONDS:
            self._status = replace(self._status, evicted="")
        super().tick(members)

    async def _work(self) -> None:
        async with _take_turn(self._turns):
            await self._rotate()

    async def _rotate(self) -> None:
        array = self._array
        peer_times = await self._list_peer_times()
        await self._expire(peer_times)  # first, because the new snapshot may need the space
        if self._is_due():
            members = list_members(array, self.name)
            for volume in members:
                await volume.check_responds()
            label = array.snapshots.table.name_after_time(SCHEDULED_PREFIX, time.time(), self.name)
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
        """Delete the snapshots that the retention does not keep, and invalid ones that have a valid successor.

        A snapshot in use is held. So are all while a conflict concerns the schedule, or after the schedule has changed.
        """
        snapshots = self._array.snapshots
        listed = snapshots.table.list_snapshots(SnapshotKind.SCHEDULED).get(self.name, [])
        own = [(each[0].created_at, each[0].number) for each in listed if all(part.is_usable for part in each)]

        # A snapshot from the future would otherwise outlast all that the peer takes.
        now = max([time.time(), *peer_times])
        at_peer = [(each, 0) for each in sorted(peer_times)]
        valid = list(heapq.merge(own, at_peer, key=lambda each: each[0] if each[0] <= now else 0))
        selected = self.schedule.keep.select([each for each, _ in valid], self.schedule.every_seconds)
        kept = {valid[index][1] for index in selected}
        newest_at = valid[-1][0] if valid else None
        self._status = replace(self._status, count=len(kept - {0}), newest_at=newest_at)

        for records in listed:
            number = records[0].number
            is_older_than_peers = bool(peer_times) and not max(peer_times) <= records[0].created_at <= now
            has_successor = is_older_than_peers or any(other > number for _, other in own)
            is_in_use = number in self._array.restores.running or any(each.restore or each.export for each in records)
            if number not in kept and has_successor and not is_in_use and self._may_delete:
                await snapshots.delete(number)


class BackupJob(_Job[BackupSchedule]):
    """The backups of one group. ``turns`` limits the queries of its vault, and ``slots`` the transfers."""

    kind = ScheduleKind.BACKUP

    def __init__(
        self,
        array: Array,
        tasks: RunningTasks,
        name: str,
        schedule: BackupSchedule,
        turns: asyncio.Semaphore,
        slots: asyncio.Semaphore,
        marks: Marks,
        peer_trackers: PeerTrackers,
    ) -> None:
        super().__init__(array, tasks, name, schedule)
        self._status = replace(self._status, vault=schedule.vault)
        self.turns = turns
        self.slots = slots
        self._marks = marks
        self._peer_trackers = peer_trackers
        self._copier: Copier | None = None
        self._is_requested = False
        self._newest: RecoveryPoint | None = None
        self._transferred_at = -math.inf  # monotonic
        self._observed: list[tuple[str, DataState | None]] = []
        self._identities: list[tuple[str, bool]] = []
        self._compared_at = 0.0  # monotonic
        self.inventory: Inventory | None = None
        """The latest reply of the vault."""

    def tick(self, members: Sequence[ServedVolume]) -> None:
        """Also note damage of the data, and compare the data with the vault's points after each change of its state."""
        self._marks.set(self.name, observe(self._marks.get(self.name), members))
        for volume in members:
            volume.has_foreign_writes = False
        if (identities := [(each.wwid, each.unit.is_restoring) for each in members]) != self._identities:
            self._identities = identities
            self._error = None  # like the comparison, it concerns other data
            self._status = replace(self._status, newer=self._find_reported_newer())
            self._look_again()
        observed = [(each.wwid, each.control.replica.current.data if each.control else None) for each in members]
        if observed != self._observed and not self._is_running:
            self._observed = observed
            self._look_again()
        if self._is_comparison_due(members):
            self._done_period = None
        super().tick(members)

    def _is_due(self) -> bool:
        return super()._is_due() or self._is_comparison_due(find_served(self._array, self.name))

    def _is_comparison_due(self, members: Sequence[ServedVolume]) -> bool:
        """Return True if the newest point still relies on the former primary site, and has done so for long enough."""
        trackers = filter(None, (each.filter.tracker for each in members))
        has_waited = time.monotonic() >= self._transferred_at + COMPARISON_DELAY_SECONDS
        return self._status.is_active and has_waited and any(each.is_comparison_pending for each in trackers)

    @property
    def status(self) -> ScheduleStatus:
        status = super().status
        if status.newer and not (status.is_active or self._is_alone):  # the resync brings that data
            status = replace(status, newer=None)
        if (copier := self._copier) is None:
            return status
        speed = copier.measure_speed()
        return replace(status, done_bytes=copier.done_bytes, total_bytes=copier.total_bytes, bytes_per_second=speed)

    async def run_now(self) -> RecoveryPoint:
        """Wait for a running transfer, and then add a manual recovery point. Raises UserError."""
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

    def connect(self) -> VaultClient:
        return VaultClient(VaultToken.decode(self.schedule.token), self.schedule.vault)

    async def refresh_damage(self) -> None:
        """Update the status from the damage that the vault knows now, unless it is unreachable. A transfer may run."""
        with suppress(UserError), self.connect() as vault:
            self._note_damage((await vault.call(LIST, ListRequest(self.name))).points)

    def _note_damage(self, points: Sequence[RecoveryPoint]) -> None:
        damaged_point = next((each.point for each in reversed(points) if each.problem), "")
        self._status = replace(self._status, damaged_point=damaged_point, is_repairable=is_repairable(points))

    def _needs_refresh(self) -> bool:
        return super()._needs_refresh() or time.monotonic() >= self._compared_at + REFRESH_SECONDS

    async def _work(self) -> None:
        is_requested = self._is_requested
        self._is_requested = False
        async with _take_turn(self.turns):
            with self.connect() as vault:
                provenance = await self._compare(vault)

        # A refresh adds no point, because that would change what `latest` means while an operator prepares a restore.
        is_due = self._is_due() and not self._is_period_done()
        if is_requested or is_due or self._is_history_outdated(provenance):
            async with self.slots:
                with vault:
                    await self._transfer(vault, is_manual=is_requested)

    def _is_history_outdated(self, provenance: Provenance) -> bool:
        """Return True if only a new point can prevent a false report of a break."""
        if not self._status.is_active or self._status.newer is not None or self.inventory is None:
            return False
        here = provenance.sender
        senders = {each.provenance.sender.identity for each in self.inventory.points if each.id == provenance.continues}
        has_new_peer = bool(here.peer_identity and senders - {here.identity, here.peer_identity})
        was_restored = any(each.unresolved for each in self.inventory.points)
        return has_new_peer or was_restored  # a new peer could not tell that it has the data of its predecessor

    async def _compare(self, vault: VaultClient) -> Provenance:
        """Update the status from the vault's points, and return the provenance that a transfer would have now."""
        inventory = await vault.call(LIST, ListRequest(self.name))
        if self._has_vault_clock_jumped(inventory):
            self._done_period = None  # only a new point shows the vault that the backup is not overdue
        self.inventory = inventory
        self._compared_at = time.monotonic()
        points = inventory.points
        self._note_damage(points)
        provenance, mark = self._place(points)
        if self._status.is_active and provenance.wwids:
            self._marks.set(self.name, mark)
            has_sent_last = bool(points) and points[-1].provenance.sender.identity == provenance.sender.identity
            if has_sent_last and not provenance.continues:
                for volume in find_served(self._array, self.name):
                    self._array.server.presume_attached(volume.unit)  # a rollback has lost the later logins
        intact = [each for each in points if each.satisfies_schedule]
        if self._status.is_active and provenance.continues:  # the points of a superseded peer do not count
            intact = [each for each in intact if each.provenance.line == provenance.line]
        self._status = replace(
            self._status,
            newest_at=time.time() - (inventory.now - intact[-1].created_at) if intact else None,
            newer=self._find_reported_newer(),
            promotion=inventory.as_promotion() if inventory.promoted else None,
        )
        return provenance

    def _has_vault_clock_jumped(self, inventory: Inventory) -> bool:
        if self.inventory is None:
            return False
        expected = self.inventory.now + time.monotonic() - self._compared_at
        return abs(inventory.now - expected) > self.schedule.every_seconds

    def _find_reported_newer(self) -> NewerPoint | None:
        is_responsible = self._status.is_active or self._is_alone
        return self.find_newer(self.inventory) if self.inventory and is_responsible else None

    @property
    def _is_alone(self) -> bool:
        """True if the group is replicated, and its other replicas are out of reach."""
        return any(
            each.control and not each.control.replica.is_connected for each in find_served(self._array, self.name)
        )

    def _place(self, points: Sequence[RecoveryPoint]) -> tuple[Provenance, Mark]:
        members = find_served(self._array, self.name)
        present = describe_data(self._array, self.name, members)
        present = replace(present, line=secrets.token_hex(8), restored_at=self.schedule.restored_at)
        mark = observe(self._marks.get(self.name), members)
        return continue_line(points, mark, present, list_source_epochs(members), self._array.config.serial)

    def find_newer(self, inventory: Inventory) -> NewerPoint | None:
        """Return the last point of ``inventory`` that may have data which the volumes at this site lack."""
        points = [each for each in inventory.points if each.volumes]
        if not points or not (members := find_served(self._array, self.name)):
            return None
        provenance, mark = self._place(points)
        states = {each.control.replica.current.data for each in members if each.control}
        is_stale = DataState.STALE in states and not points[-1].provenance.sender.is_mirrored
        if not self._status.is_active and (is_stale or any(is_damaged(each, mark) for each in members)):
            provenance = replace(provenance, line="")  # a takeover would change the WWIDs
        newer = list_newer(points, replace(provenance, lacks=()))
        return newer[-1].as_newer(inventory.site, inventory.suffix) if newer else None

    async def _transfer(self, vault: VaultClient, *, is_manual: bool) -> None:
        array = self._array
        schedule = self.schedule
        started_at = time.time()
        for volume in list_members(array, self.name):
            await volume.check_responds()
            await end_line_if_emptied(self._marks, self.name, volume)
        provenance = replace(await self._compare(vault), is_manual=is_manual)  # again, after the wait for a slot
        self._list_volumes(provenance)
        self._marks.set(self.name, replace(self._marks.get(self.name), line=provenance.line, number=provenance.number))
        await self._marks.flush()
        pacing = PacedJob(array.volumes.pacer, get_round_trip=vault.get_round_trip)
        self._copier = copier = Copier(make_throttle(schedule.bytes_per_second), pacing)
        site = array.config.site_name
        list_volumes = partial(self._list_volumes, provenance)
        peer = None if array.peer is None else self._peer_trackers
        upload = Upload(
            array.snapshots,
            vault,
            copier,
            self.name,
            site,
            schedule.every_seconds,
            list_volumes,
            provenance,
            peer,
            offload=asyncio.to_thread,
        )
        try:
            self._newest = point = await upload.run(time.time())
        finally:
            self._copier = None
        self._transferred_at = time.monotonic()
        if self._status.has_vault_finding:
            with suppress(UserError):  # the next attempt repeats it
                await self._compare(vault)
        self._status = replace(self._status, newest_at=started_at)
        log.info(
            "backup %s: recovery point %s is at %s; compared %s, sent %s",
            self.name,
            point.point,
            schedule.vault,
            format_bytes(copier.total_bytes),
            format_bytes(point.sent_bytes),
        )

    def _list_volumes(self, provenance: Provenance) -> dict[str, VolumeShape]:
        """Return the volumes by local name. Raises UserError unless they are consistent, and fit ``provenance``."""
        members = list_members(self._array, self.name)
        if name_entry(BACKUP, self.name) in list_held(self._array.remote.conflicts):
            problem = f"the backups of {self.name} are paused, because new recovery points could displace other data"
            raise UserError(problem, fix="resolve the conflict that pairvol health reports")
        if not self._is_active(members):
            raise UserError(f"this is no longer the primary site of {self.name}", fix="see pairvol status")
        check_consistent(self._array, [each.name for each in members])
        present = describe_data(self._array, self.name, members)
        if present.wwids != provenance.wwids or present.sender.is_mirrored < provenance.sender.is_mirrored:
            raise UserError(f"the state of {self.name} has just changed", fix="try again")
        return {each.name: describe_source(each) for each in members}


class Scheduler:
    """The schedules of an array, and its ``vault_service`` if it is a vault. The constructor raises UserError."""

    def __init__(
        self,
        array: Array,
        reloader: Reloader,
        catalog: SharedCatalog,
        list_snapshots: ListSnapshots,
        peer_trackers: PeerTrackers,
    ) -> None:
        self._array = array
        self._reloader = reloader
        self._catalog = catalog
        self._list_snapshots = list_snapshots
        self._peer_trackers = peer_trackers
        self._tasks = RunningTasks()
        self._snapshots: dict[str, _SnapshotJob] = {}
        self._snapshot_turns = asyncio.Semaphore(MAX_TURNS)
        self._backups: dict[str, BackupJob] = {}
        self._marks = Marks(reloader.files)
        settings = load_settings(reloader.files)
        self.vault_service = None if settings is None else VaultService(array, reloader, settings)

    async def start(self) -> None:
        """Listen as a vault, and follow the schedules. Raises UserError."""
        if self.vault_service is not None:
            await self.vault_service.start()
        self._drop_unused_trackers()  # a saved tracker can outlive its backup
        self._tasks.add(asyncio.create_task(self._run()))

    def _drop_unused_trackers(self) -> None:
        array = self._array
        backed_up = {
            each.volume for name in self._catalog.version.catalog.backups for each in array.volumes.groups.select(name)
        }
        for volume in array.volumes.values():
            if volume.name not in backed_up:
                volume.filter.set_tracker(None)

    async def stop(self) -> None:
        await self._tasks.stop()
        await self._marks.flush()
        if self.vault_service is not None:
            await self.vault_service.stop()

    def list_backups(self) -> Mapping[str, BackupJob]:
        """Return the jobs of the backups that the catalog has now, by name."""
        self.update()
        return self._backups

    def is_rolled_back(self, name: str, points: Sequence[RecoveryPoint]) -> bool:
        """Return True if this site has forgotten that it has sent the ``points`` of the backup ``name``."""
        return shows_rollback(points, self._marks.get(name), self._array.metadata.identity)

    async def _run(self) -> None:
        while True:
            self.update()
            await asyncio.sleep(TICK_SECONDS - time.time() % TICK_SECONDS)

    def update(self) -> tuple[ScheduleStatus, ...]:
        """Make the jobs match the catalog, start those that are due, and publish and return their states."""
        array = self._array
        catalog = self._catalog.version.catalog
        if self._backups.keys() - catalog.backups.keys():
            self._drop_unused_trackers()
        _match_jobs(self._snapshots, catalog.schedules, self._make_snapshot_job)
        _match_jobs(self._backups, catalog.backups, self._make_backup_job)
        jobs: list[_Job[Any]] = [*self._snapshots.values(), *self._backups.values()]
        for job in jobs:
            job.tick(find_served(array, job.name))
        statuses = (replace(job.status, has_volumes=bool(array.volumes.groups.select(job.name))) for job in jobs)
        array.remote.schedules = (*statuses, *(self.vault_service.list_statuses() if self.vault_service else ()))
        array.remote.vault = self.vault_service.gather_facts() if self.vault_service else None
        return array.remote.schedules

    def _make_snapshot_job(self, name: str, schedule: SnapshotSchedule) -> _SnapshotJob:
        return _SnapshotJob(self._array, self._tasks, name, schedule, self._snapshot_turns, self._list_snapshots)

    def _make_backup_job(self, name: str, schedule: BackupSchedule) -> BackupJob:
        shared = ((job.turns, job.slots) for job in self._backups.values() if job.schedule.token == schedule.token)
        turns, slots = next(shared, (asyncio.Semaphore(MAX_TURNS), asyncio.Semaphore(MAX_TRANSFERS_PER_VAULT)))
        return BackupJob(self._array, self._tasks, name, schedule, turns, slots, self._marks, self._peer_trackers)


def _match_jobs(
    jobs: dict[str, _JobT], schedules: Mapping[str, _ScheduleT], make_job: Callable[[str, _ScheduleT], _JobT]
) -> None:
    for name in [name for name, job in jobs.items() if job.schedule != schedules.get(name)]:
        jobs.pop(name).cancel()
    for name, schedule in schedules.items():
        if name not in jobs:
            jobs[name] = make_job(name, schedule)
