"""The sources of a restore, as ``target.array.restores.restore`` drives them. [IO]

A snapshot is one kind of source, and a recovery point (``target.backup.restore.point_source``) the other.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.snapshot import PointRestore, SnapshotRecord, SnapshotState
from target.api.advice import Advice, advise
from target.array.volumes import ServedVolumes
from target.snapshots.rollback import SnapshotRollback

log = logging.getLogger("pairvol.snapshot")

type ListChanges = Callable[[str], Awaitable[Iterable[tuple[int, int]]]]
"""A function that returns the offset and length in bytes of the ranges that a restore may change in a volume."""


@dataclass(slots=True, kw_only=True)
class RestoreProgress:
    """The state that a running restore shares with its source. ``total_bytes`` is None until the copy starts."""

    total_bytes: int | None = None
    done_bytes: int = 0
    written_bytes: int = 0
    is_aborted: bool = False

    def check_wanted(self) -> None:
        """Raise UserError after an abort. A cancellation would leave a write in flight, to land at any time."""
        if self.is_aborted:
            raise UserError("an operator has aborted it", fix="see pairvol events")


class RestoreSubject(ABC):
    """A restore of ``volumes``, as far as this site knows it without the data of its source.

    ``key`` identifies the restore, ``label`` names its source, and ``request`` starts or continues it.
    """

    def __init__(self, key: Hashable, volumes: Sequence[str], label: str, request: Advice) -> None:
        self.key = key
        self.volumes = volumes
        self.label = label
        self.request = request

    @property
    def can_continue(self) -> bool:
        """False if the source is known to be lost."""
        return True

    @abstractmethod
    def report_failure(self, cause: UserError) -> UserError:
        """Return the error that the restore has failed, and has left its volumes not ready."""

    @abstractmethod
    def list_wwids(self) -> Mapping[str, str]:
        """Return the stored WWID of the restored data, by volume. A volume that keeps its WWID has no entry."""

    @abstractmethod
    async def end(self) -> None:
        """Durably end the restore, whether or not the volumes are restored. Raises VolumeError."""


class RestoreSource(RestoreSubject):
    """A restore with access to its data. The methods raise UserError or VolumeError."""

    has_coarse_changes = False
    """True if most of the changes that :meth:`begin` lists may be none, so that the resync should compare first."""

    @property
    @abstractmethod
    def has_begun(self) -> bool:
        """True once :meth:`begin` has completed, also before a restart."""

    @abstractmethod
    def check(self) -> None:
        """Raise UserError if the state of the source rules out a restore."""

    @abstractmethod
    async def begin(self, mark_changes: Callable[[ListChanges], Awaitable[None]], wwids: Mapping[str, str]) -> None:
        """Await ``mark_changes``, and then store the restore with its ``wwids``. No host can write."""

    @abstractmethod
    async def write_back(self, progress: RestoreProgress) -> None:
        """Durably make the volumes equal to the source. Repeating this is harmless."""


class RemoteSource(RestoreSource):
    """A source that does not depend on the volumes' stores, and so can restore volumes that are offline."""

    @abstractmethod
    async def hold(self, lapsing: Collection[str]) -> None:
        """Store the restore before any other step. It can still be withdrawn for the volumes ``lapsing``."""


