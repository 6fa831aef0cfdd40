"""The content samples of a served store: their check when it opens, and their upkeep until it closes. [IO]

``target.volumes.content_samples`` has the rules. A store that fails the check is treated like one with another ID: it
stays untouched and its volume offline, until the original is back or an operator accepts or replaces it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.snapshot import SnapshotState
from storage_model.volume import MediumFailure, Volume, VolumeError
from target.array.backends import Backend, is_stalled
from target.runtime.background_tasks import BackgroundTasks
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.chain import SnapshotChain
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import MetadataStore
from target.volumes.content_samples import Comparison, ContentRecord, ContentSampler, compare_samples
from target.volumes.file_volume import FileVolume
from target.volumes.nbd_volume import NbdVolume
from target.volumes.unflushed_writes import Range

log = logging.getLogger("pairvol.array")

CLOSE_TIMEOUT_SECONDS = 2.0
"""How long a close waits for the samples. Without them, the next open can check only as much as after a crash."""
MIN_SEARCH_PAUSE_SECONDS = 0.05
MAX_SEARCH_PAUSE_SECONDS = 5.0
"""While hosts write only zeros to a store without data, the pause between samplings doubles up to this."""


async def is_emptied(store: Volume, comparison: Comparison) -> bool:
    """Return True if neither the samples of ``store`` nor its other blocks have data any more. Raises VolumeError."""
    if not comparison.is_zeroed:
        return False
    from target.replication.resync.data_scan import has_data  # see import_deferred_modules

    with suppress(MediumFailure):  # a bad block is no hole
        return not await has_data(store)
    return False


def contradicts_snapshots(backend: Backend, volume: SnapshotVolume, snapshots: ArraySnapshots, name: str) -> bool:
    """Return True if a sample has changed in a region that, according to the snapshots, was not written."""
    comparison = backend.content
    chain = volume.chain
    if comparison is None or not isinstance(chain, SnapshotChain):
        return False
    earlier = [each for each in _list_valid(snapshots, name) if each <= comparison.record.snapshot]
    return bool(earlier) and not all(chain.may_be_written(earlier[-1], offset) for offset in comparison.differing)


def _list_valid(snapshots: ArraySnapshots, name: str) -> list[int]:
    """Return the numbers of the valid snapshots of the volume ``name`` that outlast a restart, oldest first."""
    records = snapshots.table.list_records(volume=name)
    return [each.number for each in records if each.state is SnapshotState.VALID and not each.kind.is_temporary]


class StoreContent:
    """The samples of the volume ``name``, whose filter is ``volume``. ``backend.content`` must be set.

    Store :attr:`record` before the first write. A store without data is sampled as soon as it is written.
    ``on_emptied`` is as for ``ContentSampler``.
    """

    def __init__(
        self,
        name: str,
        backend: Backend,
        volume: SnapshotVolume,
        snapshots: ArraySnapshots,
        metadata: MetadataStore,
        on_emptied: Callable[[Sequence[int]], Awaitable[None]],
    ) -> None:
        assert backend.content is not None
        self._name = name
        self._store = backend.store
        self._volume_id = backend.volume_id
        self._volume = volume
        self._snapshots = snapshots
        self._metadata = metadata
        opened = replace(backend.content.record, is_closed=False, snapshot=0)  # the number could be used again
        self.sampler = ContentSampler(self._store, opened, self._save, on_emptied)
        self._search = BackgroundTasks(f"volume {name}")
        self.is_outdated = False
        """True if the store was written since the last call of :meth:`update` began."""
        self._changes = 0
        self._sampled_changes: int | None = None
        """The value of ``_changes`` for which the record is known to be exact."""
        if isinstance(self._store, NbdVolume):
            self._store.check_content = self._check_reconnected
        volume.zeroing = self.sampler.zeroing
        volume.watch_writes(self._on_written)

    @property
    def record(self) -> ContentRecord:
        return self.sampler.record

    @property
    def _is_exact(self) -> bool:
        """True if the array has not written since it took the samples. New ones could only hide a foreign change."""
        return self._sampled_changes == self._changes and self.record.has_data

    async def _check_reconnected(self, export: Volume) -> None:
        """Raise VolumeError if an NBD server has come back with an empty export. Hosts may have written any sample."""
        comparison = await compare_samples(export, self.record)
        if comparison.is_wiped or await is_emptied(export, comparison):
            raise MediumFailure(
                f"volume {self._name}: its NBD export has come back empty; put the original back, or restart the array"
                " and see pairvol health"
            )

    def _on_written(self) -> None:
        self.is_outdated = True
        self._changes += 1
        if not (self.record.has_data or self._search):
            self._search.add(asyncio.create_task(self._search_data()))

    async def _search_data(self) -> None:
        pause_seconds = MIN_SEARCH_PAUSE_SECONDS
        while self._volume.is_written and not self.record.has_data:
            self._volume.watch_writes(self._on_written)
            await self._sample()
            await asyncio.sleep(pause_seconds)
            pause_seconds = min(2 * pause_seconds, MAX_SEARCH_PAUSE_SECONDS)

    async def update(self) -> None:
        """Take and store the samples. After an error, the previous ones stay valid."""
        self.is_outdated = False
        self._volume.watch_writes(self._on_written)
        changes = self._changes if self._volume.is_idle else None  # a blocked write may end unnoticed
        if await self._sample():
            self._sampled_changes = changes

    async def _sample(self) -> bool:
        """Return True if all samples were renewed."""
        newest = max(_list_valid(self._snapshots, self._name), default=0)
        with suppress(VolumeError):  # the next write or flush of a host reports it
            if not self._is_exact:
                return await self.sampler.update(self._list_recent_writes(), newest, self._store.flush)
            await self.sampler.confirm(newest)
        return False

    def _list_recent_writes(self) -> list[Range]:
        """Return the latest writes, oldest first. Those on the fast path of a file do not pass the filter's code."""
        store = self._store
        return store.unflushed.list_latest() if isinstance(store, FileVolume) else list(self._volume.recent_writes)

    def stop(self) -> None:
        """End the upkeep, because the store is closed or replaced."""
        self._volume.watch_writes(lambda: None)
        self._search.cancel()

    async def read_final(self) -> ContentRecord | None:
        """Stop, and return the record to save once the store has closed without error, or None if there is none."""
        self.stop()
        if is_stalled(self._store) or not self._volume.is_idle:
            return None
        if self._is_exact:
            return replace(self.record, is_closed=True, snapshot=0)
        with suppress(VolumeError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                samples, is_complete = await self.sampler.read(self._list_recent_writes())
                return replace(self.record, samples=samples, is_closed=True, snapshot=0) if is_complete else None
        return None

    async def save_final(self, record: ContentRecord | None) -> None:
        """Store the result of :meth:`read_final`, unless an abandoned command has written the store since."""
        try:
            if record is not None and record.samples and self._volume.is_idle and not self._volume.is_written:
                await self._save(record)
        except VolumeError as error:
            log.warning("volume %s: %s; the next start cannot detect older data in its store", self._name, error)

    async def _save(self, record: ContentRecord) -> None:
        await self._metadata.save_contents({self._volume_id: record})
