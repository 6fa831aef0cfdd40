"""The restores of an operator's snapshots: their start, their resumption after a crash, and their end. [IO]

A restore suspends the pairs, makes the LUs not ready, marks the regions that will change as dirty, and only then saves
the state RESTORING. From that save on it is never undone, and the LUs are not ready after a restart either.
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

if TYPE_CHECKING:
    from target.array.snapshots.pairs import RestoredPairs
    from target.scsi.unit.logical_unit import LogicalUnit

log = logging.getLogger("pairvol.snapshot")


async def _allow_hosts() -> None:
    """Accept any host that is logged in."""


@dataclass(slots=True)
class Restore:
    """A running restore. ``total_bytes`` is None until the snapshot has been checked."""

    records: Sequence[SnapshotRecord]
    total_bytes: int | None = None
    done_bytes: int = 0
    task: asyncio.Task[None] = field(init=False)

    @property
    def volumes(self) -> list[str]:
        return [record.volume for record in self.records]

    @property
    def label(self) -> str:
        return f"snapshot {self.records[0].name} of {self.records[0].scope}"

    async def wait(self) -> None:
        """Wait until the volumes are restored. Cancelling this does not cancel the restore. Raises UserError."""
        await asyncio.shield(self.task)


class Restores:
    """The restores of one array. Each runs as a task, and starts the resync of its pairs when it has ended."""

    def __init__(self, volumes: ServedVolumes) -> None:
        self._volumes = volumes
        self._snapshots = volumes.snapshots
        self.running: dict[int, Restore] = {}
        """The running restores, by snapshot number."""
        self._resyncs: dict[frozenset[object], asyncio.Task[None]] = {}  # by pairs; they may wait for the peer

    def start(
        self, records: Sequence[SnapshotRecord], check_hosts: Callable[[], Awaitable[None]] = _allow_hosts
    ) -> Restore:
        """Start or continue the restore of the snapshot that has ``records``, or return it if it is running.

        ``check_hosts`` raises UserError to refuse the restore. It is called before any change, and again once no host
        can write. Raises UserError.
        """
        number = records[0].number
        if number not in self.running:
            self._check_snapshot(records)
            restore = self.running[number] = Restore(records)
            restore.task = asyncio.create_task(self._run(restore, check_hosts))
            restore.task.add_done_callback(partial(self._on_ended, number))
        return self.running[number]

    def resume(self) -> None:
        """Continue the restores that a crash or an error has interrupted. The pairs must have been started."""
        for record in filter(None, map(self._snapshots.find_unfinished_restore, self._snapshots.volumes)):
            try:
                self.start(self._snapshots.list_records(number=record.number))
            except UserError as error:
                log.error("volume %s: not ready, because its restore is unfinished: %s", record.volume, error)

    async def abandon(self, records: Sequence[SnapshotRecord]) -> None:
        """Delete a snapshot that became invalid during its restore, and release its half-restored volumes."""
        volumes = [record.volume for record in records]
        units = [self._volumes.require(volume).unit for volume in volumes]
        if records[0].number in self.running:
            raise UserError(f"snapshot {records[0].name} is being restored", fix="wait until that has ended")
        await self.find_pairs(volumes).mark_damaged()
        await self._snapshots.delete(records[0].number, wait=False)
        for unit in units:
            unit.is_restoring = False
        log.warning("volume %s: restore abandoned; the data is a mix of two points in time", ", ".join(volumes))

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
                "the volumes of the snapshot are now in different groups", fix="export it, and copy its data"
            )
        controls = self._volumes.list_controls(self._volumes.keys())
        group = [each for each in controls if restored and each.group is restored[0].group]
        return RestoredPairs(restored, group)

    def _check_snapshot(self, records: Sequence[SnapshotRecord]) -> None:
        names, volumes = f"{records[0].scope} {records[0].name}", [record.volume for record in records]
        if records[0].kind is not SnapshotKind.USER:
            raise UserError(f"{records[0].name} is a resync image, which only pairctl takeover --force restores")
        for record in records:
            if record.state is SnapshotState.INVALID:
                fix = "release the half-restored volumes" if record.is_restore_unfinished else "remove it"
                raise UserError(
                    f"snapshot {record.name} of volume {record.volume} is invalid: {record.problem}",
                    fix=f"to {fix}, run pairctl snapshot delete {names}",
                )
            others = [each.records[0] for each in self.running.values() if record.volume in each.volumes]
            other = others[0] if others else self._snapshots.find_unfinished_restore(record.volume)
            if other is not None and other.number != record.number:
                raise UserError(
                    f"volume {record.volume} is being restored to snapshot {other.name}",
                    fix=f"first complete that with pairctl snapshot restore {other.scope} {other.name}",
                )
        self._volumes.check_no_operation(volumes)
        for name in volumes:
            if self._volumes[name].config.write_protected:
                raise UserError(f"volume {name} is write-protected", fix="export the snapshot instead")

    async def _run(self, restore: Restore, check_hosts: Callable[[], Awaitable[None]]) -> None:
        """Run a restore. If this is cancelled, the LUs stay not ready, because the state may be being saved."""
        first, pairs = restore.records[0], self.find_pairs(restore.volumes)
        units = [self._volumes.require(volume).unit for volume in restore.volumes]
        try:
            if first.state is SnapshotState.RESTORING:
                log.info("%s: resuming its restore", restore.label)
            else:
                await self._begin(restore, pairs, check_hosts)
            await self._write_back(restore)
        except (UserError, VolumeError) as error:
            if any(unit.is_restoring for unit in units) and not await self._is_unchanged(restore):
                message = (
                    f"{restore.label}: the restore failed: {error}; the volumes stay not ready. Fix the cause, and run"
                    f" pairctl snapshot restore {first.scope} {first.name}"
                )
                log.error("%s", message)
                raise UserError(message) from None
            self._release(units, pairs)
            cause = UserError.of(error)
            fix = cause.fix or "see pairctl snapshot list and pairctl health"
            raise UserError(f"{restore.label} was not restored: {cause.problem}", fix=fix) from None
        pairs.to_resync = pairs.controls
        self._release(units, pairs)

    async def _is_unchanged(self, restore: Restore) -> bool:
        """Return True if a failed restore has changed no volume, and a restart would not continue it."""
        try:
            await self._snapshots.undo_failed_saves()
        except VolumeError:
            return False
        return not any(map(self._snapshots.find_unfinished_restore, restore.volumes))

    async def _begin(self, restore: Restore, pairs: RestoredPairs, check_hosts: Callable[[], Awaitable[None]]) -> None:
        snapshots, number = self._snapshots, restore.records[0].number
        await check_hosts()
        await pairs.suspend(asyncio.sleep)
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
        await snapshots.begin_restore(
            number, lambda: pairs.mark_changes(lambda name: snapshots.get_snapshots(name).list_changes(number))
        )
        log.warning("%s: valid -> restoring; the volumes are not ready until the restore has ended", restore.label)

    async def _write_back(self, restore: Restore) -> None:
        def on_progress(length_bytes: int) -> None:
            restore.done_bytes += length_bytes

        snapshots, number = self._snapshots, restore.records[0].number
        changes = [await snapshots.get_snapshots(volume).list_changes(number) for volume in restore.volumes]
        restore.total_bytes = sum(length for ranges in changes for _, length in ranges)
        await snapshots.restore(number, on_progress)
        log.info("%s: restoring -> valid; the volumes are restored", restore.label)

    def _on_ended(self, number: int, task: asyncio.Task[None]) -> None:
        restore = self.running.pop(number)
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, UserError):
            log.error("%s: internal error in the restore: %r", restore.label, error)

    def _release(self, units: Sequence[LogicalUnit], pairs: RestoredPairs) -> None:
        """Make the LUs ready, and start the resync of their pairs."""
        for unit in units:
            unit.is_restoring = False
        if key := frozenset(pairs.to_resync):
            if (earlier := self._resyncs.pop(key, None)) is not None:
                earlier.cancel()
            self._resyncs = {each: task for each, task in self._resyncs.items() if not task.done()}
            self._resyncs[key] = asyncio.create_task(pairs.resync(asyncio.sleep))