class SnapshotSource(RestoreSource):
    """The restore of the snapshot that has ``records``. Its key is the number of the snapshot."""

    def __init__(self, volumes: ServedVolumes, records: Sequence[SnapshotRecord]) -> None:
        first = records[0]
        label = f"snapshot {first.name} of {first.scope}"
        request = advise("snapshot restore", first.scope, first.name)
        super().__init__(first.number, [each.volume for each in records], label, request)
        self.records = records
        self._number = first.number
        self._snapshots = volumes.snapshots
        self._rollback = SnapshotRollback(volumes.snapshots)
        self._point_restores = volumes.point_restores

    @property
    def can_continue(self) -> bool:
        return not any(each.is_restore_failed for each in self.records)

    @property
    def has_begun(self) -> bool:
        return self.records[0].state is SnapshotState.RESTORING

    def check(self) -> None:
        first = self.records[0]
        if first.kind.is_temporary:
            raise UserError(
                f"{first.name} is a resync image, which only pairvol pair takeover restores",
                fix="choose another snapshot from pairvol snapshot list",
            )

        for record in self.records:
            if record.state is SnapshotState.INVALID:
                purpose = "release the half-restored volumes" if record.is_restore_failed else "remove it"
                command = format_command("pairvol snapshot delete {} {}", first.scope, first.name)
                raise UserError(
                    f"snapshot {record.name} of volume {record.volume} is invalid: {record.problem}",
                    fix=f"to {purpose}, run {command}",
                )

    async def begin(self, mark_changes: Callable[[ListChanges], Awaitable[None]], wwids: Mapping[str, str]) -> None:
        await self._rollback.begin(self._number, lambda: mark_changes(self._list_changes), wwids)

    async def is_half_restored(self) -> bool:
        """Return True if the volumes show that the restore has begun and has not finished."""
        return await self._rollback.is_half_restored(self._number)

    async def has_old_data(self) -> bool:
        """Return True if the volumes, which are not half restored, show that the restore has not begun."""
        return await self._rollback.has_old_data(self._number)

    async def write_back(self, progress: RestoreProgress) -> None:
        def on_progress(length_bytes: int) -> None:
            progress.done_bytes += length_bytes
            progress.written_bytes += length_bytes
            progress.check_wanted()

        changes = [await self._list_changes(volume) for volume in self.volumes]
        progress.total_bytes = sum(length for ranges in changes for _, length in ranges)
        await self._rollback.write_back(self._number, on_progress)
        await self._point_restores.delete(self.volumes)  # only now, because this restore could have been refused

    def report_failure(self, cause: UserError) -> UserError:
        failure = UserError(
            f"{self.label}: the restore failed: {cause.problem}; the volumes stay not ready",
            fix=cause.fix or f"fix the cause, and run {self.request.format()}",
        )
        log.error("%s", failure)
        return failure

    def list_wwids(self) -> Mapping[str, str]:
        records = self._snapshots.table.list_records(number=self._number)
        return {each.volume: each.restore.wwid for each in records if each.restore and each.restore.wwid}

    async def end(self) -> None:
        await self._rollback.end(self._number)

    async def _list_changes(self, volume: str) -> list[tuple[int, int]]:
        return await self._snapshots.get_snapshots(volume).list_changes(self._number)


class UnfinishedPoint(RestoreSubject):
    """The restore of the volumes ``names`` to a recovery point. Its key is the ID in ``record``."""

    def __init__(self, volumes: ServedVolumes, record: PointRestore, names: Sequence[str]) -> None:
        label = f"recovery point {record.point} of {record.scope}"
        super().__init__(record.id, names, label, advise("backup restore", record.scope, record.point))
        self.record = record
        self._volumes = volumes
        self._stored = volumes.point_restores

    def list_stored(self) -> dict[str, PointRestore]:
        """Return the records of the volumes that have stored this restore, and no later one, by name."""
        stored = self._stored.by_volume
        return {name: stored[name] for name in self.volumes if name in stored and stored[name].id == self.key}

    def report_failure(self, cause: UserError) -> UserError:
        """The intent of the command retries the restore, and logs each new cause."""
        return UserError(
            f"{self.label}: the restore is interrupted, and is retried: {cause.problem}; the volumes stay not ready",
            fix=cause.fix or f"if a disk has failed, run {self.request.format()} [--directory DIR]",
        )

    def list_wwids(self) -> Mapping[str, str]:
        return {name: each.wwid for name, each in self.list_stored().items() if each.wwid}

    async def end(self) -> None:
        await self._stored.delete(self.list_stored())


def list_unfinished(volumes: ServedVolumes) -> list[RestoreSubject]:
    """Return the stored restores, whose volumes may be half restored. They need not be running."""
    snapshots = volumes.snapshots
    numbers = dict.fromkeys(each.number for each in snapshots.table.list_records() if each.restore is not None)
    found: list[RestoreSubject] = [
        SnapshotSource(volumes, snapshots.table.list_records(number=each)) for each in numbers
    ]
    stored = volumes.point_restores.by_volume
    for record in {each.id: each for each in stored.values()}.values():
        names = [name for name, each in stored.items() if each.id == record.id]
        found.append(UnfinishedPoint(volumes, record, names))
    return found


def find_unfinished(volumes: ServedVolumes, name: str) -> RestoreSubject | None:
    """Return the stored restore of the volume ``name``, if it has one. Hosts must not use the volume then."""
    return next((each for each in list_unfinished(volumes) if name in each.volumes), None)
