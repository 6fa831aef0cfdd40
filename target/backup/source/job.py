"""The job that runs the schedule of one backup at its source, and compares the vault's points with the data. [IO]"""

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request
from storage_model.options.copy_priority import CopyPriority
from storage_model.options.sizes import format_bytes
from storage_model.options.token import VaultToken
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.replica_state import DataState
from target.api.schedule_status import NewerPoint, ScheduleKind, ScheduleStatus
from target.array.array import Array
from target.array.serving.served_volume import ServedVolume, make_throttle
from target.array.snapshot_operations import check_consistent
from target.backup.data_path.copier import Copier
from target.backup.data_path.peer_tracking import PeerTrackers
from target.backup.data_path.transfer import Upload
from target.backup.data_path.transport import VaultClient
from target.backup.model.lineage import Mark, adopt_point, continue_line, find_kept, list_newer, list_rivals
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
    list_wwid_histories,
    observe,
)
from target.catalog.catalog import BACKUP, BackupSchedule, name_entry
from target.configuration.pairs import describe_settings
from target.configuration.rules import list_held
from target.management.execution.scheduled_job import (
    REFRESH_SECONDS,
    ScheduledJob,
    find_served,
    list_members,
    take_turn,
)
from target.replication.replica import divergence
from target.runtime.background_tasks import RunningTasks
from target.runtime.pacer import PacedJob

log = logging.getLogger("pairvol.backup")

COMPARISON_DELAY_SECONDS = 300.0
"""The longest pause between the first transfer of a new primary site and its full comparison. Hosts recover in it."""
MAX_TRANSFERS_PER_VAULT = 4


def _find_priority(array: Array, volumes: Iterable[ServedVolume]) -> CopyPriority:
    """Return the highest copy priority of ``volumes``, because none has a recovery point until all have been sent."""
    priorities = {each.config.tuning.copy_priority or array.volumes.pacer.priority for each in volumes}
    return max(priorities, key=list(CopyPriority).index)


def describe_source(volume: ServedVolume) -> VolumeShape:
    """Return a volume as both sites name it to the vault. Raises UserError if it cannot be backed up."""
    if volume.config.encrypted or volume.backend.gateway is not None:
        reason = "its key never leaves this site" if volume.config.encrypted else "other gateways may write its image"
        raise UserError(
            f"volume {volume.name} cannot be sent to a vault, because {reason}",
            fix="copy it from a host, with pairvol snapshot export",
        )

    pair = None if volume.pair is None else volume.pair.config
    settings = describe_settings(volume.config, pair, volume.unit.volume.size_bytes)
    return VolumeShape.of(volume.name if pair is None else pair.name, settings)


class KeptPointRequest(Request, frozen=True):
    """The points of the backup ``name`` whose data the peer may have kept, and the present WWIDs of its volumes."""

    name: str
    rivals: tuple[RecoveryPoint, ...]
    wwids: dict[str, str]


