"""The records of an array's snapshots, in memory and in the catalog. [C]

A change is saved before it applies. The changes that wait for the catalog share one transaction (group commit).
"""

import logging
from asyncio import Lock
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count, groupby
from operator import attrgetter

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import cover_extents
from storage_model.snapshot import (
    SnapshotKind,
    SnapshotRecord,
    SnapshotState,
)
from target.snapshots.interfaces import SnapshotCatalog
from target.snapshots.record_index import RecordIndex, RecordKey

log = logging.getLogger("pairvol.snapshot")

STORED_STATES = (SnapshotState.CREATING, SnapshotState.VALID, SnapshotState.RESTORING, SnapshotState.MERGING)
"""The states in which a snapshot has data."""


@dataclass(eq=False, slots=True)
class _Change:
    """The new values of records, by number and volume. The keys in ``removed`` are to be deleted instead."""

    records: dict[RecordKey, SnapshotRecord]
    removed: set[RecordKey]


class SnapshotTable:
    """One record for each snapshot of each volume. ``on_changed`` is called after a record has changed.

    The coroutines raise ``VolumeError`` if the catalog fails.
    """

    def __init__(self, catalog: SnapshotCatalog, on_changed: Callable[[], None]) -> None:
        self._catalog = catalog
        self._on_changed = on_changed
        self._records = RecordIndex(catalog.load_snapshots())
        self._record_locks: defaultdict[str, Lock] = defaultdict(Lock)  # by volume name; held until a change applies
        self._catalog_lock = Lock()
        self._unsaved: list[_Change] = []  # their tasks are waiting for the catalog lock, or hold it
        self._in_doubt: dict[RecordKey, SnapshotRecord] = {}  # the catalog may differ from _records here
        self.on_invalidated: dict[str, Callable[[], None]] = {}
        """The function to call after snapshots of a volume have become INVALID or lost a region, by volume name."""

    def list_records(self, *, volume: str | None = None, number: int | None = None) -> list[SnapshotRecord]:
        """Return the records of a volume, of a snapshot, or all, oldest first. This includes deleted snapshots."""
        if number is not None:
            return [each for each in self._records.by_number.select(number) if volume in (None, each.volume)]
        return self._records.list_all() if volume is None else self._records.by_volume.select(volume)

    def list_related(self, scope: str, volumes: Iterable[str]) -> list[SnapshotRecord]:
        """Return the records of the snapshots that were taken of ``scope``, and those of ``volumes``, oldest first."""
        records = self._records.by_scope.select(scope)
        for volume in volumes:
            records += (each for each in self._records.by_volume.select(volume) if each.scope != scope)
        return sorted(records, key=attrgetter("number", "volume"))

    def list_exported(self) -> list[SnapshotRecord]:
        """Return the records that have an export, oldest first."""
        return self._records.by_is_exported.select(True)

    def list_usable(self) -> list[SnapshotRecord]:
        """Return the records of the snapshots that can be read, in the order in which they were added."""
        return [each for each in self._records.by_key.values() if each.is_usable]

    def list_snapshots(self, kind: SnapshotKind, *, of: str | None = None) -> dict[str, list[list[SnapshotRecord]]]:
        """Return the records of each complete or invalid snapshot of ``kind``, oldest first, by scope.

        ``of`` selects one scope.
        """
        listed = self._records.list_all() if of is None else self._records.by_scope.select(of)
        records = (each for each in listed if each.is_usable or each.state is SnapshotState.INVALID)
        of_kind = (each for each in records if each.kind is kind)

        by_scope: dict[str, list[list[SnapshotRecord]]] = {}
        for (_, scope), parts in groupby(of_kind, attrgetter("number", "scope")):
            by_scope.setdefault(scope, []).append(list(parts))
        return by_scope

    def find_record(self, number: int, volume: str) -> SnapshotRecord | None:
        """Return the record of one volume's snapshot, unless that has been deleted."""
        record = self._records.by_key.get((number, volume))
        return None if record is None or record.state.is_deleted else record

    def find_unfinished_restore(self, volume: str) -> SnapshotRecord | None:
        """Return the snapshot to which ``volume`` is partly restored, if any. Hosts must not use the volume then."""
        records = self.list_records(volume=volume)
        return next((each for each in records if each.restore is not None), None)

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

    def name_after_time(self, prefix: str, time: float, scope: str) -> str:
        """Return a name with the Unix time ``time`` in UTC, which no snapshot of ``scope`` has."""
        taken = {each.name for each in self._records.by_scope.select(scope)}
        name = f"{prefix}{datetime.fromtimestamp(time, UTC):%Y-%m-%dT%H:%M:%S}"
        candidates = (f"{name}.{n}" if n > 1 else name for n in count(1))
        return next(candidate for candidate in candidates if candidate not in taken)

    def lock_records(self, volumes: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Exclude other changes of the records of ``volumes``."""
        return hold_all(self._record_locks, volumes)

    def lock_snapshot(self, number: int) -> AbstractAsyncContextManager[None]:
        """Exclude other changes of the records of the volumes that have the snapshot ``number``."""
        return self.lock_records(each.volume for each in self.list_records(number=number))

    async def mark_lost(self, volume: str, numbers: list[int], region: int) -> None:
        """Durably record that snapshots of ``volume`` have lost a region."""
        start = region * REGION_BYTES

        def mark(record: SnapshotRecord) -> SnapshotRecord:
            if not record.lost:
                text = "snapshot %s of volume %s: the region at byte %d is lost to a bad block; see pairvol health"
                log.error(text, record.name, volume, start)
            extent = start, min(start + REGION_BYTES, record.size_bytes)
            return replace(record, lost=cover_extents([*record.lost, extent]))

        await self.update([(number, volume) for number in numbers], mark)
        if volume in self.on_invalidated:
            self.on_invalidated[volume]()

    async def mark_invalid(self, volume: str, numbers: Collection[int], reason: str) -> None:
        """Mark snapshots as INVALID, in memory even if the save fails."""
        changed = []
        async with self.lock_records([volume]):
            for record in self.list_records(volume=volume):
                if record.number not in numbers:
                    continue
                if record.state is SnapshotState.MERGING:  # it is deleted already, and now has nothing to merge
                    changed.append(replace(record, state=SnapshotState.REMOVING))
                elif record.state in STORED_STATES:
                    changed.append(replace(record, state=SnapshotState.INVALID, problem=reason, export=None))
                    log.error(
                        "snapshot %s of volume %s: %s -> invalid: %s", record.name, volume, record.state.value, reason
                    )

            # Unlike other changes, this one applies before it is saved, because the data is unusable in any case.
            self._apply(changed, ())
            if changed and volume in self.on_invalidated:
                self.on_invalidated[volume]()
            await self.save_locked(changed)

    async def change_state(self, number: int, old: SnapshotState, new: SnapshotState) -> None:
        """Durably change the state of a snapshot. Raises UserError unless all its records are in ``old``."""
        async with self.lock_snapshot(number):
            await self.save_locked([replace(each, state=new) for each in self.require_state(number, old)])

    async def update(self, keys: Sequence[RecordKey], change: Callable[[SnapshotRecord], SnapshotRecord]) -> None:
        """Durably apply ``change`` to those of the records that exist. Each key is a number and a volume."""
        async with self.lock_records(volume for _, volume in keys):
            records = [self._records.by_key[key] for key in keys if key in self._records.by_key]
            changed = [change(record) for record in records]
            await self.save_locked([new for old, new in zip(records, changed, strict=True) if new != old])

    async def undo_failed_saves(self) -> None:
        """Make sure that a restart finds the present records, even if a save has failed. Raises ``VolumeError``."""
        await self.save(())

    async def save(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord] = ()) -> None:
        """Durably store and delete records."""
        async with self.lock_records(each.volume for each in (*changed, *removed)):
            await self.save_locked(changed, removed)

    async def save_locked(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord] = ()) -> None:
        """Like :meth:`save`, for a caller that holds :meth:`lock_records` of the volumes."""
        records = {(each.number, each.volume): each for each in (*changed, *removed)}
        change = _Change(records, removed={(each.number, each.volume) for each in removed})
        self._unsaved.append(change)

        try:
            async with self._catalog_lock:  # FIFO, so all changes of a transaction apply before the next one begins
                # An earlier holder of the lock may have saved this change together with its own.
                if change in self._unsaved and not await self._save_waiting():
                    return

                for key in records:
                    del self._in_doubt[key]
                self._apply(changed, removed)
        finally:
            if change in self._unsaved:
                self._unsaved.remove(change)

    async def _save_waiting(self) -> bool:
        """Save all waiting changes in one transaction. Return False if there was nothing to save.

        A record is in doubt while its value on disk may differ from that in memory: from the start of its save until
        :meth:`save_locked` applies the change. A failed or cancelled save leaves its records in doubt, so this
        transaction also resets those to their values in memory.
        """
        changes = self._unsaved.copy()
        saved = {key: each for change in changes for key, each in change.records.items()}
        self._in_doubt |= saved
        if not self._in_doubt:
            return False

        # Each record in doubt gets its new value, or else its value in memory. With neither, it is deleted.
        wanted = {key: self._records.by_key[key] for key in self._in_doubt if key in self._records.by_key} | saved
        for change in changes:
            for key in change.removed:
                del wanted[key]
        absent = [each for key, each in self._in_doubt.items() if key not in wanted]

        await self._catalog.save_snapshots(list(wanted.values()), absent)
        self._unsaved = [each for each in self._unsaved if each not in changes]
        self._in_doubt = saved
        return True

    def _apply(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        self._records.update(changed, removed)
        self._on_changed()

    async def forget(self, name: str) -> None:
        """Delete the records of a volume that is not attached, or that is about to be removed."""
        if records := self.list_records(volume=name):
            await self.save((), records)

    async def abandon(self, records: Sequence[SnapshotRecord], reason: str) -> None:
        """Invalidate snapshots of one volume that is not attached. Its next ``attach`` deletes their side files."""
        if records:
            await self.mark_invalid(records[0].volume, [each.number for each in records], reason)

    async def rename(self, old_name: str, new_name: str) -> None:
        """Move the records of a volume that is not attached to a name that has none."""
        old = self.list_records(volume=old_name)
        scopes = {old_name: new_name}
        await self.save([replace(each, volume=new_name, scope=scopes.get(each.scope, each.scope)) for each in old], old)

    async def rename_scope(self, old_name: str, new_name: str) -> None:
        """Give the snapshots of a renamed group its new name. The temporary ones end with their purpose."""
        volumes = {each.volume for each in self._records.by_scope.select(old_name)}
        async with self.lock_records(volumes):
            records = (each for each in self._records.by_scope.select(old_name) if each.volume in volumes)
            if renamed := [replace(each, scope=new_name) for each in records if not each.kind.is_temporary]:
                await self.save_locked(renamed)


@asynccontextmanager
async def hold_all(locks: Mapping[str, Lock], volumes: Iterable[str]) -> AsyncIterator[None]:
    """Hold the lock of each volume. They are acquired in the order of the names, which prevents a deadlock."""
    async with AsyncExitStack() as stack:
        for volume in sorted(set(volumes)):
            await stack.enter_async_context(locks[volume])
        yield
