"""The deletion of scheduled snapshots for space: one at a time, and the oldest in the file system first. [C]"""

import logging
from asyncio import Task, create_task, wait
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.snapshots.array_snapshots import ArraySnapshots

log = logging.getLogger("pairvol.snapshot")

MAX_WAIT_SECONDS = 10.0
"""How long hosts' writes wait for one deletion. It takes long only if an older snapshot needs much of its data."""
_RETRY_SECONDS = 0.1
"""The interval at which a waiting write tries again, because a deletion frees its space step by step."""


class Eviction:
    """The eviction of ``snapshots``. ``shares_space`` is True for two volumes with side files in one file system."""

    def __init__(
        self, snapshots: ArraySnapshots, clock: Callable[[], float], shares_space: Callable[[str, str], bool]
    ) -> None:
        self._snapshots = snapshots
        self._clock = clock
        self._shares_space = shares_space
        self._running: dict[Task[bool], tuple[str, float]] = {}  # with the volume that needs the space, and the start
        self.evicted: dict[str, SnapshotRecord] = {}
        """The snapshot that was evicted last, by scope. The scheduler takes the entries."""

    async def free_space(self, volume: str, missing_bytes: int) -> bool:
        """Free some space for the side files of ``volume``. Return False if that is futile, or takes too long."""
        # Join an eviction that is running in this file system, because it may free enough for both volumes.
        running = (task for task, (other, _) in self._running.items() if self._shares_space(volume, other))
        if (task := next(running, None)) is None:
            useful = self._list_useful(volume, missing_bytes)
            if (oldest := min(useful, key=lambda each: each.number, default=None)) is None:
                return False
            task = create_task(self._evict(oldest))
            self._running[task] = volume, self._clock()
            task.add_done_callback(self._running.pop)

        # Return before the deletion ends, so that the write retries with the space that is free by then.
        _, started_at = self._running[task]
        await wait([task], timeout=_RETRY_SECONDS)
        if task.done():
            return not task.cancelled() and task.result()
        return self._clock() < started_at + MAX_WAIT_SECONDS

    def count_evictable_bytes(self, volume: str) -> int:
        """Return the most space that :meth:`free_space` can free for ``volume``."""
        return sum(map(self._snapshots.get_used_bytes, self._list_candidates(volume)))

    def _list_useful(self, volume: str, missing_bytes: int) -> list[SnapshotRecord]:
        """Return the candidates whose deletion may free ``missing_bytes``, or else ends the copies of ``volume``."""
        candidates = list(self._list_candidates(volume))
        used_bytes: Counter[str] = Counter()  # by volume, because an empty snapshot takes over the data of newer ones
        for each in candidates:
            used_bytes[each.volume] += self._snapshots.get_used_bytes(each)
        if used_bytes.total() >= missing_bytes:
            return [each for each in candidates if used_bytes[each.volume]]

        # No eviction frees enough. The write then needs no copy only if all lasting snapshots of its volume can go.
        own = [each for each in self._snapshots.table.list_records(volume=volume) if each.is_usable]
        lasting = [each for each in own if not each.kind.is_temporary]
        return lasting if all(each in candidates for each in lasting) else []

    def _list_candidates(self, volume: str) -> Iterator[SnapshotRecord]:
        for snapshots in self._snapshots.table.list_snapshots(SnapshotKind.SCHEDULED).values():
            for records in filter(_is_unused, snapshots):
                valid = (each for each in records if each.state is SnapshotState.VALID)
                yield from (each for each in valid if self._shares_space(volume, each.volume))

    async def _evict(self, record: SnapshotRecord) -> bool:
        log.warning("snapshot %s of %s: deleting it, because snapshots have no space left", record.name, record.scope)
        try:
            await self._snapshots.delete(record.number)
        except (UserError, VolumeError) as error:
            log.error("snapshot %s of %s: cannot free its space: %s", record.name, record.scope, error)
            return False
        self.evicted[record.scope] = record
        return True


def _is_unused(records: Sequence[SnapshotRecord]) -> bool:
    return not any(each.export or each.restore for each in records)
