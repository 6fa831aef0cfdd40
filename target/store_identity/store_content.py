"""The content samples of a served store: their check when it opens, and their upkeep until it closes. [IO]

``content_samples`` has the rules. A store that fails the check is treated like one with another ID: it
stays untouched and its volume offline, until the original is back or an operator accepts or replaces it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from storage_model.volume import MediumFailure, VolumeError
from target.runtime.background_tasks import BackgroundTasks
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.content_record import ContentRecord
from target.state.metadata_store import MetadataStore
from target.store_identity.content_samples import Comparison, ContentSampler, compare_samples
from target.store_identity.file_attributes import read_samples_version, write_samples_version
from target.store_identity.interfaces import OpenStore
from target.volume import Volume
from target.volumes.durability.unflushed_writes import Range
from target.volumes.file_volume import FileVolume
from target.volumes.network.nbd_volume import NbdVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store

CLOSE_TIMEOUT_SECONDS = 2.0
"""How long a close waits for the samples of the last writes."""
SAVE_TIMEOUT_SECONDS = 1.0
"""How long writes wait for the state directory. A failed save is also repeated at this interval."""
MIN_SEARCH_PAUSE_SECONDS = 0.05
MAX_SEARCH_PAUSE_SECONDS = 5.0
"""While hosts write only zeros to a store without data, the pause between samplings grows up to this."""
MAX_REFILL_PAUSE_SECONDS = 60.0
"""The same limit while hosts keep overwriting all samples. It is higher, because each sampling then costs a flush."""


async def compare_current_samples(store: Volume, record: ContentRecord) -> Comparison:
    """Like ``compare_samples``, but drop the samples of an outdated record. Also raises StoreUnresponsive.

    Hosts have overwritten those while the state directory was stalled, or since the backup from which it was restored.
    """
    comparison = await compare_samples(store, record)
    if not (comparison.differing and isinstance(store, FileVolume)):
        return comparison
    version = await access_store(store.path, partial(read_samples_version, store.path))
    return Comparison(record.without(record.offsets)) if version > record.version else comparison


class StoreContent:
    """The samples of the volume ``name``, whose filter is ``volume``. ``backend.content`` must be set.

    Store :attr:`record` before the first write. A store whose samples have no data is sampled as soon as it is written.
    ``on_foreign_write`` is as for ``ContentSampler``.
    """

    def __init__(
        self,
        name: str,
        backend: OpenStore,
        volume: SnapshotVolume,
        metadata: MetadataStore,
        on_foreign_write: Callable[[], Awaitable[None]],
    ) -> None:
        assert backend.content is not None
        self._name = name
        self._store = backend.store
        self._volume = volume
        self._writer = _RecordWriter(name, backend, metadata)
        self.sampler = ContentSampler(self._store, backend.content, self._save, on_foreign_write, backend.check_handle)
        self._search = BackgroundTasks(f"volume {name}")
        self._pause_seconds = MIN_SEARCH_PAUSE_SECONDS

        self.is_outdated = False
        """True if the store was written since the last successful call of :meth:`update` began."""
        if isinstance(self._store, NbdVolume):
            self._store.check_content = self._check_reconnected
        volume.set_sampler(self.sampler)
        volume.watch_writes(self._on_written)

    @property
    def record(self) -> ContentRecord:
        return self.sampler.record

    async def _check_reconnected(self, export: Volume) -> None:
        """Raise VolumeError if an NBD server has come back with other data."""
        comparison = await compare_samples(export, self.record)
        if comparison.differing:
            state = "with older or other data" if comparison.has_read_data else "empty"
            raise MediumFailure(
                f"volume {self._name}: its NBD export has come back {state}; put the original back, or restart the"
                " array and see pairvol health"
            )

    async def _save(self, record: ContentRecord) -> None:
        if self._volume.sampler is None:  # the record may belong to a replacement by now
            return
        await self._writer.save(record)
        if record.is_depleted:
            self._volume.watch_writes(self._on_written)  # so that the waiting write starts a search

    def _on_written(self) -> None:
        self.is_outdated = True
        if self._volume.sampler is not None and not (self.record.has_data or self._search):
            self._search.add(asyncio.create_task(self._search_data()))

    async def _search_data(self) -> None:
        while self._volume.is_written and not self.record.has_data:
            await self._sample()
            limit_seconds = MAX_REFILL_PAUSE_SECONDS if self.record != ContentRecord() else MAX_SEARCH_PAUSE_SECONDS
            await asyncio.sleep(self._pause_seconds)
            self._pause_seconds = min(3 * self._pause_seconds, limit_seconds)

    async def update(self) -> None:
        """Take and store new samples. An idle store keeps its own, so that the next open sees a foreign change."""
        if self.record.has_data and not self._search:
            self._pause_seconds = MIN_SEARCH_PAUSE_SECONDS
        if self.is_outdated or not self.record.has_data:
            self.is_outdated = False
            await self._sample()

    async def _sample(self) -> None:
        self._volume.watch_writes(self._on_written)
        try:
            await self.sampler.update(self._list_recent_writes(), self._drain)
        except VolumeError:  # the previous samples stay valid, and a host's next write or flush reports a failed disk
            self.is_outdated = True

    async def _drain(self) -> None:
        if not await self._volume.try_drain() or self._store.is_stalled:
            raise MediumFailure("a blocked write or a restore could change a sample")

    def _list_recent_writes(self) -> list[Range]:
        """Return the latest writes, oldest first. Those on the fast path of a file do not pass the filter's code."""
        store = self._store
        return store.unflushed.list_latest() if isinstance(store, FileVolume) else list(self._volume.recent_writes)

    async def finish(self) -> None:
        """Sample the last writes before the store closes."""
        self._search.cancel()
        if self.is_outdated and self._volume.is_idle and not self._store.is_stalled:
            with suppress(VolumeError, TimeoutError):  # the close reports a failed disk
                await self._store.flush()  # it may take long, but the close would wait for it too
                async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                    await self._sample()
        await self._writer.wait(CLOSE_TIMEOUT_SECONDS)

    def stop(self) -> None:
        """End the upkeep, because the store is closed or replaced."""
        self._volume.set_sampler(None)
        self._search.cancel()
        self._writer.cancel()


