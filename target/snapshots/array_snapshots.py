"""The snapshots of all volumes of an array: their creation, export and deletion, for a group of volumes. [C]

``SnapshotTable`` has their records, and ``SnapshotRollback`` restores one.

Every operation saves the state that names it before it starts. :meth:`ArraySnapshots.attach` resumes deletions after a
crash; the array must continue or end the restore of each snapshot that is still RESTORING.
"""

import logging
from asyncio import CancelledError, Lock, Task, create_task, current_task, gather
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from storage_model.errors import UserError
from storage_model.snapshot import (
    UNLIMITED_BYTES,
    SnapshotExport,
    SnapshotExported,
    SnapshotKind,
    SnapshotRecord,
    SnapshotState,
)
from storage_model.volume import VolumeError
from target.runtime.background_tasks import BackgroundTasks, gather_all
from target.runtime.shielding import shield
from target.snapshots.chain import SnapshotChain
from target.snapshots.change_tracker import FullComparison
from target.snapshots.interfaces import SideFileStore, SnapshotCatalog, VolumeSnapshots, assume_alive
from target.snapshots.snapshot_table import STORED_STATES, SnapshotTable, hold_all
from target.snapshots.snapshot_volume import SnapshotVolume
from target.volume import Volume

log = logging.getLogger("pairvol.snapshot")

MAX_PAUSE_SECONDS = 1.0
"""The longest time that writes are held for those in flight. After that, the snapshot fails and the writes resume."""
DELETION_RETRY_SECONDS = 60.0
"""The pause after a failed deletion that a schedule or a transfer has started."""
_PAUSE_POLL_SECONDS = 0.001


async def _assume_room(volume: str) -> int:
    return UNLIMITED_BYTES


