"""The resync images of a consistency group: taken with the commit of a resync, and kept until PAIR (I12). [C]

``storage_model.pair.resync_image`` has the rules for the pair records, and ``ImageRestore`` the forced takeover.

The volumes are not flushed for an image, so a large cache does not delay the commit. A power loss can therefore remove
unflushed writes from the image, exactly as it would from the suspended replica. The image stays crash-consistent.
"""

import logging
from asyncio import Lock, Task, create_task, wait
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from storage_model.errors import UserError
from storage_model.pair.agreement import EpochsByPair, RecordsByPair
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import SUSPENDED_STATES, PairEpoch, PairRecord
from storage_model.pair.resync_image import (
    carry_image,
    describe_damage,
    is_partly_overwritten,
    needs_image,
    was_suspended_with,
)
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.timeouts import QUORUM_IMAGE_TIMEOUT_SECONDS, RESYNC_IMAGE_TIMEOUT_SECONDS
from storage_model.protocol.pair_status import ImageState, ImageStatus
from storage_model.snapshot import RESYNC_IMAGE_NAME, UNLIMITED_BYTES, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.replication.replica import divergence
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout, gather_all
from target.snapshots.array_snapshots import ArraySnapshots

log = logging.getLogger("pairvol.pair")


_CHANGE_QUERY_SECONDS = 0.5
"""The time that a commit waits for the list of an image's changes. Ceph must query every object of the volume."""
_ROOM_QUERY_SECONDS = 1.0
"""The time after which the room for an image counts as unknown, because its file system does not respond."""

type _Assignments = dict[str, tuple[int, str]]
"""The new ``image`` and ``image_problem`` of pair records, by pair name."""


@dataclass(slots=True)
class RestoreProgress:
    """The progress of one replica's restore. ``problem`` is the error that has stopped it, or ""."""

    total_bytes: int = 0
    done_bytes: int = 0
    problem: str = ""

    def begin(self, total_bytes: int) -> None:
        self.total_bytes = total_bytes

    def advance(self, length_bytes: int) -> None:
        self.done_bytes += length_bytes


class ImageRestore:
    """The running and the failed restores of ``replicas``. ``on_restored`` is called after each successful one.

    The takeover's epoch commits first, with ``PairRecord.is_restoring``, which keeps hosts out and resumes the restore
    after a crash. The restore then runs in the background and holds no lock:

    1. Check the side files of all holders, so that a damaged image changes no volume.
    2. Durably mark the regions that differ from the image as out of sync. The peer has cleared their dirty bits.
    3. Restore and flush the volumes.
    4. Clear ``is_restoring`` and release the image, for all holders in one transaction.

    After an error, the replicas stay inconsistent. Another takeover or a restart repeats the restore.
    """

    def __init__(
        self,
        replicas: ReplicaGroup,
        snapshots: ArraySnapshots,
        tasks: BackgroundTasks,
        on_restored: Callable[[], None],
        on_ended: Callable[[], None],
    ) -> None:
        self._replicas = replicas
        self._snapshots = snapshots
        self._tasks = tasks
        self._on_restored = on_restored
        self._on_ended = on_ended
        """Called after a restore has succeeded or failed."""
        self.progress: dict[Replica, RestoreProgress] = {}

    def is_running(self, replica: Replica) -> bool:
        """Return True while a restore may write to the volume of ``replica``."""
        return replica in self.progress and not self.progress[replica].problem

    def start(self, replicas: Iterable[Replica]) -> None:
        """Start or resume the restores that the records of ``replicas`` call for, each with all of its holders."""
        self.progress = {each: value for each, value in self.progress.items() if each.record.is_restoring}
        self._update_pins()
        for replica in replicas:
            number = replica.record.image
            if number and replica.record.is_restoring and not self.is_running(replica):
                holders = [each for each in self._replicas.values() if each.record.image == number]
                started = {each: RestoreProgress() for each in holders if each.record.is_restoring}
                started = {each: progress for each, progress in started.items() if not self.is_running(each)}
                self.progress |= started
                self._tasks.add(create_task(self._run(number, started)))

    def _update_pins(self) -> None:
        """Keep exactly those images on a full disk whose restore has begun and has not finished."""
        for replica in self._replicas.values():
            if (volume := self._snapshots.volumes.get(replica.identity.volume_name)) is not None:
                volume.chain.is_pinned = replica.record.is_restoring

    async def _run(self, number: int, replicas: dict[Replica, RestoreProgress]) -> None:
        """Restore the image ``number`` to ``replicas``, and record the result. An error is kept in their progress."""
        names = [each.identity.name for each in replicas]
        log.warning(
            "pair %s: restoring the resync image; hosts get NOT READY until that has finished", ", ".join(names)
        )

        try:
            await self._restore(number, replicas)
            await self._replicas.save(_as_restored, names)
        except (UserError, VolumeError) as error:
            for progress in replicas.values():
                progress.problem = str(error) or "I/O error"
            log.error("pair %s: cannot restore the resync image: %s; see pairvol status", ", ".join(names), error)
        else:
            for replica in replicas:
                self.progress.pop(replica, None)
            self._update_pins()
            log.warning("pair %s: resync image restored; the WWID is new, so reattach the hosts", ", ".join(names))
            self._on_restored()
        self._on_ended()

    async def _restore(self, number: int, replicas: dict[Replica, RestoreProgress]) -> None:
        chains = {each: self._snapshots.open_for_restore(each.identity.volume_name) for each in replicas}
        for chain in chains.values():
            await chain.check_restore(number)

        # The peer has cleared the dirty bits of the regions that it has copied, so mark them here first.
        for replica, chain in chains.items():
            changes = await chain.list_changes(number)
            replicas[replica].begin(sum(length for _, length in changes))
            await replica.dirty.merge(DirtyBitmap.from_ranges(replica.size_bytes, changes))

        for replica, chain in chains.items():
            async with self._snapshots.volumes[replica.identity.volume_name].bypassed():
                await chain.restore(number, replicas[replica].advance)


