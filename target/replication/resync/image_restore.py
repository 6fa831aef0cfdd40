"""The restore of a resync image after a forced takeover. [C]

The takeover's epoch commits first, with ``PairRecord.is_restoring``, which keeps hosts out and resumes the restore
after a crash. The restore then runs in the background and holds no lock:

1. Check the side files of all holders, so that a damaged image changes no volume.
2. Durably mark the regions that differ from the image as out of sync. The peer has cleared their dirty bits.
3. Restore and flush the volumes.
4. Clear ``is_restoring`` and release the image, for all holders in one transaction.

After an error, the replicas stay inconsistent. Another takeover or a restart repeats the restore.
"""

import logging
from asyncio import create_task
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from storage_model.errors import UserError
from storage_model.pair.agreement import RecordsByPair
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.volume import VolumeError
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.runtime.background_tasks import BackgroundTasks
from target.snapshots.array_snapshots import ArraySnapshots

log = logging.getLogger("pairvol.pair")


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
    """The running and the failed restores of ``replicas``. ``on_restored`` is called after each successful one."""

    def __init__(
        self, replicas: ReplicaGroup, snapshots: ArraySnapshots, tasks: BackgroundTasks, on_restored: Callable[[], None]
    ) -> None:
        self._replicas = replicas
        self._snapshots = snapshots
        self._tasks = tasks
        self._on_restored = on_restored
        self.on_ended: Callable[[], None] = lambda: None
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
            log.error("pair %s: cannot restore the resync image: %s; see pairctl status", ", ".join(names), error)
        else:
            for replica in replicas:
                self.progress.pop(replica, None)
            self._update_pins()
            log.warning("pair %s: resync image restored; hosts must rescan, because the WWID is new", ", ".join(names))
            self._on_restored()
        self.on_ended()

    async def _restore(self, number: int, replicas: dict[Replica, RestoreProgress]) -> None:
        chains = {each: self._snapshots.get_snapshots(each.identity.volume_name) for each in replicas}
        for chain in chains.values():
            await chain.check_restore(number)
        for replica, chain in chains.items():
            changes = await chain.list_changes(number)
            replicas[replica].begin(sum(length for _, length in changes))
            await replica.dirty.merge(DirtyBitmap.from_ranges(replica.size_bytes, changes))
        for replica, chain in chains.items():
            await chain.restore(number, replicas[replica].advance)


def _as_restored(records: RecordsByPair) -> RecordsByPair:
    return {name: replace(each, image=0, image_problem="", is_restoring=False) for name, each in records.items()}