class BackupJob(ScheduledJob[BackupSchedule]):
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
        fetch_kept_point: Callable[[KeptPointRequest], Awaitable[str]],
    ) -> None:
        super().__init__(array, tasks, name, schedule)
        self._status = replace(self._status, vault=schedule.vault)
        self.turns = turns
        """The limit on concurrent queries of the vault."""
        self.slots = slots
        """The limit on concurrent transfers to the vault."""
        self._marks = marks
        self._peer_trackers = peer_trackers
        self._fetch_kept_point = fetch_kept_point

        self._copier: Copier | None = None
        self._is_requested = False
        """True if an operator has requested a manual point from the next attempt."""
        self._newest: RecoveryPoint | None = None
        self._transferred_at = -math.inf  # monotonic
        self._observed: list[tuple[str, DataState | None]] = []
        """The WWID and the replica's data state of each volume, as :meth:`tick` last noted them."""
        self._identities: list[tuple[str, bool]] = []
        """The WWID of each volume and whether it is being restored, at the last tick."""
        self._compared_at = 0.0  # monotonic
        self.inventory: Inventory | None = None
        """The latest reply of the vault."""

    def tick(self, members: Sequence[ServedVolume]) -> None:
        """Run the schedule, and request an early attempt if the state of the volumes ``members`` has changed.

        Each attempt begins by checking whether the vault has newer data than this site.
        """
        # Record any damage or foreign writes in the backup's mark. That consumes `has_foreign_writes`.
        self._marks.set(self.name, observe(self._marks.get(self.name), members))
        for volume in members:
            volume.has_foreign_writes = False

        # A new WWID, or the start or end of a restore, makes the earlier results obsolete.
        identities = [(volume.wwid, volume.unit.is_restoring) for volume in members]
        if identities != self._identities:
            self._identities = identities
            self._error = None  # it concerned the previous data
            self._status = replace(self._status, newer=self._find_reported_newer())
            self._look_again()

        # A new data state also needs an attempt. Note it only after a running attempt has ended, because that attempt
        # marks the schedule's period as done, which would cancel the new one.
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
        async with take_turn(self.turns):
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

        # Find the line (unbroken history) of points that the local data continues. Only the active site, which sends
        # the points, records the result in its mark.
        points = inventory.points
        self._note_damage(points)
        await self._adopt_kept_point(points)
        provenance, mark = self._place(points)
        if self._status.is_active and provenance.wwids:
            self._marks.set(self.name, mark)
            has_sent_last = bool(points) and points[-1].provenance.sender.identity == provenance.sender.identity
            # A site that lacks the data of its own last point may have been rolled back. It has then also lost the
            # records of later logins, so assume that every allowed host uses the volumes.
            if has_sent_last and not provenance.continues:
                for volume in find_served(self._array, self.name):
                    self._array.server.stale_hosts.presume_attached(volume.unit)

        # Find the time of the newest point that counts for the schedule.
        intact = [each for each in points if each.satisfies_schedule]
        if self._status.is_active and provenance.continues:  # the points of a superseded peer do not count
            intact = [each for each in intact if each.provenance.line == provenance.line]
        newest_at = None
        if intact:  # convert by its age, because the vault's clock may differ
            newest_at = time.time() - (inventory.now - intact[-1].created_at)
        self._status = replace(
            self._status,
            newest_at=newest_at,
            newer=self._find_reported_newer(),
            promotion=inventory.as_promotion() if inventory.promoted else None,
        )
        return provenance

    async def _adopt_kept_point(self, points: Sequence[RecoveryPoint]) -> None:
        """Continue the peer's line if a resync has brought its data here.

        A resync from the secondary site changes no role. This site then sends the backups, but only the peer has the
        evidence of which point their data includes.
        """
        if not self._status.is_active or (present := self._describe_mirrored()) is None:
            return
        if not (rivals := list_rivals(points, present)) or not list_newer(points, self._place(points)[0]):
            return

        try:
            point_id = await self._fetch_kept_point(KeptPointRequest(self.name, tuple(rivals), present.wwids))
        except UserError as error:
            if error.code is ErrorCode.REFUSED:  # the peer does not trust the link; the point is then reported as newer
                return
            raise  # retry, because the peer is not asked again after the next point
        if point_id and self._describe_mirrored() is not None:
            self._marks.set(self.name, adopt_point(self._marks.get(self.name), point_id, present))

    def find_kept_point(self, request: KeptPointRequest) -> str:
        """Return the ID of the point whose data this site has kept, and now shares with the peer, or ""."""
        if (present := self._describe_mirrored()) is None or present.wwids != request.wwids:
            return ""
        members = find_served(self._array, self.name)
        mark = observe(self._marks.get(self.name), members)
        return find_kept(request.rivals, mark, present, list_wwid_histories(members))

    def _describe_mirrored(self) -> Provenance | None:
        """Return the provenance of the volumes if all are in sync or being resynced, and otherwise None."""
        members = find_served(self._array, self.name)
        replicas = [each.control and each.control.replica for each in members]
        if replicas and all(each and each.is_connected and each.state in MIRRORED_STATES for each in replicas):
            return describe_data(self._array, self.name, members)
        return None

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
        is_split_brain = any(divergence.is_split_brain(each.control.replica) for each in members if each.control)
        return continue_line(points, mark, present, list_wwid_histories(members), is_split_brain=is_split_brain)

    def find_newer(self, inventory: Inventory) -> NewerPoint | None:
        """Return the last point of ``inventory`` that may have data which the volumes at this site lack."""
        points = [each for each in inventory.points if each.volumes]
        if not points or not (members := find_served(self._array, self.name)):
            return None

        provenance, mark = self._place(points)
        states = {each.control.replica.current.data for each in members if each.control}
        sender = points[-1].provenance.sender
        had_all_writes = sender.is_mirrored or sender.identity == provenance.sender.identity
        is_stale = DataState.STALE in states and not had_all_writes
        if not self._status.is_active and (is_stale or any(is_damaged(each, mark) for each in members)):
            provenance = replace(provenance, line="")  # a takeover would change the WWIDs

        newer = list_newer(points, replace(provenance, lacks=()))
        return newer[-1].as_newer(inventory.site, inventory.suffix) if newer else None

    async def _transfer(self, vault: VaultClient, *, is_manual: bool) -> None:
        """Send one recovery point to ``vault``, and update the status. The caller holds one of ``slots``."""
        array = self._array
        schedule = self.schedule
        started_at = time.time()
        for volume in list_members(array, self.name):
            await volume.stalls.check_responds()
            await end_line_if_emptied(self._marks, self.name, volume)
        provenance = replace(await self._compare(vault), is_manual=is_manual)  # again, after the wait for a slot
        self._list_volumes(provenance)  # raises if they cannot be backed up now

        # Durably record the point's number (the mark) before sending the point. If the vault ever has a higher number
        # from this site than the mark, this site has been rolled back.
        self._marks.set(self.name, replace(self._marks.get(self.name), line=provenance.line, number=provenance.number))
        await self._marks.flush()
        get_priority = partial(_find_priority, array, list_members(array, self.name))

        pacing = PacedJob(array.volumes.pacer, get_round_trip=vault.get_round_trip, get_priority=get_priority)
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
        # The new point may have resolved a problem that the last comparison with the vault reported.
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
        has_lost_mirror = provenance.sender.is_mirrored and not present.sender.is_mirrored
        if present.wwids != provenance.wwids or has_lost_mirror:
            raise UserError(f"the state of {self.name} has just changed", fix="try again")
        return {each.name: describe_source(each) for each in members}