class ArraySnapshots:
    """The snapshots of one array. ``clock`` returns the Unix time.

    ``on_changed`` is called after a record has changed, or a volume has been detached. ``is_sanitizing`` returns True
    for the name of a volume whose SANITIZE is running or has failed. ``free_space`` is awaited with the name of a
    volume whose copy lacks space, and returns True if a temporary snapshot has yielded. ``is_overwritten`` returns True
    for the name of a volume that is being restored to a recovery point.

    A snapshot of a group has one record per volume, and is identified by their common number. The operations raise
    ``UserError`` for an invalid request, and ``VolumeError`` if the storage fails.
    """

    def __init__(
        self,
        catalog: SnapshotCatalog,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
        *,
        on_changed: Callable[[], None] = lambda: None,
        is_sanitizing: Callable[[str], bool] = lambda volume: False,
        free_space: Callable[[str], Awaitable[bool]] | None = None,
        is_overwritten: Callable[[str], bool] = lambda volume: False,
        measure_room: Callable[[str], Awaitable[int]] = _assume_room,
        last_deleted: int = 0,
    ) -> None:
        self._clock = clock
        self._sleep = sleep

        self.table = SnapshotTable(catalog, on_changed)
        self._last_number = max([last_deleted, *(record.number for record in self.table.list_records())])
        self.volumes: dict[str, SnapshotVolume] = {}
        """The attached volumes, by name."""

        self._creation_locks: defaultdict[str, Lock] = defaultdict(Lock)  # by volume name
        self._creations: dict[Task[Any], Sequence[str]] = {}  # the volumes for which each task waits in `create`
        self._preparing: set[int] = set()  # the snapshots that are not active yet
        self._deletions: dict[tuple[int, str], Task[None]] = {}
        self._verified: set[str] = set()  # the volumes whose backing stores are known to match their snapshots
        self._discards = BackgroundTasks("snapshots")

        self._on_changed = on_changed
        self._is_sanitizing = is_sanitizing
        self._free_space = free_space
        self._is_overwritten = is_overwritten
        self.measure_room = measure_room
        """Returns the bytes of a volume that can be overwritten before a copy lacks space. Raises ``VolumeError``."""

    def get_used_bytes(self, record: SnapshotRecord) -> int:
        """Return the space that a snapshot occupies, with the writes to its export. Older snapshots share its data."""
        if record.volume not in self.volumes:
            return 0
        return self.get_snapshots(record.volume).get_used_bytes(record.number) + self.get_overlay_bytes(record)

    def get_overlay_bytes(self, record: SnapshotRecord) -> int:
        """Return the size of the regions that the host of a snapshot's export has changed."""
        volume = self.volumes.get(record.volume)
        overlay = None if volume is None else volume.chain.overlays.get(record.number)
        return 0 if overlay is None else overlay.used_bytes

    def get_snapshots(self, volume: str) -> VolumeSnapshots:
        """Return the snapshots of an attached volume, for reading them."""
        if volume not in self.volumes:
            raise UserError(f"volume {volume} is offline", fix="pairvol health shows why")
        return self.volumes[volume].chain

    def open_for_restore(self, volume: str) -> VolumeSnapshots:
        """Like :meth:`get_snapshots`, but reset the tracking of changes, because a restore writes below the filter."""
        snapshots = self.get_snapshots(volume)
        self.volumes[volume].reset_tracker(FullComparison.RESTORED)
        return snapshots

    async def attach(
        self,
        name: str,
        backing: Volume,
        store: SideFileStore,
        *,
        native: VolumeSnapshots | None = None,
        problem: str = "",
        is_verified: bool = False,
        is_writing_now: Callable[[], bool] = lambda: False,
        check_backing: Callable[[], Awaitable[None]] = assume_alive,
    ) -> SnapshotVolume:
        """Open the snapshots of a volume, and return the filter through which all its writes must pass.

        ``problem``, unless empty, says why the volume is no longer the one that its snapshots were taken of. If the
        volume is attached already, the new filter replaces the old one, which the caller closes. ``native`` is given
        for a backing store that has snapshots of its own, and replaces copy-before-write. ``is_verified`` is True if
        the store is known to be as it was when its snapshots were closed. ``check_backing`` raises ``VolumeError``
        if its handle has died.
        """
        await self._stop_deletions(name)

        free_space = self._free_space and partial(self._free_space, name)
        is_overwritten = partial(self._is_overwritten, name)
        record_lost = partial(self.table.mark_lost, name)
        chain = native or SnapshotChain(
            name, backing, store, free_space, self._abort_transfer, record_lost, is_overwritten, check_backing
        )
        if is_verified or native:
            self._verified.add(name)
        else:
            self._verified.discard(name)

        if problem:
            await self.table.mark_invalid(name, [each.number for each in self.table.list_records(volume=name)], problem)
        await chain.open(self.table.list_records(volume=name), partial(self.table.mark_invalid, name))
        volume = self.volumes[name] = SnapshotVolume(backing, chain, is_writing_now=is_writing_now)
        self._abort_creations(name)

        # Finish the deletions that a crash has interrupted. An interrupted creation or transfer is not resumed.
        for record in self.table.list_records(volume=name):
            is_abandoned = record.state is SnapshotState.CREATING or record.kind is SnapshotKind.TRANSFER
            if is_abandoned or record.state.is_deleted:
                self._start_deletion(record)
        return volume

    async def detach(self, name: str) -> None:
        """Close the snapshots of a volume that is no longer written. Their records and side files remain."""
        await self._stop_deletions(name)
        if name in self.volumes:
            volume = self.volumes.pop(name)
            self._abort_creations(name)
            self._on_changed()
            await volume.chain.close()

    async def _stop_deletions(self, name: str) -> None:
        deletions = [task for (_, volume), task in self._deletions.items() if volume == name]
        for task in deletions:
            task.cancel()
        await gather(*deletions, return_exceptions=True)

    def _abort_creations(self, name: str) -> None:
        """End the creations that use the former filter of a volume. Its disk may hang, and they exclude later ones."""
        for task in [task for task, volumes in self._creations.items() if name in volumes]:
            del self._creations[task]
            task.cancel()

    @contextmanager
    def _abortable(self, volumes: Sequence[str]) -> Iterator[None]:
        """Let :meth:`_abort_creations` end the block, which then raises UserError."""
        task = current_task()
        assert task is not None
        self._creations[task] = volumes
        try:
            yield
        except CancelledError:
            if task in self._creations or task.uncancel():  # the caller has been cancelled
                raise
            raise UserError("a store was replaced or closed during the snapshot", fix="repeat the command") from None
        finally:
            self._creations.pop(task, None)

    async def create(
        self,
        volumes: Sequence[str],
        scope: str,
        name: str,
        kind: SnapshotKind = SnapshotKind.USER,
        check: Callable[[], None] = lambda: None,
        on_active: Callable[[int], None] = lambda number: None,
        *,
        is_replacement: bool = False,
    ) -> int:
        """Take a crash-consistent snapshot of ``volumes``, and return its number once it is durable.

        ``check`` runs at the snapshot point, and raises to cancel the snapshot. ``on_active`` is called with the number
        right after that point. For a resync image, the volumes are not flushed, so a power loss can remove unflushed
        writes from it. ``is_replacement`` is True if the retention deletes another snapshot next.
        """
        with self._abortable(volumes):
            return await self._create(volumes, scope, name, kind, check, on_active, is_replacement)

    async def _create(
        self,
        volumes: Sequence[str],
        scope: str,
        name: str,
        kind: SnapshotKind,
        check: Callable[[], None],
        on_active: Callable[[int], None],
        is_replacement: bool,
    ) -> int:
        # Flush in advance. Otherwise the first copy-before-write operations, for which hosts wait, would compete with a
        # long flush. Even the short-lived snapshot of a transfer needs a flush, to detect lost writes.
        must_flush = kind is not SnapshotKind.RESYNC
        if must_flush:
            for volume in volumes:
                self.check_can_create(volume, name, kind)
            await _flush_in_turn([self.volumes[each] for each in volumes])

        records: list[SnapshotRecord] = []
        try:
            async with self.exclude_creation(volumes):
                # Check again, because another snapshot may have been created during the flush or the wait for the lock.
                for volume in volumes:
                    self.check_can_create(volume, name, kind)

                self._last_number = number = self._last_number + 1
                fields = scope, name, kind, SnapshotState.CREATING, self._clock()
                filters = [self.volumes[each] for each in volumes]
                records = [SnapshotRecord(number, each, *fields, self.volumes[each].size_bytes) for each in volumes]
                pause_seconds = await self._take(records, check, is_replacement)
                on_active(number)

            if must_flush:  # the snapshot shares unchanged regions with the volume, so they must be durable there
                await _flush_in_turn(filters)
            await self.table.change_state(number, SnapshotState.CREATING, SnapshotState.VALID)
        except BaseException:
            self.discard(records)
            raise

        level = logging.DEBUG if kind is SnapshotKind.TRANSFER else logging.INFO
        log.log(level, "snapshot %s of %s: created; writes were paused for %.1f ms", name, scope, pause_seconds * 1000)
        return number

    def exclude_creation(self, volumes: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Keep new snapshots of ``volumes`` waiting. Other volumes are unaffected, because this disk may be stalled."""
        return hold_all(self._creation_locks, volumes)

    def check_can_create(self, volume: str, name: str, kind: SnapshotKind) -> None:
        """Raise UserError unless ``volume`` can have another snapshot, called ``name``."""
        self.get_snapshots(volume)  # raises if the volume is offline
        self.check_not_sanitizing([volume])

        existing = [each for each in self.table.list_records(volume=volume) if not each.state.is_deleted]
        if any(each.state is SnapshotState.RESTORING for each in existing):
            raise UserError(f"volume {volume} is being restored", fix="wait until that has finished")
        if not kind.is_temporary and any(each.name == name for each in existing):
            raise UserError(
                f"volume {volume} already has a snapshot {name}", fix="choose another name, or delete it first"
            )
        if sum(each.kind is kind for each in existing) >= kind.limit:
            raise UserError(f"volume {volume} has {kind.limit} snapshots, which is the limit", fix="delete one first")

    def check_not_sanitizing(self, volumes: Iterable[str]) -> None:
        """Raise UserError if a SANITIZE of one of ``volumes`` is running or has failed."""
        for volume in filter(self._is_sanitizing, volumes):
            raise UserError(
                f"volume {volume}: a SANITIZE is in progress or has failed", fix="wait until one has succeeded"
            )

    async def _take(self, records: Sequence[SnapshotRecord], check: Callable[[], None], is_replacement: bool) -> float:
        """Prepare and activate a snapshot. Return the seconds for which writes were paused."""
        number = records[0].number
        volumes = [self.volumes[each.volume] for each in records]
        with ExitStack() as stack:
            # The slow part runs while hosts still write.
            self._preparing.add(number)
            stack.callback(self._preparing.remove, number)
            await gather_all(
                self.get_snapshots(each.volume).prepare(each, is_replacement=is_replacement) for each in records
            )
            await self.table.save(records)

            # Pause all volumes together. Each has its own stack, so that it can resume as soon as it has its snapshot.
            paused_at = self._clock()
            pauses = {volume: stack.enter_context(ExitStack()) for volume in volumes}
            for volume, pause in pauses.items():
                pause.enter_context(volume.paused())
            await self._wait_until_idle(volumes)

            # This is the snapshot point. Check whatever may have changed during the waits above.
            check()
            self.check_not_sanitizing(each.volume for each in records)
            for volume, record in zip(volumes, records, strict=True):
                # A temporary snapshot, such as a resync image, tolerates growth. Hosts cannot have written the added
                # range of a resync's target, because its pair has not grown yet.
                has_grown = volume.size_bytes != record.size_bytes and not record.kind.is_temporary
                if has_grown or self.volumes.get(record.volume) is not volume:
                    raise UserError(f"volume {record.volume} has just grown, or was replaced", fix="repeat the command")

            await _activate(number, pauses)
        return self._clock() - paused_at

    async def _wait_until_idle(self, volumes: Collection[SnapshotVolume]) -> None:
        for _ in range(round(MAX_PAUSE_SECONDS / _PAUSE_POLL_SECONDS)):
            if all(volume.is_idle for volume in volumes):
                return
            await self._sleep(_PAUSE_POLL_SECONDS)
        raise UserError(
            f"writes in flight did not finish within {MAX_PAUSE_SECONDS:g} s", fix="check the disk, and retry"
        )

    async def export(self, number: int, exports: Mapping[str, SnapshotExport]) -> None:
        """Durably export a snapshot that has no export yet. ``exports`` has an entry for each of its volumes."""
        records = self.table.require_state(number, SnapshotState.VALID)
        assert not any(each.export for each in records), "a second overlay would replace the first"

        try:
            for record in records:
                snapshots = self.get_snapshots(record.volume)
                export = exports[record.volume]
                if export.is_writable:
                    await snapshots.overlays.create(replace(record, export=export))

            # The records come last, so that a recorded export always has its overlays.
            async with self.table.lock_snapshot(number):
                records = self.table.require_state(number, SnapshotState.VALID)
                await self.table.save_locked([replace(each, export=exports[each.volume]) for each in records])
        except BaseException:
            with suppress(VolumeError):  # the next start deletes them
                await self._delete_overlays(records)
            raise

    async def unexport(self, number: int) -> None:
        """Durably end the export of a snapshot, and discard the writes to it."""
        records = self.table.list_records(number=number)
        await self.table.update([(number, each.volume) for each in records], partial(replace, export=None))
        await self._delete_overlays(records)

    async def _delete_overlays(self, records: Sequence[SnapshotRecord]) -> None:
        for record in records:
            if record.volume in self.volumes:
                await self.get_snapshots(record.volume).overlays.delete(record.number)

    def check_can_delete(self, records: Sequence[SnapshotRecord]) -> None:
        """Raise UserError if the snapshot that has ``records`` is being created or restored, or is exported."""
        if records and records[0].number in self._preparing:
            raise UserError(f"snapshot {records[0].name} is being created", fix="wait until that has finished")
        states = {each.state for each in records}
        if SnapshotState.RESTORING in states and SnapshotState.INVALID not in states:
            raise UserError(f"snapshot {records[0].name} is being restored", fix="complete or abort that first")
        if host := next((each.export.host for each in records if each.export is not None), ""):
            raise SnapshotExported(
                f"snapshot {records[0].name} is exported to {host}", records[0].scope, records[0].name
            )

    async def delete(self, number: int, *, wait: bool = True, volumes: Collection[str] | None = None) -> None:
        """Durably delete a snapshot, or only that of ``volumes``. With ``wait``, return after its space is freed."""
        async with self.table.lock_snapshot(number):
            records = [
                each for each in self.table.list_records(number=number) if volumes is None or each.volume in volumes
            ]
            self.check_can_delete(records)
            await self.table.save_locked([_as_deleted(each) for each in records])

        attached = [each for each in records if each.volume in self.volumes]
        for record in attached:
            self._start_deletion(record)
        if wait:
            await gather_all([_wait_without_cancelling(self._deletions[number, each.volume]) for each in attached])

    def discard(self, records: Iterable[SnapshotRecord]) -> None:
        """Start to delete snapshots that a restart would delete too."""
        for record in records:
            if record.volume in self.volumes:
                self._start_deletion(record)

    def _abort_transfer(self, number: int) -> None:
        """Start to delete the snapshot of a transfer if other snapshots may need its space."""
        usable = self.table.list_usable()
        own = [each for each in usable if each.number == number and each.kind is SnapshotKind.TRANSFER]
        if not own or (number, own[0].volume) in self._deletions:
            return

        if any(not each.kind.is_temporary for each in usable):
            log.warning("backup %s: aborting the transfer, because other snapshots need the free space", own[0].scope)
            self.discard(own)

    async def invalidate(self, volume: str, reason: str) -> None:
        """Discard the data of all snapshots of an attached volume at once. Their records remain, as INVALID."""
        for record in reversed(self.table.list_records(volume=volume)):
            await self.get_snapshots(volume).invalidate(record.number, reason)

    async def on_data_lost(self, volume: str, reason: str, *, is_suspected: bool = False) -> None:
        """Durably invalidate the snapshots of a volume that has left its incarnation. Waits for no side file.

        With ``is_suspected``, only the array's state is known to be rolled back, so a verified store keeps them.
        """

        async def discard() -> None:
            for number in reversed(numbers):
                await chain.invalidate(number, reason)

        numbers = [each.number for each in self.table.list_records(volume=volume)]
        if numbers and not (is_suspected and volume in self._verified):
            chain = self.get_snapshots(volume)
            await self.table.mark_invalid(volume, numbers, reason)
            self._discards.add(create_task(discard()))

    async def mark_suspect(self, volume: str) -> None:
        """Durably set ``is_suspect`` for the snapshots of a volume."""
        if records := self.table.list_records(volume=volume):
            await self.table.update([(each.number, volume) for each in records], partial(replace, is_suspect=True))

    async def list_lasting(self, volume: str) -> list[str]:
        """Return the names of a volume's manual and scheduled snapshots that have data, including other gateways'."""
        unrecorded = await self.get_snapshots(volume).list_unrecorded() if volume in self.volumes else []
        records = (each for each in self.table.list_records(volume=volume) if not each.kind.is_temporary)
        return [each.name for each in records if each.is_usable or each.state is SnapshotState.CREATING] + unrecorded

    async def erase(self, volume: str, reason: str) -> None:
        """Invalidate all snapshots of an attached volume, and raise ``VolumeError`` unless their data is deleted."""
        if self.table.list_records(volume=volume):
            async with self.exclude_creation([volume]):
                # If possible, the records come first. After a crash, a missing side file would keep the volume offline.
                with suppress(VolumeError):
                    numbers = [record.number for record in self.table.list_records(volume=volume)]
                    await self.table.mark_invalid(volume, numbers, reason)

                await self.invalidate(volume, reason)
                for record in self.table.list_records(volume=volume):
                    await self.get_snapshots(volume).remove(record.number)

        if volume in self.volumes:
            await self.get_snapshots(volume).erase_unrecorded()

    def _start_deletion(self, record: SnapshotRecord) -> None:
        key = record.number, record.volume
        if key not in self._deletions:
            task = self._deletions[key] = create_task(self._delete_record(*key))
            task.add_done_callback(partial(self._on_deletion_ended, record))

    async def _delete_record(self, number: int, volume: str) -> None:
        """Merge and remove one volume's snapshot. Each step is recorded first, so that a restart can resume it."""
        snapshots = self.get_snapshots(volume)
        await self.table.update([(number, volume)], _as_deleted)
        await snapshots.merge(number)

        await self.table.update([(number, volume)], lambda record: replace(record, state=SnapshotState.REMOVING))
        await snapshots.remove(number)

        await self.table.save((), self.table.list_records(volume=volume, number=number))

    def _on_deletion_ended(self, record: SnapshotRecord, task: Task[None]) -> None:
        del self._deletions[record.number, record.volume]
        if not task.cancelled() and (error := task.exception()) is not None:
            is_retried = record.kind not in (SnapshotKind.USER, SnapshotKind.RESYNC)
            fix = f"retrying in {DELETION_RETRY_SECONDS:g} s" if is_retried else "repeat pairvol snapshot delete"
            log.error("snapshot %s of volume %s: cannot free its space: %s; %s", record.name, record.volume, error, fix)
            if is_retried:
                self._discards.add(create_task(self._retry_deletion(record)))

    async def _retry_deletion(self, record: SnapshotRecord) -> None:
        await self._sleep(DELETION_RETRY_SECONDS)
        self.discard([record])


async def _flush_in_turn(volumes: Iterable[Volume]) -> None:
    """Flush one volume at a time, so that the copies for which hosts wait queue behind less data at the disk."""
    for volume in volumes:
        await volume.flush()


async def _activate(number: int, pauses: Mapping[SnapshotVolume, ExitStack]) -> None:
    """Take the snapshots of paused, idle volumes, and end the pause of each as soon as it has its snapshot.

    That is still one point in time, because no volume changes between the common pause and its own snapshot.
    """

    async def resume_after(activation: Awaitable[None], pause: ExitStack) -> None:
        with pause:
            await activation

    pending = []
    for volume, pause in pauses.items():
        if (activation := volume.chain.activate(number)) is None:
            pause.close()
        else:
            pending.append(resume_after(activation, pause))
    await gather_all(pending)


def _as_deleted(record: SnapshotRecord) -> SnapshotRecord:
    has_data = record.state in STORED_STATES
    return replace(
        record, state=SnapshotState.MERGING if has_data else SnapshotState.REMOVING, export=None, restore=None
    )


async def _wait_without_cancelling(task: Task[None]) -> None:
    """Wait for a deletion. If a new store or a close stops it, that is no error, because ``attach`` resumes it."""
    await shield(gather(task, return_exceptions=True))
    if not task.cancelled():
        task.result()
