"""The restores of an operator's snapshots: their start, their resumption after a crash, and their end. [IO]

A restore suspends the pairs, makes the LUs not ready, marks the regions that will change as dirty, and only then saves
the state RESTORING. From that save on only an operator can abort it, and the LUs are not ready after a restart either.
The restored volumes get new WWIDs before they become ready, so that no host continues with what it knew of the data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.volumes import ServedVolumes
from target.model.management.progress import Progress
from target.volumes.volume_identity import generate_volume_id

if TYPE_CHECKING:
    from target.array.snapshots.pairs import RestoredPairs
    from target.replication.control.control import PairControl

log = logging.getLogger("pairvol.snapshot")

STOP_TIMEOUT_SECONDS = 10.0


async def _allow_hosts() -> None:
    """Accept any host that is logged in."""


@dataclass(slots=True)
class Restore:
    """A running restore. ``total_bytes`` is None until the snapshot has been checked."""

    records: Sequence[SnapshotRecord]
    total_bytes: int | None = None
    done_bytes: int = 0
    is_aborted: bool = False
    task: asyncio.Task[None] = field(init=False)
    abandoned: asyncio.Future[None] = field(default_factory=asyncio.Future)
    """Done if ``task`` was left behind, because its I/O hangs on a replaced store."""

    @property
    def volumes(self) -> list[str]:
        return [record.volume for record in self.records]

    @property
    def label(self) -> str:
        return f"snapshot {self.records[0].name} of {self.records[0].scope}"

    @property
    def progress(self) -> Progress:
        if self.total_bytes is None:
            return Progress(f"checking {self.label}")
        return Progress(f"restoring {self.label}", self.done_bytes, self.total_bytes)

    async def wait(self) -> None:
        """Wait until the volumes are restored. Cancelling this does not cancel the restore. Raises UserError."""
        await asyncio.wait([self.task, self.abandoned], return_when=asyncio.FIRST_COMPLETED)
        if self.abandoned.done():
            raise UserError(
                f"{self.label} was not restored: its disk hangs, and was replaced", fix="see pairvol health"
            )
        self.task.result()

    def check_wanted(self) -> None:
        """Raise UserError after an abort. A cancellation would leave a write in flight, to land at any time."""
        if self.is_aborted:
            raise UserError("an operator has aborted it", fix="see pairvol events")


class Restores:
    """The restores of one array. Each runs as a task, and starts the resync of its pairs when it has ended."""

    def __init__(self, volumes: ServedVolumes) -> None:
        self._volumes = volumes
        self._snapshots = volumes.snapshots
        self.running: dict[int, Restore] = {}
        """The running restores, by snapshot number."""
        self._resyncs: dict[frozenset[object], asyncio.Task[None]] = {}  # by pairs; they may wait for the peer

    def start(
        self,
        records: Sequence[SnapshotRecord],
        check_hosts: Callable[[], Awaitable[None]] = _allow_hosts,
        *,
        keeps_wwids: bool = False,
    ) -> Restore:
        """Start or continue the restore of the snapshot that has ``records``, or return it if it is running.

        ``check_hosts`` is called once no host can write, and raises UserError to refuse the restore. A restore that
        continues ignores both options. Raises UserError.
        """
        if records[0].number not in self.running:
            self.check_snapshot(records)
            self._start_task(Restore(records), partial(self._restore, check_hosts, keeps_wwids))
        return self.running[records[0].number]

    def resume(self) -> None:
        """Continue the restores, and their resyncs, that a crash or an error has interrupted. The pairs must run."""
        for record in self._snapshots.list_records():
            if record.restore is not None and record.volume in self._volumes and record.number not in self.running:
                try:
                    self._start_task(Restore(self._snapshots.list_records(number=record.number)), self._continue)
                except UserError as error:
                    log.error("volume %s: not ready, because its restore is unfinished: %s", record.volume, error)
        by_group: dict[tuple[str, bool], list[str]] = {}
        for volume in self._volumes.values():
            if volume.control and volume.control.replica.record.pending_restore and not volume.unit.is_restoring:
                group = volume.control.group
                by_group.setdefault((group.name, group.is_active_active), []).append(volume.name)
        for pairs in map(self.find_pairs, by_group.values()):
            self._start_resync(pairs, pairs.controls)

    def _start_task(self, restore: Restore, work: Callable[[Restore, RestoredPairs], Awaitable[None]]) -> None:
        for volume in restore.volumes:
            self._volumes.require(volume)
        number = restore.records[0].number
        pairs = self.find_pairs(restore.volumes)
        self.running[number] = restore
        restore.task = asyncio.create_task(self._run(restore, pairs, work))
        restore.task.add_done_callback(partial(self._on_ended, restore))

    async def abort(self, number: int) -> None:
        """Stop the restore of a snapshot. If it has changed its volumes, give them up. Raises UserError or VolumeError.

        A replica counts as rolled back, and is resynced from the peer if that is connected. An unpaired volume is
        served half restored, under its new WWID.
        """
        if (restore := self.running.get(number)) is not None:
            restore.is_aborted = True
            if not (await asyncio.wait([restore.task], timeout=STOP_TIMEOUT_SECONDS))[0]:
                raise UserError(
                    f"{restore.label}: the restore still waits for the disk, and stops when that responds",
                    fix="repeat the command then, or see pairvol health for the replacement of a replica's disk",
                )
            if not restore.task.cancelled() and restore.task.exception() is None:
                raise UserError(
                    f"{restore.label}: the restore has just finished", fix="to undo it, restore another snapshot"
                )
        if records := [each for each in self._snapshots.list_records(number=number) if each.restore is not None]:
            restore = Restore(records, is_aborted=True)
            if number in self.running:
                raise UserError(f"{restore.label}: its restore has been started again", fix="repeat the command")
            self._start_task(restore, self._give_up)
            await restore.wait()

    async def abandon(self, volume: str) -> None:
        """Abort the restore of ``volume``, if it has one, after its store has been replaced.

        I/O that hangs on the old store is left behind. Raises UserError or VolumeError.
        """
        for restore in [each for each in self.running.values() if volume in each.volumes]:
            restore.is_aborted = True
            if (await asyncio.wait([restore.task], timeout=STOP_TIMEOUT_SECONDS))[0]:
                continue
            for other in restore.volumes:
                if other != volume and self._volumes.require(other).is_stalled:  # a late write would damage it
                    raise UserError(
                        f"volume {volume} has its new store, but its restore still waits for the disk of {other}",
                        fix="replace that one next, or repeat the command when it responds",
                    )
            restore.abandoned.set_result(None)
            restore.task.cancel()  # a blocking write delays this until the old disk responds
            self.running.pop(restore.records[0].number, None)
            if await self._is_unchanged(restore):
                self._make_ready(restore)
        if (record := self._snapshots.find_unfinished_restore(volume)) is not None:
            await self.abort(record.number)

    async def stop(self) -> None:
        """Cancel all restores. They continue after the next start."""
        while tasks := [*(each.task for each in self.running.values()), *self._resyncs.values()]:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._resyncs = {key: task for key, task in self._resyncs.items() if not task.done()}

    def find_pairs(self, volumes: Sequence[str]) -> RestoredPairs:
        """Return the pairs that a restore of ``volumes`` affects. Raises UserError."""
        from target.array.snapshots.pairs import RestoredPairs  # see import_deferred_modules

        restored = self._volumes.list_controls(volumes)
        if len({id(each.group) for each in restored}) > 1:
            raise UserError(
                "the volumes of the snapshot are now in different groups",
                fix="put them into one with pairvol volume set, or export the snapshot and copy its data",
            )
        controls = self._volumes.list_controls(self._volumes.keys())
        group = [each for each in controls if restored and each.group is restored[0].group]
        return RestoredPairs(restored, group)

    def check_snapshot(self, records: Sequence[SnapshotRecord]) -> None:
        """Raise UserError if the state of a snapshot or of its volumes rules out a restore."""
        names = f"{records[0].scope} {records[0].name}"
        volumes = [record.volume for record in records]
        if records[0].kind is SnapshotKind.RECOVERY_POINT:
            raise UserError(f"{records[0].name} is a recovery point", fix=f"run pairvol backup promote {names}")
        if records[0].kind.is_temporary:
            raise UserError(
                f"{records[0].name} is a resync image, which only pairvol pair takeover --force restores",
                fix="choose another snapshot from pairvol snapshot list",
            )
        for record in records:
            if record.state is SnapshotState.INVALID:
                release = f"to release the half-restored volumes, run pairvol snapshot delete {names} --force"
                raise UserError(
                    f"snapshot {record.name} of volume {record.volume} is invalid: {record.problem}",
                    fix=release if record.is_restore_failed else f"to remove it, run pairvol snapshot delete {names}",
                )
            others = [each.records[0] for each in self.running.values() if record.volume in each.volumes]
            other = others[0] if others else self._snapshots.find_unfinished_restore(record.volume)
            if other is not None and other.number != record.number:
                raise UserError(
                    f"volume {record.volume} is being restored to snapshot {other.name}",
                    fix=f"first complete that with pairvol snapshot restore {other.scope} {other.name}",
                )
        self._volumes.check_no_operation(volumes)
        for name in volumes:
            if self._volumes[name].config.write_protected:
                raise UserError(f"volume {name} is write-protected", fix="export the snapshot instead")

    async def _run(
        self, restore: Restore, pairs: RestoredPairs, work: Callable[[Restore, RestoredPairs], Awaitable[None]]
    ) -> None:
        """Run ``work``. If this is cancelled, the LUs stay not ready, because the state may be being saved."""
        first = restore.records[0]
        units = [self._volumes[volume].unit for volume in restore.volumes]
        try:
            await work(restore, pairs)
        except (UserError, VolumeError) as error:
            if restore.abandoned.done():
                return
            cause = UserError.of(error)
            if any(unit.is_restoring for unit in units) and not await self._is_unchanged(restore):
                failure = UserError(
                    f"{restore.label}: the restore failed: {cause.problem}; the volumes stay not ready",
                    fix=cause.fix or f"fix the cause, and run pairvol snapshot restore {first.scope} {first.name}",
                )
                log.error("%s", failure)
                raise failure from None
            self._make_ready(restore)
            self._start_resync(pairs, pairs.to_resync)
            fix = cause.fix or "see pairvol snapshot list and pairvol health"
            raise UserError(f"{restore.label} was not restored: {cause.problem}", fix=fix) from None

    async def _restore(
        self, check_hosts: Callable[[], Awaitable[None]], keeps_wwids: bool, restore: Restore, pairs: RestoredPairs
    ) -> None:
        if restore.records[0].state is not SnapshotState.RESTORING:
            await self._begin(restore, pairs, check_hosts, keeps_wwids)
        await self._write_back(restore)
        await self._end(restore, restore.volumes)
        self._start_resync(pairs, pairs.controls)

    async def _continue(self, restore: Restore, pairs: RestoredPairs) -> None:
        """Continue a restore if its volumes are half restored. Otherwise they may have later writes of hosts."""
        changed = restore.volumes
        if await self._snapshots.is_half_restored(restore.records[0].number):
            self.check_snapshot(restore.records)
            log.info("%s: resuming its restore", restore.label)
            await self._write_back(restore)
        elif any(each.restore and each.restore.is_marked for each in restore.records):
            log.warning("%s: its restore had finished, so the volumes keep their present data", restore.label)
        else:
            log.warning("%s: its restore had not begun; the volumes keep their data and their WWIDs", restore.label)
            changed = []
        await self._end(restore, changed)
        self._start_resync(pairs, pairs.controls)

    async def _give_up(self, restore: Restore, pairs: RestoredPairs) -> None:
        paired = {each.replica.identity.volume_name for each in pairs.paired}
        await pairs.mark_damaged()
        try:
            await self._end(restore, [each for each in restore.volumes if each not in paired])
            log.warning("%s: restore aborted; the local data is a mix of two points in time", restore.label)
            await pairs.copy_from_peer(asyncio.sleep)
        finally:
            pairs.send_status()
            self._start_resync(pairs, [each for each in pairs.controls if each not in pairs.paired])

    async def _end(self, restore: Restore, changed: Sequence[str]) -> None:
        """Give the ``changed`` volumes their new WWIDs, end the state RESTORING, and make the LUs ready."""
        for record in self._snapshots.list_records(number=restore.records[0].number):
            if record.restore is not None and record.restore.wwid and record.volume in changed:
                await self._volumes.require(record.volume).set_wwid(record.restore.wwid)
        await self._snapshots.end_restore(restore.records[0].number)
        self._make_ready(restore)

    async def _is_unchanged(self, restore: Restore) -> bool:
        """Return True if a failed restore has changed no volume, and a restart would not continue it."""
        try:
            await self._snapshots.undo_failed_saves()
        except VolumeError:
            return False
        return not any(map(self._snapshots.find_unfinished_restore, restore.volumes))

    async def _begin(
        self, restore: Restore, pairs: RestoredPairs, check_hosts: Callable[[], Awaitable[None]], keeps_wwids: bool
    ) -> None:
        async def mark_changes() -> None:
            restore.check_wanted()
            await pairs.mark_changes(lambda name: snapshots.get_snapshots(name).list_changes(number))

        snapshots = self._snapshots
        number = restore.records[0].number
        await pairs.suspend(asyncio.sleep, asyncio.get_running_loop().time)
        async with pairs.locked():
            volumes = [self._volumes.require(name) for name in restore.volumes]
            for volume in volumes:
                volume.unit.is_restoring = True
        for volume in volumes:
            if not await volume.try_drain():
                raise UserError(
                    f"volume {volume.name}: timed out waiting for commands in flight", fix="repeat the command"
                )
            await volume.unit.volume.flush()  # an emulated write cache must not undo older writes later
        await check_hosts()
        self._volumes.check_no_operation(restore.volumes)
        wwids = {} if keeps_wwids else {name: generate_volume_id() for name in restore.volumes}
        await snapshots.begin_restore(number, mark_changes, wwids)
        log.warning("%s: valid -> restoring; the volumes are not ready until the restore has ended", restore.label)

    async def _write_back(self, restore: Restore) -> None:
        def on_progress(length_bytes: int) -> None:
            restore.done_bytes += length_bytes
            restore.check_wanted()

        snapshots = self._snapshots
        number = restore.records[0].number
        changes = [await snapshots.get_snapshots(volume).list_changes(number) for volume in restore.volumes]
        restore.total_bytes = sum(length for ranges in changes for _, length in ranges)
        await snapshots.write_back(number, on_progress)
        log.info("%s: the volumes are restored", restore.label)

    def _on_ended(self, restore: Restore, task: asyncio.Task[None]) -> None:
        if not restore.abandoned.done():
            del self.running[restore.records[0].number]
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, UserError):
            log.error("%s: internal error in the restore: %r", restore.label, error)

    def _make_ready(self, restore: Restore) -> None:
        for volume in filter(None, map(self._volumes.get, restore.volumes)):
            volume.unit.is_restoring = False

    def _start_resync(self, pairs: RestoredPairs, controls: Sequence[PairControl]) -> None:
        if key := frozenset(controls):
            if (earlier := self._resyncs.pop(key, None)) is not None:
                earlier.cancel()
            self._resyncs = {each: task for each, task in self._resyncs.items() if not task.done()}
            self._resyncs[key] = asyncio.create_task(pairs.resync(controls, asyncio.sleep))
