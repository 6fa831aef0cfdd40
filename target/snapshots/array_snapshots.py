"""The snapshots of all volumes of an array: their records, and the operations on a group of volumes. [C]

Every operation saves the state that names it before it starts. :meth:`ArraySnapshots.attach` resumes deletions after a
crash; the array must continue or end the restore of each snapshot that is still RESTORING.
"""

import logging
from asyncio import Lock, Task, create_task, gather, shield
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from itertools import count, groupby
from operator import attrgetter

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import cover_extents
from storage_model.snapshot import (
    UNLIMITED_BYTES,
    RestoreIntent,
    RestoreSize,
    SnapshotExport,
    SnapshotExported,
    SnapshotKind,
    SnapshotRecord,
    SnapshotState,
)
from storage_model.volume import Volume, VolumeError
from target.runtime.background_tasks import BackgroundTasks, gather_all
from target.snapshots.chain import SnapshotChain
from target.snapshots.change_tracker import FullComparison
from target.snapshots.interfaces import SideFileStore, SnapshotCatalog, SnapshotLost, VolumeSnapshots
from target.snapshots.snapshot_volume import SnapshotVolume
from target.snapshots.write_back import (
    choose_marker,
    digest_marker_region,
    digest_old_data,
    find_marker,
    measure_changes,
)

log = logging.getLogger("pairvol.snapshot")

MAX_PAUSE_SECONDS = 1.0
"""The longest time that writes are held for those in flight. After that, the snapshot fails and the writes resume."""
DELETION_RETRY_SECONDS = 60.0
"""The pause after a failed deletion that a schedule or a transfer has started."""
_PAUSE_POLL_SECONDS = 0.001
_STORED_STATES = (SnapshotState.CREATING, SnapshotState.VALID, SnapshotState.RESTORING, SnapshotState.MERGING)


@dataclass(eq=False, slots=True)
class _Change:
    """The new values of records, by number and volume. The keys in ``removed`` are to be deleted instead."""

    records: dict[tuple[int, str], SnapshotRecord]
    removed: set[tuple[int, str]]


async def _assume_room(volume: str) -> int:
    return UNLIMITED_BYTES