def _as_restored(records: RecordsByPair) -> RecordsByPair:
    return {name: replace(each, image=0, image_problem="", is_restoring=False) for name, each in records.items()}


def describe_inconsistency(replica: Replica) -> str:
    """Return the reason why no snapshot may be taken of ``replica`` now, or "" if it is an image of a point in time."""
    half_copy = "its data is from a copy that never finished" if divergence.is_half_copied(replica) else ""
    return _describe_unfit_for_image(replica) or half_copy


def _describe_unfit_for_image(replica: Replica) -> str:
    """Like :func:`describe_inconsistency`, but allow a promoted half copy, which may have writes of hosts."""
    if replica.record.is_restoring:
        return "the restore of its resync image has not finished"
    if is_partly_overwritten(replica.record, replica.identity.serial):
        return "it is the target of a copy that has not finished"
    return _describe_damage(replica)


def _describe_damage(replica: Replica) -> str:
    damage = describe_damage(replica.record, replica.identity.serial)
    return damage or ("the disk has lost writes" if replica.disk_health.has_lost_writes else "")


def _overwrites_mismatch(target: Replica, value: PairEpoch) -> bool:
    """Return True if a resync overwrites data that may be the correct version. The bitmaps must be merged."""
    return (
        value.state is PairState.COPY
        and divergence.has_dirty_mismatch(target)
        and not _describe_unfit_for_image(target)
    )


def _name_mismatch_snapshot(replica: Replica) -> str:
    return f"mismatch-{replica.record.committed.epoch}"


def _has_mismatch_snapshot(replica: Replica, snapshots: ArraySnapshots) -> bool:
    """Return True if the snapshot was taken in the present epoch, so that no resync has changed the replica since."""
    name = _name_mismatch_snapshot(replica)
    records = snapshots.table.list_records(volume=replica.identity.volume_name)
    return any(each.name == name and each.state is SnapshotState.VALID for each in records)


def find_mismatch_snapshot_problem(replica: Replica, snapshots: ArraySnapshots) -> str:
    """Return the reason, other than space, why a repair would overwrite ``replica`` without a snapshot, or ""."""
    if not replica.record.mismatches or _describe_damage(replica):  # a damaged replica has no good data to keep
        return ""
    if _has_mismatch_snapshot(replica, snapshots):
        return ""
    try:
        snapshots.check_can_create(replica.identity.volume_name, _name_mismatch_snapshot(replica), SnapshotKind.USER)
    except UserError as error:
        return error.problem
    return _describe_unfit_for_image(replica)


