"""The restores that an operator orders: their start, their resumption after a crash, and their end. [IO]

A restore suspends the pairs, makes the LUs not ready, marks the regions that will change as dirty, and only then lets
its source store it. From that save on only an operator can abort it, and the LUs are not ready after a restart either.
The restored volumes get new WWIDs before they become ready, so that no host continues with what it knew of the data.

A restore replaces an unfinished one of the same volumes, unless both are of snapshots. A volume whose vault or snapshot
was lost midway can therefore still be restored from the other.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.pair.restored_wwid import make_restored_wwid
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import VolumeError
from target.api.progress import Progress
from target.array.restores.restore_sources import (
    ListChanges,
    RemoteSource,
    RestoreProgress,
    RestoreSource,
    RestoreSubject,
    SnapshotSource,
    find_unfinished,
    list_unfinished,
)
from target.array.volumes import ServedVolumes
from target.replication.replica import record_changes
from target.volumes.companions.volume_identity import generate_volume_id

if TYPE_CHECKING:
    from target.array.restores.restore_pairs import RestoredPairs
    from target.replication.control.control import PairControl

log = logging.getLogger("pairvol.snapshot")

STOP_TIMEOUT_SECONDS = 10.0


async def _prepare_nothing() -> None:
    """Accept the restore as it is."""


@dataclass(slots=True)
class Restore(RestoreProgress):
    """A running restore, or the running abort of one."""

    subject: RestoreSubject
    task: asyncio.Task[None] = field(init=False)
    abandoned: asyncio.Future[None] = field(default_factory=asyncio.Future)
    """Done if ``task`` was left behind, because its I/O hangs on a replaced store."""

    @property
    def volumes(self) -> Sequence[str]:
        return self.subject.volumes

    @property
    def label(self) -> str:
        return self.subject.label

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


async def _try_stop(restore: Restore) -> bool:
    """Make ``restore`` end after its I/O in flight. Return False if that exceeds ``STOP_TIMEOUT_SECONDS``."""
    restore.is_aborted = True
    ended, _ = await asyncio.wait([restore.task], timeout=STOP_TIMEOUT_SECONDS)
    return bool(ended)


class Restores:
    """The restores of one array. Each runs as a task, and starts the resync of its pairs when it has ended."""

    def __init__(self, volumes: ServedVolumes) -> None:
        self._volumes = volumes
        self._snapshots = volumes.snapshots
        self.running: dict[Hashable, Restore] = {}
        """The running restores, by the key of their subject."""
        self._resyncs: dict[frozenset[object], asyncio.Task[None]] = {}  # by pairs; they may wait for the peer

    def start(
        self,
        source: RestoreSource,
        prepare: Callable[[], Awaitable[None]] = _prepare_nothing,
        *,
        keeps_wwids: bool = False,
    ) -> Restore:
        """Start or continue the restore of ``source``, or return it if it is running.

        ``prepare`` is called once no host can write and no backup can start, and raises UserError to refuse the
        restore. A restore that continues ignores both options. Raises UserError.
        """
        if source.key not in self.running:
            self.check(source)
            self._start_task(Restore(source), partial(self._restore, source, prepare, keeps_wwids))
        return self.running[source.key]

    async def hold(self, source: RemoteSource, *, may_lapse: Collection[str]) -> None:
        """Durably block host I/O to the volumes of ``source``, which may be offline, until its restore has ended.

        ``may_lapse`` names the volumes that need a takeover first. If the takeover does not happen, :meth:`release`
        unblocks them. If none needs a takeover, the pairs are swapped to this site and split first, because a pair that
        is being restored cannot swap. Raises UserError or VolumeError.
        """
        self.check_can_replace(source.volumes)
        await self._stop_others(source)
        if not may_lapse:
            await self.find_pairs(source.volumes).suspend(asyncio.sleep, asyncio.get_running_loop().time)

        earlier = {name: find_unfinished(self._volumes, name) for name in source.volumes}
        try:
            # A volume that an earlier restore has left half restored must never be released.
            await source.hold([name for name in may_lapse if earlier[name] is None])
        finally:
            self._update_readiness(source.volumes)

        # End a replaced snapshot restore only now, so that a crash cannot expose its half-restored volumes.
        for other in earlier.values():
            if isinstance(other, SnapshotSource):
                await other.end()

    async def release(self, volumes: Sequence[str]) -> None:
        """Undo :meth:`hold` for those of ``volumes`` that allow it. Raises VolumeError."""
        stored = self._volumes.point_restores
        await stored.delete(name for name, each in stored.by_volume.items() if name in volumes and each.can_lapse)
        self._update_readiness(volumes)
        for control in self._volumes.list_controls(volumes):
            control.group.start_auto_resync()  # it was refused meanwhile

    async def _stop_others(self, source: RestoreSource) -> None:
        """Stop the running restores that ``source`` replaces. Their volumes stay as they are. Raises UserError."""
        for other in list(self.running.values()):
            is_replaced = other.subject.key != source.key and not set(other.volumes).isdisjoint(source.volumes)
            if is_replaced and not await _try_stop(other):
                problem = f"the restore of {other.label} still waits for a disk"
                raise UserError(problem, fix="repeat the command when that responds, or restart the array")

    def open_snapshot(self, records: Sequence[SnapshotRecord]) -> SnapshotSource:
        """Return the snapshot that has ``records`` as the source of a restore."""
        return SnapshotSource(self._volumes, records)

    def find(self, volume: str) -> RestoreSubject | None:
        """Return the running restore of ``volume``, or else its unfinished one."""
        running = (each.subject for each in self.running.values() if volume in each.volumes)
        return next(running, None) or find_unfinished(self._volumes, volume)

    def resume(self) -> None:
        """Continue the restores, and their resyncs, that a crash or an error has interrupted. The pairs must run."""
        for source in list_unfinished(self._volumes):
            is_served = any(each in self._volumes for each in source.volumes)
            if isinstance(source, SnapshotSource) and is_served and source.key not in self.running:
                try:
                    self._start_task(Restore(source), partial(self._continue, source))
                except UserError as error:
                    names = ", ".join(source.volumes)
                    log.error("volume %s: not ready, because its restore is unfinished: %s", names, error)

        # A volume that is ready, but whose pair has a pending restore, lacks only the resync.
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
        pairs = self.find_pairs(restore.volumes)
        self.running[restore.subject.key] = restore
        restore.task = asyncio.create_task(self._run(restore, pairs, work))
        restore.task.add_done_callback(partial(self._on_ended, restore))

    async def abort(self, key: Hashable) -> None:
        """Stop the restore with ``key``, and end it without completing its volumes. Raises UserError or VolumeError.

        A half-restored replica is quarantined, and is resynced from the peer if that is connected. An unpaired volume
        is served half restored, under a new WWID.
        """
        if (restore := self.running.get(key)) is not None:
            if not await _try_stop(restore):
                raise UserError(
                    f"{restore.label}: the restore still waits for the disk, and stops when that responds",
                    fix="repeat the command then, or see pairvol health for the replacement of a replica's disk",
                )
            if not restore.task.cancelled() and restore.task.exception() is None:
                raise UserError(
                    f"{restore.label}: the restore has just finished", fix="to undo it, restore another snapshot"
                )

        # A restore is recorded as unfinished before its first write. Without that record, there is nothing to repair.
        if subject := next((each for each in list_unfinished(self._volumes) if each.key == key), None):
            restore = Restore(subject, is_aborted=True)
            # Another command may have started the restore again during the wait above.
            if key in self.running:
                raise UserError(f"{restore.label}: its restore has been started again", fix="repeat the command")
            self._start_task(restore, self._give_up)
            await restore.wait()

    async def abandon(self, volume: str) -> None:
        """Abort the restore of ``volume``, if it has one, after its store has been replaced.

        Unlike :meth:`abort` alone, this succeeds even if the restore's I/O hangs on the old store. Raises UserError or
        VolumeError.
        """
        for restore in [each for each in self.running.values() if volume in each.volumes]:
            if await _try_stop(restore):
                continue

            # The restore hangs in I/O. That is harmless on the replaced store, but a late write would damage a store
            # that is still in use.
            for other in restore.volumes:
                if other != volume and self._volumes.require(other).is_stalled:
                    raise UserError(
                        f"volume {volume} has its new store, but its restore still waits for the disk of {other}",
                        fix="replace that one next, or repeat the command when it responds",
                    )

            # Treat the restore as ended, although its task still runs.
            restore.abandoned.set_result(None)
            restore.task.cancel()  # a blocking write delays this until the old disk responds
            self.running.pop(restore.subject.key, None)
            if await self._is_unchanged(restore):
                self._update_readiness(restore.volumes)

        if (subject := find_unfinished(self._volumes, volume)) is not None:
            await self.abort(subject.key)

    async def stop(self) -> None:
        """Cancel all restores. They continue after the next start."""
        while tasks := [*(each.task for each in self.running.values()), *self._resyncs.values()]:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._resyncs = {key: task for key, task in self._resyncs.items() if not task.done()}

    def find_pairs(self, volumes: Sequence[str]) -> RestoredPairs:
        """Return the pairs that a restore of ``volumes`` affects. Raises UserError."""
        from target.array.restores.restore_pairs import RestoredPairs  # see import_deferred_modules

        restored = self._volumes.list_controls(volumes)
        if len({id(each.group) for each in restored}) > 1:
            raise UserError(
                "the volumes of the restore are now in different groups",
                fix="put them into one with pairvol volume set, or export the snapshot and copy its data",
            )
        controls = self._volumes.list_controls(self._volumes.keys())
        group = [each for each in controls if restored and each.group is restored[0].group]
        return RestoredPairs(restored, group)

    def check_can_replace(self, volumes: Collection[str]) -> None:
        """Raise UserError if the restore of a recovery point to ``volumes`` cannot replace that of a snapshot."""
        for name in volumes:
            if isinstance(other := self.find(name), SnapshotSource) and not set(other.volumes) <= set(volumes):
                raise UserError(
                    f"volume {name} is being restored to {other.label}, together with other volumes",
                    fix=f"restore all of them, or first complete that with {other.request.format()}",
                )

    def check(self, source: RestoreSource) -> None:
        """Raise UserError if the state of ``source`` or of its volumes rules out a restore."""
        source.check()
        for name in source.volumes:
            if isinstance(other := self.find(name), SnapshotSource) and other.key != source.key:
                raise UserError(
                    f"volume {name} is being restored to {other.label}",
                    fix=f"first complete that with {other.request.format()}",
                )
        self._volumes.check_no_operation(source.volumes)
        for name in source.volumes:
            if self._volumes[name].config.write_protected:
                raise UserError(f"volume {name} is write-protected", fix="export the snapshot instead")

    async def _run(
        self, restore: Restore, pairs: RestoredPairs, work: Callable[[Restore, RestoredPairs], Awaitable[None]]
    ) -> None:
        """Run ``work``. If this is cancelled, the LUs stay not ready, because the state may be being saved."""
        units = [self._volumes[volume].unit for volume in restore.volumes]
        try:
            await work(restore, pairs)
        except (UserError, VolumeError) as error:
            if restore.abandoned.done():
                return
            cause = UserError.of(error)
            if any(unit.is_restoring for unit in units) and not await self._is_unchanged(restore):
                raise restore.subject.report_failure(cause) from None

            # No data has changed, so hosts and pairs continue as before.
            self._update_readiness(restore.volumes)
            self._start_resync(pairs, pairs.to_resync)
            fix = cause.fix or "see pairvol snapshot list and pairvol health"
            raise UserError(f"{restore.label} was not restored: {cause.problem}", fix=fix) from None

    async def _restore(
        self,
        source: RestoreSource,
        prepare: Callable[[], Awaitable[None]],
        keeps_wwids: bool,
        restore: Restore,
        pairs: RestoredPairs,
    ) -> None:
        await self._stop_others(source)
        if not source.has_begun:
            await self._begin(source, restore, pairs, prepare, keeps_wwids)
        await self._write_back(source, restore)
        await self._end(restore, restore.volumes)
        self._start_resync(pairs, pairs.controls)

    async def _continue(self, source: SnapshotSource, restore: Restore, pairs: RestoredPairs) -> None:
        """Continue a restore if its volumes are half restored. Otherwise they may have later writes of hosts."""
        changed = restore.volumes
        if await source.is_half_restored():
            self.check(source)
            log.info("%s: resuming its restore", restore.label)
            await self._write_back(source, restore)
        elif await source.has_old_data():
            log.warning("%s: its restore had not begun; the volumes keep their data and their WWIDs", restore.label)
            changed = []
        else:
            log.warning("%s: its restore may have finished, so the volumes keep their present data", restore.label)
        await self._end(restore, changed)
        self._start_resync(pairs, pairs.controls)

    async def _give_up(self, restore: Restore, pairs: RestoredPairs) -> None:
        paired = {each.replica.identity.volume_name for each in pairs.paired}
        await pairs.mark_damaged()
        try:
            await self._end(restore, [each for each in restore.volumes if each not in paired], is_complete=False)
            log.warning("%s: restore aborted; the local data is a mix of two points in time", restore.label)
            await pairs.copy_from_peer(asyncio.sleep)
        finally:
            pairs.send_status()
            self._start_resync(pairs, [each for each in pairs.controls if each not in pairs.paired])

    async def _end(self, restore: Restore, changed: Sequence[str], *, is_complete: bool = True) -> None:
        """Give the ``changed`` volumes their new WWIDs, end the stored restore, and make the LUs ready."""
        # Neither a host nor a vault may take half-restored data for the old data, or for a deliberate restore.
        wwids = restore.subject.list_wwids() if is_complete else {name: generate_volume_id() for name in changed}
        for name, wwid in wwids.items():
            if name in changed:
                await self._volumes.require(name).set_wwid(wwid)
        for control in self._volumes.list_controls(changed if is_complete else ()):
            await record_changes.resolve_half_copy(control.replica)
        await restore.subject.end()
        self._update_readiness(restore.volumes)

    async def _is_unchanged(self, restore: Restore) -> bool:
        """Return True if a failed restore has changed no volume, and a restart would not continue it."""
        try:
            await self._snapshots.table.undo_failed_saves()
        except VolumeError:
            return False
        return not any(find_unfinished(self._volumes, each) for each in restore.volumes)

    async def _begin(
        self,
        source: RestoreSource,
        restore: Restore,
        pairs: RestoredPairs,
        prepare: Callable[[], Awaitable[None]],
        keeps_wwids: bool,
    ) -> None:
        """Suspend the pairs, end all host I/O, and store the restore. The volumes' data is not changed yet."""

        async def mark_changes(list_changes: ListChanges) -> None:
            restore.check_wanted()
            await pairs.mark_changes(list_changes, is_coarse=source.has_coarse_changes)

        await pairs.suspend(asyncio.sleep, asyncio.get_running_loop().time)
        async with pairs.locked():
            volumes = [self._volumes.require(name) for name in restore.volumes]
            for volume in volumes:
                volume.unit.is_restoring = True

        # The LUs now reject new commands, but earlier ones may still write.
        for volume in volumes:
            if not await volume.try_drain():
                raise UserError(
                    f"volume {volume.name}: timed out waiting for commands in flight", fix="repeat the command"
                )
            await volume.unit.volume.flush()  # an emulated write cache must not undo older writes later

        await prepare()
        self._volumes.check_no_operation(restore.volumes)
        wwids = {} if keeps_wwids else {name: make_restored_wwid(generate_volume_id()) for name in restore.volumes}
        await source.begin(mark_changes, wwids)
        log.warning("%s: valid -> restoring; the volumes are not ready until the restore has ended", restore.label)

    async def _write_back(self, source: RestoreSource, restore: Restore) -> None:
        for name in source.list_wwids():  # an older state directory must not serve half-restored data either
            await self._volumes.require(name).records.start_incarnation()
        await source.write_back(restore)
        log.info("%s: the volumes are restored", restore.label)

    def _on_ended(self, restore: Restore, task: asyncio.Task[None]) -> None:
        if not restore.abandoned.done():
            del self.running[restore.subject.key]
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, UserError):
            log.error("%s: internal error in the restore: %r", restore.label, error)

    def _update_readiness(self, names: Sequence[str]) -> None:
        for volume in filter(None, map(self._volumes.get, names)):
            volume.unit.is_restoring = find_unfinished(self._volumes, volume.name) is not None

    def _start_resync(self, pairs: RestoredPairs, controls: Sequence[PairControl]) -> None:
        if key := frozenset(controls):
            if (earlier := self._resyncs.pop(key, None)) is not None:
                earlier.cancel()
            self._resyncs = {each: task for each, task in self._resyncs.items() if not task.done()}
            self._resyncs[key] = asyncio.create_task(pairs.resync(controls, asyncio.sleep))