class ArraySnapshots:
    """The snapshots of one array. ``clock`` returns the Unix time.

    ``on_changed`` is called after a record has changed, or a volume has been detached. ``is_sanitizing`` returns True
    for the name of a volume whose SANITIZE is running or has failed. ``free_space`` is awaited with the name of a
    volume whose oldest snapshot is about to become invalid and the bytes that it lacks, and returns True to prevent
    that. ``is_overwritten`` returns True for the name of a volume that is being restored to a recovery point.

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
        free_space: Callable[[str, int], Awaitable[bool]] | None = None,
        is_overwritten: Callable[[str], bool] = lambda volume: False,
        measure_room: Callable[[str], Awaitable[int]] = _assume_room,
    ) -> None:
        self._catalog = catalog
        self._clock = clock
        self._sleep = sleep
        self._records = {(record.number, record.volume): record for record in catalog.load_snapshots()}
        self._last_number = max((number for number, _ in self._records), default=0)
        self.volumes: dict[str, SnapshotVolume] = {}
        """The attached volumes, by name."""
        self._creation_locks: defaultdict[str, Lock] = defaultdict(Lock)  # by volume name
        self._preparing: set[int] = set()  # the snapshots that are not active yet
        self._record_locks: defaultdict[str, Lock] = defaultdict(Lock)  # by volume name; held until a change applies
        self._catalog_lock = Lock()
        self._unsaved: list[_Change] = []  # their tasks are waiting for the catalog lock, or hold it
        self._in_doubt: dict[tuple[int, str], SnapshotRecord] = {}  # the catalog may differ from _records here
        self._deletions: dict[tuple[int, str], Task[None]] = {}
        self._verified: set[str] = set()  # the volumes whose stores cannot be from another time than their snapshots
        self._discards = BackgroundTasks("snapshots")
        self._on_changed = on_changed
        self._is_sanitizing = is_sanitizing
        self._free_space = free_space
        self._is_overwritten = is_overwritten
        self.measure_room = measure_room
        """Returns the bytes of a volume that can be overwritten before a snapshot is lost. Raises ``VolumeError``."""
        self.on_invalidated: dict[str, Callable[[], None]] = {}
        """The function to call after snapshots of a volume have become INVALID or lost a region, by volume name."""

    def list_records(self, *, volume: str | None = None, number: int | None = None) -> list[SnapshotRecord]:
        """Return the records of a volume, of a snapshot, or all, oldest first. This includes deleted snapshots."""
        records = self._records.copy()  # one step, so that any thread may call this
        keys = [key for key in records if number in (None, key[0]) and volume in (None, key[1])]
        return [records[key] for key in sorted(keys)]

    def list_snapshots(self, kind: SnapshotKind) -> dict[str, list[list[SnapshotRecord]]]:
        """Return the records of each complete or invalid snapshot of ``kind``, oldest first, by scope."""
        found: dict[str, list[list[SnapshotRecord]]] = {}
        records = (each for each in self.list_records() if each.is_usable or each.state is SnapshotState.INVALID)
        for (_, scope), parts in groupby(
            (each for each in records if each.kind is kind), attrgetter("number", "scope")
        ):
            found.setdefault(scope, []).append(list(parts))
        return found

    def find_record(self, number: int, volume: str) -> SnapshotRecord | None:
        """Return the record of one volume's snapshot, unless that has been deleted."""
        record = self._records.get((number, volume))
        return None if record is None or record.state.is_deleted else record

    def find_unfinished_restore(self, volume: str) -> SnapshotRecord | None:
        """Return the snapshot to which ``volume`` is partly restored, if any. Hosts must not use the volume then."""
        records = self.list_records(volume=volume)
        return next((each for each in records if each.restore is not None), None)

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
        has_atomic_writes: bool = True,
        is_writing_now: Callable[[], bool] = lambda: False,
    ) -> SnapshotVolume:
        """Open the snapshots of a volume, and return the filter through which all its writes must pass.

        ``problem``, unless empty, says why the volume is no longer the one that its snapshots were taken of. If the
        volume is attached already, the new filter replaces the old one, which the caller closes. ``native`` is given
        for a backing store that has snapshots of its own, and replaces copy-before-write. ``is_verified`` is True if
        the store is known to be as it was when its snapshots were closed.
        """
        await self._stop_deletions(name)
        free_space = self._free_space and partial(self._free_space, name)
        is_overwritten = partial(self._is_overwritten, name)
        chain = native or SnapshotChain(
            name, backing, store, free_space, self._abort_transfer, partial(self._mark_lost, name), is_overwritten
        )
        (self._verified.add if is_verified or native else self._verified.discard)(name)
        if problem:
            await self._mark_invalid(name, [each.number for each in self.list_records(volume=name)], problem)
        await chain.open(self.list_records(volume=name), partial(self._mark_invalid, name))
        volume = self.volumes[name] = SnapshotVolume(
            backing, chain, has_atomic_writes=has_atomic_writes, is_writing_now=is_writing_now
        )
        for record in self.list_records(volume=name):
            is_abandoned = record.state is SnapshotState.CREATING or record.kind is SnapshotKind.TRANSFER
            if is_abandoned or record.state.is_deleted:
                self._start_deletion(record)
        return volume

    async def detach(self, name: str) -> None:
        """Close the snapshots of a volume that is no longer written. Their records and side files remain."""
        await self._stop_deletions(name)
        if name in self.volumes:
            volume = self.volumes.pop(name)
            self._on_changed()
            await volume.chain.close()

    async def forget(self, name: str) -> None:
        """Delete the records of a volume that is not attached, or that is about to be removed."""
        if records := self.list_records(volume=name):
            await self._save((), records)

    async def abandon(self, records: Sequence[SnapshotRecord], reason: str) -> None:
        """Invalidate snapshots of one volume that is not attached. Its next ``attach`` deletes their side files."""
        if records:
            await self._mark_invalid(records[0].volume, [each.number for each in records], reason)

    async def rename(self, old_name: str, new_name: str) -> None:
        """Move the records of a volume that is not attached to a name that has none."""
        old = self.list_records(volume=old_name)
        scopes = {old_name: new_name}
        await self._save(
            [replace(each, volume=new_name, scope=scopes.get(each.scope, each.scope)) for each in old], old
        )

    async def _stop_deletions(self, name: str) -> None:
        deletions = [task for (_, volume), task in self._deletions.items() if volume == name]
        for task in deletions:
            task.cancel()
        await gather(*deletions, return_exceptions=True)

    async def create(
        self,
        volumes: Sequence[str],
        scope: str,
        name: str,
        kind: SnapshotKind = SnapshotKind.USER,
        check: Callable[[], None] = lambda: None,
        on_active: Callable[[int], None] = lambda number: None,
    ) -> int:
        """Take a crash-consistent snapshot of ``volumes``, and return its number once it is durable.

        ``check`` runs at the snapshot point, and raises to cancel the snapshot. ``on_active`` is called with the number
        right after that point. For a resync image, the volumes are not flushed, so a power loss can remove unflushed
        writes from it.
        """
        records: list[SnapshotRecord] = []
        is_flushed = kind is not SnapshotKind.RESYNC  # also for a transfer, because only a flush reports lost writes
        if is_flushed:  # or the first copies, for which hosts wait, would compete with a long flush
            for volume in volumes:
                self.check_can_create(volume, name, kind)
            await _flush_in_turn([self.volumes[each] for each in volumes])
        try:
            async with self._exclude_creation(volumes):
                for volume in volumes:
                    self.check_can_create(volume, name, kind)
                self._last_number = number = self._last_number + 1
                fields = scope, name, kind, SnapshotState.CREATING, self._clock()
                filters = [self.volumes[each] for each in volumes]
                records = [SnapshotRecord(number, each, *fields, self.volumes[each].size_bytes) for each in volumes]
                pause_seconds = await self._take(records, check)
                on_active(number)
            if is_flushed:  # it shares unchanged regions with the volume, so they must be durable there
                await _flush_in_turn(filters)
            await self._change_state(number, SnapshotState.CREATING, SnapshotState.VALID)
        except BaseException:
            for record in records:
                self._start_deletion(record)
            raise
        level = logging.DEBUG if kind is SnapshotKind.TRANSFER else logging.INFO
        log.log(level, "snapshot %s of %s: created; writes were paused for %.1f ms", name, scope, pause_seconds * 1000)
        return number

    def name_after_time(self, prefix: str, time: float, scope: str) -> str:
        """Return a name with the Unix time ``time`` in UTC, which no snapshot of ``scope`` has."""
        taken = {each.name for each in self._records.values() if each.scope == scope}
        name = f"{prefix}{datetime.fromtimestamp(time, UTC):%Y-%m-%dT%H:%M:%S}"
        return next(each for each in (f"{name}.{n}" if n > 1 else name for n in count(1)) if each not in taken)

    def _exclude_creation(self, volumes: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Keep new snapshots of ``volumes`` waiting. Other volumes are unaffected, because this disk may be stalled."""
        return _hold_all(self._creation_locks, volumes)

    def _lock_records(self, volumes: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Exclude other changes of the records of ``volumes``."""
        return _hold_all(self._record_locks, volumes)

    def _lock_snapshot(self, number: int) -> AbstractAsyncContextManager[None]:
        return self._lock_records(each.volume for each in self.list_records(number=number))

    def check_can_create(self, volume: str, name: str, kind: SnapshotKind) -> None:
        """Raise UserError unless ``volume`` can have another snapshot, called ``name``."""
        self.get_snapshots(volume)
        self._check_not_sanitizing([volume])
        existing = [each for each in self.list_records(volume=volume) if not each.state.is_deleted]
        if any(each.state is SnapshotState.RESTORING for each in existing):
            raise UserError(f"volume {volume} is being restored", fix="wait until that has finished")
        if not kind.is_temporary and any(each.name == name for each in existing):
            raise UserError(
                f"volume {volume} already has a snapshot {name}", fix="choose another name, or delete it first"
            )
        if sum(each.kind is kind for each in existing) >= kind.limit:
            raise UserError(f"volume {volume} has {kind.limit} snapshots, which is the limit", fix="delete one first")

    def _check_not_sanitizing(self, volumes: Iterable[str]) -> None:
        for volume in filter(self._is_sanitizing, volumes):
            raise UserError(
                f"volume {volume}: a SANITIZE is in progress or has failed", fix="wait until one has succeeded"
            )

    async def _take(self, records: Sequence[SnapshotRecord], check: Callable[[], None]) -> float:
        """Prepare and activate a snapshot. Return the seconds for which writes were paused."""
        number = records[0].number
        volumes = [self.volumes[each.volume] for each in records]
        with ExitStack() as stack:
            self._preparing.add(number)
            stack.callback(self._preparing.remove, number)
            await gather_all(self.get_snapshots(each.volume).prepare(each) for each in records)
            await self._save(records)
            paused_at = self._clock()
            pauses = {volume: stack.enter_context(ExitStack()) for volume in volumes}
            for volume, pause in pauses.items():
                pause.enter_context(volume.paused())
            await self._wait_until_idle(volumes)
            check()
            self._check_not_sanitizing(each.volume for each in records)
            for volume, each in zip(volumes, records, strict=True):
                # Hosts cannot have written the added range of a resync's target, because its pair has not grown yet.
                has_grown = volume.size_bytes != each.size_bytes and not each.kind.is_temporary
                if has_grown or self.volumes.get(each.volume) is not volume:
                    raise UserError(f"volume {each.volume} has just grown, or was replaced", fix="repeat the command")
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

    async def measure_restore(self, record: SnapshotRecord) -> RestoreSize:
        """Return the effect that the restore of a snapshot would have on its volume now."""
        snapshots = self.get_snapshots(record.volume)
        records = self.list_records(volume=record.volume)
        stored_bytes = sum(snapshots.get_used_bytes(each.number) for each in records if each.number >= record.number)
        changes = await snapshots.list_changes(record.number)
        return await measure_changes(snapshots, changes, self.volumes[record.volume].backing, stored_bytes)

    async def restore(self, number: int) -> None:
        """Roll the volumes of a snapshot back, or continue to. Nothing else may write to them until this returns.

        All snapshots remain. If this fails after the state has become RESTORING, the volumes are inconsistent.
        """
        await self.begin_restore(number)
        await self.write_back(number, lambda _: None)
        await self.end_restore(number)

    async def begin_restore(
        self, number: int, prepare: Callable[[], Awaitable[None]] | None = None, wwids: Mapping[str, str] = {}
    ) -> None:
        """Check a snapshot, and durably change it to RESTORING unless it is already. No volume is changed yet.

        ``prepare`` runs between the two steps. ``wwids`` has the new WWIDs by volume, which are only stored.
        """
        records = self.list_records(number=number)
        if records and all(each.state is SnapshotState.RESTORING for each in records):
            return
        intents = {}
        for record in self.require_state(number, SnapshotState.VALID):
            snapshots = self.get_snapshots(record.volume)
            with suppress(SnapshotLost):  # the state below has the reason
                await snapshots.check_restore(number)
                base = self.volumes[record.volume].backing
                marker = await choose_marker(snapshots, number, base)
                digest = "" if marker is None else await digest_old_data(snapshots, record, base, marker)
                intents[record.volume] = RestoreIntent(wwids.get(record.volume, ""), marker, old_digest=digest)
        self.require_state(number, SnapshotState.VALID)
        if prepare is not None:
            await prepare()
        # Creations are excluded only now, because a resync may be waiting for its image.
        async with self._exclude_creation(each.volume for each in records):
            for volume, intent in intents.items():
                if intent.marker_offset_bytes is not None:  # again, for the snapshots that were taken meanwhile
                    await self.get_snapshots(volume).preserve([(intent.marker_offset_bytes, 1)])
            async with self._lock_snapshot(number):
                self._check_not_sanitizing(each.volume for each in records)
                records = self.require_state(number, SnapshotState.VALID)
                await self._save_locked(
                    [replace(each, state=SnapshotState.RESTORING, restore=intents[each.volume]) for each in records]
                )

    async def write_back(self, number: int, on_progress: Callable[[int], None]) -> None:
        """Roll back the volumes of a RESTORING snapshot. ``on_progress`` receives the bytes of each step."""
        records = self.require_state(number, SnapshotState.RESTORING)
        chains = [self.open_for_restore(each.volume) for each in records]
        for record in records:  # all of them first, so that a half-restored group always has a marker
            if (marker := find_marker(record)) is not None:
                await marker.write(self.volumes[record.volume].backing)
        await self._update([(number, each.volume) for each in records], _as_marked)
        for record, chain in zip(records, chains, strict=True):
            assert record.restore is not None
            async with self.volumes[record.volume].bypassed():
                await chain.restore(number, on_progress, record.restore.marker_offset_bytes)

    async def is_half_restored(self, number: int) -> bool:
        """Return True if the attached volumes of a snapshot show that its restore has begun and has not finished."""
        markers = {each.volume: find_marker(each) for each in self.list_records(number=number)}
        return any([await each.is_in(self.volumes[name].backing) for name, each in markers.items() if each])

    async def has_old_data(self, number: int) -> bool:
        """Return True if the attached volumes of a snapshot, which have no marker, prove that no restore has begun."""
        matches = []
        for record in self.list_records(number=number):
            if (restore := record.restore) is None or restore.is_marked:
                return False
            if restore.old_digest and restore.marker_offset_bytes is not None:
                digest = await digest_marker_region(self.volumes[record.volume].backing, restore.marker_offset_bytes)
                matches.append(digest == restore.old_digest)
        return bool(matches) and all(matches)

    async def end_restore(self, number: int) -> None:
        """Durably end the restore of a snapshot, whether or not the volumes are restored."""

        def end(record: SnapshotRecord) -> SnapshotRecord:
            is_intact = record.state is SnapshotState.RESTORING
            return replace(record, state=SnapshotState.VALID if is_intact else record.state, restore=None)

        await self._update([(number, each.volume) for each in self.list_records(number=number)], end)

    async def export(self, number: int, exports: Mapping[str, SnapshotExport]) -> None:
        """Durably export a snapshot that has no export yet. ``exports`` has an entry for each of its volumes."""
        records = self.require_state(number, SnapshotState.VALID)
        assert not any(each.export for each in records), "a second overlay would replace the first"
        try:
            for record in records:
                snapshots = self.get_snapshots(record.volume)
                export = exports[record.volume]
                if export.is_writable:
                    await snapshots.overlays.create(replace(record, export=export))
            async with self._lock_snapshot(number):
                records = self.require_state(number, SnapshotState.VALID)
                await self._save_locked([replace(each, export=exports[each.volume]) for each in records])
        except BaseException:
            with suppress(VolumeError):  # the next start deletes them
                await self._delete_overlays(records)
            raise

    async def unexport(self, number: int) -> None:
        """Durably end the export of a snapshot, and discard the writes to it."""
        records = self.list_records(number=number)
        await self._update([(number, each.volume) for each in records], partial(replace, export=None))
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
        async with self._lock_snapshot(number):
            records = [each for each in self.list_records(number=number) if volumes is None or each.volume in volumes]
            self.check_can_delete(records)
            await self._save_locked([_as_deleted(each) for each in records])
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
        """Start to delete the snapshot of a transfer if a lack of space could invalidate other snapshots."""
        usable = [each for each in self._records.values() if each.is_usable]
        own = [each for each in usable if each.number == number and each.kind is SnapshotKind.TRANSFER]
        if (
            own
            and (number, own[0].volume) not in self._deletions
            and any(not each.kind.is_temporary for each in usable)
        ):
            log.warning("backup %s: aborting the transfer, because other snapshots need the free space", own[0].scope)
            self.discard(own)

    async def invalidate(self, volume: str, reason: str) -> None:
        """Discard the data of all snapshots of an attached volume at once. Their records remain, as INVALID."""
        for record in reversed(self.list_records(volume=volume)):
            await self.get_snapshots(volume).invalidate(record.number, reason)

    async def on_data_lost(self, volume: str, reason: str, *, is_suspected: bool = False) -> None:
        """Durably invalidate the snapshots of a volume that has left its data generation. Waits for no side file.

        With ``is_suspected``, only the array's state is known to be rolled back, so a verified store keeps them.
        """

        async def discard() -> None:
            for number in reversed(numbers):
                await chain.invalidate(number, reason)

        numbers = [each.number for each in self.list_records(volume=volume)]
        if numbers and not (is_suspected and volume in self._verified):
            chain = self.get_snapshots(volume)
            await self._mark_invalid(volume, numbers, reason)
            self._discards.add(create_task(discard()))

    async def mark_suspect(self, volume: str) -> None:
        """Durably set ``is_suspect`` for the snapshots of a volume, unless its store is verified."""
        if (records := self.list_records(volume=volume)) and volume not in self._verified:
            await self._update([(each.number, volume) for each in records], partial(replace, is_suspect=True))

    async def erase(self, volume: str, reason: str) -> None:
        """Invalidate all snapshots of an attached volume, and raise ``VolumeError`` unless their data is deleted."""
        if self.list_records(volume=volume):
            async with self._exclude_creation([volume]):
                # If possible, the records come first. After a crash, a missing side file would keep the volume offline.
                with suppress(VolumeError):
                    await self._mark_invalid(volume, [each.number for each in self.list_records(volume=volume)], reason)
                await self.invalidate(volume, reason)
                for record in self.list_records(volume=volume):
                    await self.get_snapshots(volume).remove(record.number)
        if volume in self.volumes:
            await self.get_snapshots(volume).erase_unrecorded()

    def _start_deletion(self, record: SnapshotRecord) -> None:
        key = record.number, record.volume
        if key not in self._deletions:
            task = self._deletions[key] = create_task(self._delete_record(*key))
            task.add_done_callback(partial(self._on_deletion_ended, record))

    async def _delete_record(self, number: int, volume: str) -> None:
        snapshots = self.get_snapshots(volume)
        await self._update([(number, volume)], _as_deleted)
        await snapshots.merge(number)
        await self._update([(number, volume)], lambda record: replace(record, state=SnapshotState.REMOVING))
        await snapshots.remove(number)
        await self._save((), self.list_records(volume=volume, number=number))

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

    async def _mark_lost(self, volume: str, numbers: list[int], region: int) -> None:
        """Durably record that snapshots of ``volume`` have lost a region."""
        start = region * REGION_BYTES

        def mark(record: SnapshotRecord) -> SnapshotRecord:
            if not record.lost:
                text = "snapshot %s of volume %s: the region at byte %d is lost to a bad block; see pairvol health"
                log.error(text, record.name, volume, start)
            extent = start, min(start + REGION_BYTES, record.size_bytes)
            return replace(record, lost=cover_extents([*record.lost, extent]))

        await self._update([(number, volume) for number in numbers], mark)
        if volume in self.on_invalidated:
            self.on_invalidated[volume]()

    async def _mark_invalid(self, volume: str, numbers: Collection[int], reason: str) -> None:
        """Mark snapshots as INVALID, in memory even if the save fails."""
        changed = []
        async with self._lock_records([volume]):
            for record in self.list_records(volume=volume):
                if record.number in numbers and record.state is SnapshotState.MERGING:
                    changed.append(replace(record, state=SnapshotState.REMOVING))
                elif record.number in numbers and record.state in _STORED_STATES:
                    changed.append(replace(record, state=SnapshotState.INVALID, problem=reason, export=None))
                    log.error(
                        "snapshot %s of volume %s: %s -> invalid: %s", record.name, volume, record.state.value, reason
                    )
            self._apply(changed, ())
            if changed and volume in self.on_invalidated:
                self.on_invalidated[volume]()
            await self._save_locked(changed)

    def require_state(self, number: int, state: SnapshotState) -> list[SnapshotRecord]:
        """Return the records of a snapshot. Raises UserError unless all are in ``state``."""
        if not (records := self.list_records(number=number)):
            raise UserError("the snapshot has been deleted", fix="see pairvol snapshot list")
        for record in records:
            if record.state is not state:
                detail = f": {record.problem}" if record.problem else ""
                raise UserError(
                    f"snapshot {record.name} of volume {record.volume} is {record.state.value}{detail}",
                    fix="choose another from pairvol snapshot list",
                )
        return records

    async def _change_state(self, number: int, old: SnapshotState, new: SnapshotState) -> None:
        async with self._lock_snapshot(number):
            await self._save_locked([replace(each, state=new) for each in self.require_state(number, old)])

    async def _update(
        self, keys: Sequence[tuple[int, str]], change: Callable[[SnapshotRecord], SnapshotRecord]
    ) -> None:
        async with self._lock_records(volume for _, volume in keys):
            records = [self._records[key] for key in keys if key in self._records]
            await self._save_locked([new for each in records if (new := change(each)) != each])

    async def undo_failed_saves(self) -> None:
        """Make sure that a restart finds the present records, even if a save has failed. Raises ``VolumeError``."""
        await self._save(())

    async def _save(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord] = ()) -> None:
        async with self._lock_records(each.volume for each in (*changed, *removed)):
            await self._save_locked(changed, removed)

    async def _save_locked(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord] = ()) -> None:
        """Save and apply a change, in one transaction with the waiting changes of other volumes (group commit)."""
        records = {(each.number, each.volume): each for each in (*changed, *removed)}
        self._unsaved.append(change := _Change(records, {(each.number, each.volume) for each in removed}))
        try:
            async with self._catalog_lock:  # FIFO, so all changes of a transaction apply before the next one begins
                if change in self._unsaved and not await self._save_waiting():
                    return
                for key in records:
                    del self._in_doubt[key]
                self._apply(changed, removed)
        finally:
            if change in self._unsaved:
                self._unsaved.remove(change)

    async def _save_waiting(self) -> bool:
        """Save all waiting changes, which stay in doubt until they are applied. Return False if nothing was to do.

        A save that failed or was cancelled may be on disk, so this also undoes those.
        """
        changes = self._unsaved.copy()
        saved = {key: each for change in changes for key, each in change.records.items()}
        self._in_doubt |= saved
        if not self._in_doubt:
            return False
        wanted = {key: self._records[key] for key in self._in_doubt if key in self._records} | saved
        for key in (key for change in changes for key in change.removed):
            del wanted[key]
        absent = [each for key, each in self._in_doubt.items() if key not in wanted]
        await self._catalog.save_snapshots(list(wanted.values()), absent)
        self._unsaved = [each for each in self._unsaved if each not in changes]
        self._in_doubt = saved
        return True

    def _apply(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        self._records |= {(record.number, record.volume): record for record in changed}
        for record in removed:
            del self._records[record.number, record.volume]
        self._on_changed()


@asynccontextmanager
async def _hold_all(locks: Mapping[str, Lock], volumes: Iterable[str]) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for volume in sorted(set(volumes)):
            await stack.enter_async_context(locks[volume])
        yield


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


def _as_marked(record: SnapshotRecord) -> SnapshotRecord:
    return replace(record, restore=record.restore and replace(record.restore, is_marked=True))


def _as_deleted(record: SnapshotRecord) -> SnapshotRecord:
    has_data = record.state in _STORED_STATES
    return replace(
        record, state=SnapshotState.MERGING if has_data else SnapshotState.REMOVING, export=None, restore=None
    )


async def _wait_without_cancelling(task: Task[None]) -> None:
    await shield(task)