class ResyncImages:
    """The resync images of ``replicas``. ``on_restored`` is called when a takeover's restore has finished."""

    def __init__(
        self,
        replicas: ReplicaGroup,
        snapshots: ArraySnapshots,
        tasks: BackgroundTasks,
        wait_for: WaitWithTimeout[Any],
        on_restored: Callable[[], None],
    ) -> None:
        self._replicas = replicas
        self._snapshots = snapshots
        self._tasks = tasks
        self._wait_for = wait_for
        self._lock = Lock()  # held from the choice of images until the records name them; taken after the write gates
        self._is_sweep_due = False
        self._mismatch_creations: dict[Replica, Task[int]] = {}
        self._restore = ImageRestore(replicas, snapshots, tasks, on_restored, self._start_sweep)

    def start(self, replica: Replica) -> None:
        """Resume the restore that a restart has interrupted, and delete the snapshots that no record names."""
        self._snapshots.table.on_invalidated[replica.identity.volume_name] = self._start_sweep
        if replica.record.image or self._list_snapshots(replica):
            self._start_sweep()
        self._restore.start([replica])

    def describe(self, replica: Replica) -> ImageStatus | None:
        """Return the status of the replica's image, or None if it neither has one nor has lost one."""
        record = replica.record
        snapshot = self._snapshots.table.find_record(record.image, replica.identity.volume_name)
        if snapshot is None or snapshot.state is not SnapshotState.VALID:
            problem = self._find_problem(record.image) or record.image_problem
            state = ImageState.LOST if record.is_restoring else ImageState.DROPPED
            return ImageStatus(state, problem=problem) if problem or record.is_restoring else None

        kept = int(snapshot.created_at), self._snapshots.get_used_bytes(snapshot)
        if not record.is_restoring:
            return ImageStatus(ImageState.RESTORABLE if self._is_needed(record.image) else ImageState.KEPT, *kept)

        progress = self._restore.progress.get(replica, RestoreProgress())
        state = ImageState.RESTORE_FAILED if progress.problem else ImageState.RESTORING
        return ImageStatus(state, *kept, progress.done_bytes, progress.total_bytes, progress.problem)

    def list_holders(self, number: int) -> list[Replica]:
        """Return the replicas whose records name the image ``number``."""
        return [replica for replica in self._replicas.values() if replica.record.image == number] if number else []

    def is_restorable(self, number: int) -> bool:
        """Return True if a forced takeover would restore the image: it is intact, and a holder is inconsistent."""
        return self._is_needed(number) and not self._find_problem(number)

    def is_restore_running(self, replica: Replica) -> bool:
        """Return True while a restore may write to the volume of ``replica``, whose pair must then not be changed."""
        return self._restore.is_running(replica)

    async def measure_room(self, replica: Replica) -> int:
        """Return the bytes that a resync can overwrite before ``replica`` loses its image.

        The result is UNLIMITED_BYTES if that is unknown, or if the replica has no consistent data to lose.
        """
        has_good_data = self.is_restorable(replica.record.image) or not _describe_unfit_for_image(replica)
        if not (has_good_data and replica.is_connected and replica.state in SUSPENDED_STATES):
            return UNLIMITED_BYTES

        async def measure() -> int:
            return await self._snapshots.measure_room(replica.identity.volume_name)

        return await self._query(measure(), _ROOM_QUERY_SECONDS, default=UNLIMITED_BYTES)

    async def _query[T](self, query: Coroutine[None, None, T], seconds: float, *, default: T) -> T:
        """Return the result of ``query``, or ``default`` if it fails or takes more than ``seconds``."""
        task = create_task(query)
        try:
            return cast(T, await self._wait_for(task, seconds))
        except TimeoutError, UserError, VolumeError:
            return default
        finally:
            task.cancel()

    def _find_problem(self, number: int) -> str:
        """Return the reason why the image ``number`` cannot be restored as a whole, or ""."""
        holders = self.list_holders(number)
        for replica in holders:
            snapshot = self._snapshots.table.find_record(number, replica.identity.volume_name)
            if snapshot is None:
                problem = "its snapshot was deleted"
            elif snapshot.lost:  # a takeover must not serve zeros for that region in silence
                problem = "the disk could not read a region before the resync overwrote it"
            else:
                is_valid = snapshot.state is SnapshotState.VALID
                problem = _describe_damage(replica) if is_valid else snapshot.problem
            if problem:
                return f"volume {replica.identity.volume_name}: {problem}" if len(holders) > 1 else problem
        return ""

    def _is_needed(self, number: int) -> bool:
        return any(is_partly_overwritten(each.record, each.identity.serial) for each in self.list_holders(number))

    def _list_snapshots(self, replica: Replica) -> list[SnapshotRecord]:
        records = self._snapshots.table.list_records(volume=replica.identity.volume_name)
        states = SnapshotState.VALID, SnapshotState.INVALID
        return [each for each in records if each.kind is SnapshotKind.RESYNC and each.state in states]

    # Commit of epochs

    async def commit(
        self, epochs: EpochsByPair, change: Callable[[RecordsByPair], RecordsByPair], pairs: Collection[str]
    ) -> None:
        """Save ``change``, which commits ``epochs`` to the records of ``pairs``, with the images that they need.

        An image is a snapshot of a resync's target, which a takeover can restore if the copy does not complete.

        The caller has closed the write gates of ``epochs``. Raises VolumeError only if the records cannot be saved.
        """
        targets: list[Replica] = []
        for name, value in epochs.items():
            replica = self._replicas[name]
            if needs_image(replica.record, value, replica.identity.serial):
                targets.append(replica)

        # A sweep deletes the images that no record names, so hold the lock until the new ones are recorded.
        async with self._lock:
            had_images = any(replica.record.image for replica in self._replicas.values())
            assigned = await self._release_unusable(targets)
            try:
                await self._take_snapshots(epochs, targets, assigned)
                resumed = {each.record.image for each in targets}
                change_with_images = partial(self._apply, epochs, change, resumed, assigned)
                await self._replicas.save(change_with_images, {*pairs, *assigned})
            finally:
                if had_images or assigned:
                    self._start_sweep()

        # Announce the regions that the resync will overwrite, so that snapshots can copy them in advance.
        for replica in targets:
            if (volume := self._snapshots.volumes.get(replica.identity.volume_name)) is not None:
                volume.chain.expect_writes(replica.dirty.bitmap.copy())
        self._restore.start([self._replicas[name] for name in epochs if name in self._replicas])

    async def _take_snapshots(self, epochs: EpochsByPair, targets: Sequence[Replica], assigned: _Assignments) -> None:
        """Take the missing images and the snapshots of mismatches, in parallel because the commit has one timeout."""
        is_claim = any(
            value.owner not in (None, self._replicas[name].record.committed.owner) for name, value in epochs.items()
        )
        seconds = QUORUM_IMAGE_TIMEOUT_SECONDS if is_claim else RESYNC_IMAGE_TIMEOUT_SECONDS

        images = self._take_missing(epochs, targets, assigned, seconds)
        # An operator's repair normally has its snapshot already. A commit cannot fail, so it continues without one.
        repaired = [target for target in targets if _overwrites_mismatch(target, epochs[target.identity.name])]
        if repaired:
            await gather_all([images, *(self.keep_mismatch(each, seconds) for each in repaired)])
        else:
            await images

    async def keep_mismatch(self, replica: Replica, seconds: float = RESYNC_IMAGE_TIMEOUT_SECONDS) -> bool:
        """Keep the data of ``replica`` in a snapshot until an operator deletes it. Return False if that fails.

        A damaged or inconsistent replica has no good data to keep, and needs no snapshot.
        """
        if _describe_unfit_for_image(replica) or _has_mismatch_snapshot(replica, self._snapshots):
            return True
        identity = replica.identity
        name = _name_mismatch_snapshot(replica)
        epoch = replica.record.committed.epoch

        def check_epoch() -> None:
            if replica.record.committed.epoch != epoch:  # a claim may have started a resync
                raise UserError("the pair has changed", fix="see pairvol status")

        # A claim can overtake a repair. Both need the same snapshot, so the later one waits for the earlier one's.
        if (running := self._mismatch_creations.get(replica)) is not None:
            with suppress(TimeoutError):
                await self._wait_for(create_task(wait([running])), seconds)
            return _has_mismatch_snapshot(replica, self._snapshots)

        creation = create_task(self._snapshots.create([identity.volume_name], identity.name, name, check=check_epoch))
        self._mismatch_creations[replica] = creation
        try:
            await self._wait_for(creation, seconds)
        except (TimeoutError, UserError, VolumeError) as error:
            cause = f"it took more than {seconds:g} s" if isinstance(error, TimeoutError) else error
            log.error("pair %s: cannot keep the mismatched data in snapshot %s: %s", identity.name, name, cause)
            return False
        finally:
            creation.cancel()
            del self._mismatch_creations[replica]

        log.warning(
            "pair %s: a resync is about to overwrite a mismatch; snapshot %s has the old data. Read it with pairvol"
            " snapshot export, and remove it with pairvol snapshot delete",
            identity.name,
            name,
        )
        return True

    def _apply(
        self,
        epochs: EpochsByPair,
        change: Callable[[RecordsByPair], RecordsByPair],
        resumed: Collection[int],
        assigned: _Assignments,
        before: RecordsByPair,
    ) -> RecordsByPair:
        """Return the records ``before`` after ``change``, with the images that they keep or are ``assigned``.

        ``resumed`` has the numbers of the images that this commit's resync targets still have from an earlier resync.
        """
        after = dict(change(before))
        for name in epochs:
            old = before[name]
            replica = self._replicas[name]
            if self._restore.is_running(replica):
                # An epoch that was adopted from the peer can arrive during a restore, which must keep its image.
                after[name] = replace(after[name], image=old.image, is_restoring=True)
            else:
                is_resumed = old.image in resumed
                after[name] = carry_image(old, after[name], replica.identity.serial, is_resynced_with_holder=is_resumed)
        return after | _assign(assigned, {**before, **after})

    async def _release_unusable(self, targets: Sequence[Replica]) -> _Assignments:
        """Return the changes that release those images of ``targets`` that are damaged or obsolete."""
        assigned: _Assignments = {}
        for number in sorted({each.record.image for each in targets if each.record.image}):
            if problem := self._find_problem(number):
                assigned |= self._drop(number, problem)
            elif not self._is_needed(number) and await self._has_changed(number, targets):
                assigned |= {each.identity.name: (0, "") for each in self.list_holders(number)}
        return assigned

    async def _has_changed(self, number: int, targets: Sequence[Replica]) -> bool:
        """Return True if one of the consistent ``targets`` is newer than its image ``number``, or may be."""
        volumes = [each.identity.volume_name for each in targets if each.record.image == number]

        async def has_changes() -> bool:
            return any([await self._snapshots.get_snapshots(volume).list_changes(number) for volume in volumes])

        return await self._query(has_changes(), _CHANGE_QUERY_SECONDS, default=True)

    async def _take_missing(
        self, epochs: EpochsByPair, targets: Sequence[Replica], assigned: _Assignments, seconds: float
    ) -> None:
        """Take images of the consistent ``targets`` that have none, and add the results to ``assigned``."""

        def lacks_image(replica: Replica) -> bool:
            # So far, ``assigned`` has only the pairs whose old image this commit releases.
            has_image = replica.record.image and replica.identity.name not in assigned
            return replica.role is not PairRole.SMPL and not has_image and not _describe_unfit_for_image(replica)

        def belongs_with(replica: Replica, target: Replica) -> bool:
            """Return True if ``replica`` is at the same point in time as ``target``, and so belongs in its image."""
            if (value := epochs.get(replica.identity.name)) is not None:
                return value.state is PairState.COPY or value.superseded == replica.identity.serial
            is_frozen = replica.is_fenced or (replica.role is PairRole.S_VOL and not replica.record.is_s_vol_writable)
            return is_frozen and was_suspended_with(replica.record, target.record)

        uncovered = list(filter(lacks_image, targets))

        # Members of the group share one image, so that a takeover restores them to one point in time.
        member_targets = [each for each in uncovered if each.is_member]
        candidates = filter(lacks_image, self._replicas.members)
        shared = [each for each in candidates if any(belongs_with(each, target) for target in member_targets)]
        # The quorum volume joins only an image of the whole group. Otherwise its restore would roll back some of the
        # data volumes and not the others.
        if len(shared) < len(self._replicas.members):
            shared = [each for each in shared if not each.identity.is_quorum]

        # Every other target gets its own image. That includes a pair that is joining the group, and fails over alone.
        images = [[each] for each in uncovered if each not in shared]
        if any(each in uncovered for each in shared):
            images.insert(0, shared)

        results = await self._take_all(images, seconds)
        for replicas, (number, problem) in zip(images, results, strict=True):
            # The number is 0 after a failure, which is recorded only for the targets.
            assigned |= {each.identity.name: (number, problem) for each in replicas if number or each in uncovered}
            if problem:
                _log_dropped(", ".join(each.identity.name for each in replicas), problem)

    async def _take_all(self, images: Sequence[Sequence[Replica]], seconds: float) -> list[tuple[int, str]]:
        """Take one image of each list of replicas, all within ``seconds``. Return the results of :meth:`_take`."""
        results = [(0, f"its creation took more than {seconds:g} s")] * len(images)

        async def take_in_turn() -> None:
            for index, replicas in enumerate(images):
                results[index] = await self._take(replicas)

        if images:
            task = create_task(take_in_turn())
            try:
                with suppress(TimeoutError):
                    await self._wait_for(task, seconds)
            finally:
                if not task.done():  # no record will name the remaining images
                    self._tasks.add(task)
                    task.add_done_callback(lambda _: None if task.cancelled() else self._start_sweep())
        return results.copy()

    async def _take(self, replicas: Sequence[Replica]) -> tuple[int, str]:
        """Take one image of ``replicas``. Return its number and "", or 0 and the reason for the failure."""
        identity = replicas[0].identity
        scope = self._replicas.name if len(replicas) > 1 else identity.name
        volumes = [each.identity.volume_name for each in replicas]
        try:
            return await self._snapshots.create(volumes, scope, RESYNC_IMAGE_NAME, SnapshotKind.RESYNC), ""
        except (UserError, VolumeError) as error:
            return 0, f"its creation failed: {error}"

    def _drop(self, number: int, problem: str) -> _Assignments:
        holders = self.list_holders(number)
        if self._is_needed(number):
            _log_dropped(", ".join(each.identity.name for each in holders), problem)
        return {
            each.identity.name: (0, problem if is_partly_overwritten(each.record, each.identity.serial) else "")
            for each in holders
        }

    # Release

    def on_saved(self) -> None:
        """Release the images that a change of the pair records has made obsolete or doubtful."""
        for number in self._list_numbers():
            if self._is_obsolete(number) or any(map(_describe_damage, self.list_holders(number))):
                self._start_sweep()

    def _list_numbers(self) -> list[int]:
        """Return the images that records name, except for those that are being restored."""
        replicas = self._replicas.values()
        running = {each.record.image for each in replicas if self._restore.is_running(each)}
        return sorted({each.record.image for each in replicas if each.record.image} - running)

    def _is_obsolete(self, number: int) -> bool:
        """Return True if all holders are in PAIR. The pair of an offline volume may be a holder too."""
        if any(each.state is not PairState.PAIR for each in self.list_holders(number)):
            return False
        known = {each.identity.volume_name for each in self._replicas.values()}
        return all(
            each.volume in known or each.state.is_deleted for each in self._snapshots.table.list_records(number=number)
        )

    def _start_sweep(self) -> None:
        if not self._is_sweep_due:
            self._is_sweep_due = True
            self._tasks.add(create_task(self._sweep()))

    async def _sweep(self) -> None:
        """Release the obsolete and the damaged images, and then delete the snapshots that no record names."""
        async with self._lock:
            self._is_sweep_due = False
            assigned: _Assignments = {}
            for number in self._list_numbers():
                problem = self._find_problem(number)
                if problem or self._is_obsolete(number):
                    assigned |= self._drop(number, problem)
            await self._replicas.save(partial(_assign, assigned), assigned)

            unnamed: dict[int, list[str]] = {}
            for replica in self._replicas.values():
                for snapshot in self._list_snapshots(replica):
                    if snapshot.number != replica.record.image:
                        unnamed.setdefault(snapshot.number, []).append(snapshot.volume)
            for number, volumes in unnamed.items():
                await self._snapshots.delete(number, wait=False, volumes=volumes)


def _assign(assigned: Mapping[str, tuple[int, str]], records: RecordsByPair) -> dict[str, PairRecord]:
    return {
        name: replace(records[name], image=number, image_problem=problem)
        for name, (number, problem) in assigned.items()
        if name in records
    }


def _log_dropped(pairs: str, problem: str) -> None:
    log.warning(
        "pair %s: resync image dropped: %s; this site has no consistent copy until a resync completes",
        pairs,
        problem,
    )