class _RecordWriter:
    """Saves the samples of the volume ``name``, in the background while the state directory fails or stalls."""

    def __init__(self, name: str, backend: OpenStore, metadata: MetadataStore) -> None:
        self._backend = backend
        self._metadata = metadata
        self._tasks = BackgroundTasks(f"volume {name}")
        self._unsaved: ContentRecord | None = None
        self._version = 0
        self._is_overdue = False

    async def save(self, record: ContentRecord) -> None:
        """Durably store ``record``. Returns early if a save is overdue, because hosts must not depend on it."""
        self._version = max(self._version + 1, record.version + 1, time.time_ns())  # a record can start again at 0
        self._unsaved = replace(record, version=self._version)
        if not self._tasks:
            self._is_overdue = False
            self._tasks.add(asyncio.create_task(self._save_until_current()))
        if not self._is_overdue:
            await self.wait(SAVE_TIMEOUT_SECONDS)
            self._is_overdue = self._unsaved is not None
        await asyncio.create_task(self._write_version())  # a host's write may run without a task of its own

    async def _write_version(self) -> None:
        """Store the version in a regular file, durably if the state directory may lack it."""
        store = self._backend.store
        if isinstance(store, FileVolume) and not store.is_device:
            write = partial(
                write_samples_version, store.path, store.file.inode, self._version, is_durable=self._is_overdue
            )
            with suppress(OSError, StoreUnresponsive):  # an outdated record would then keep the volume offline
                await access_store(store.path, write, CHANGE_TIMEOUT_SECONDS)

    async def _save_until_current(self) -> None:
        while (record := self._unsaved) is not None:
            try:
                await self._metadata.save_contents({self._backend.volume_id: record})
            except VolumeError:  # the array reports a failed state directory
                await asyncio.sleep(SAVE_TIMEOUT_SECONDS)
                continue
            if self._unsaved is record:
                self._unsaved = None

    async def wait(self, timeout_seconds: float) -> None:
        """Wait until the latest record is stored, or the time is up."""
        if self._tasks:
            await asyncio.wait(list(self._tasks), timeout=timeout_seconds)

    def cancel(self) -> None:
        self._tasks.cancel()
