"""Fast-path reads of a replica that wait for the local disk, for the peer's confirmation, or for both. [C]

A batch follows the steps of ``ConfirmedReads.read``, but its reads share one disk request and one confirmation, and
need no task. If the disk fails or the pair changes meanwhile, the reads are repeated on the general path.
"""

from asyncio import create_task, gather
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import starmap
from typing import NamedTuple, cast

from storage_model.pair.replica_state import ReadMode
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.forward_frames import MAX_CONFIRM_EXTENTS
from storage_model.volume import Buffer, NotStarted
from target.replication.data_path.atomic_writes import AtomicWrites
from target.replication.data_path.confirmed_reads import ConfirmedReads
from target.replication.replica.replica import Replica
from target.runtime.background_tasks import BackgroundTasks


class _Batch(NamedTuple):
    """The reads of one ``submit`` call, with the epoch, the pair state and the read mode in which they began."""

    extents: Sequence[tuple[int, int]]
    results: list[Buffer | None]
    done: Callable[[Sequence[Buffer] | Exception], None]
    began_in: tuple[int, PairState, ReadMode]


class ReadBatches:
    """``Volume.submit_reads`` for one replica. The ``read`` callback is the general read path."""

    def __init__(
        self,
        replica: Replica,
        confirmed_reads: ConfirmedReads,
        atomic_writes: AtomicWrites,
        read: Callable[[int, int], Awaitable[Buffer]],
    ) -> None:
        self._replica = replica
        self._confirmed_reads = confirmed_reads
        self._atomic_writes = atomic_writes
        self._read = read
        self._volume = replica.volume
        self._tasks = BackgroundTasks(f"pair {replica.identity.name}")

    def submit(self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]) -> bool:
        """Start the reads. Return False if they would have to wait for a write, a resync or a pair change."""
        if not self._volume.has_fast_path or len(extents) > MAX_CONFIRM_EXTENTS or not self._can_read(extents):
            return False

        # The reads run in a callback of their own, so that a stalled disk does not block the caller.
        batch = _Batch(extents, [], done, self._get_phase())
        self._replica.link.call_soon(partial(self._start, batch))
        return True

    def _can_read(self, extents: Sequence[tuple[int, int]]) -> bool:
        replica = self._replica
        if not (replica.current.confirms_reads or replica.current.can_read_locally):
            return False
        if replica.current.withheld and any(starmap(replica.current.is_withheld, extents)):
            return False
        if replica.watched_disk.is_stalled or not self._is_disk_readable():
            return False
        return not self._needs_range_lock() or replica.range_lock.is_free(extents)

    def _start(self, batch: _Batch) -> None:
        """Take what the cache has, under the disk watchdog. Only the rest goes to the disk."""
        if batch.began_in != self._get_phase() or not self._can_read(batch.extents):
            self._decline(batch)
            return

        watchdog = self._replica.watched_disk
        io = watchdog.begin_io(lambda _: self._retry(batch))
        batch.results.extend(starmap(self._volume.read_now, batch.extents))
        watchdog.end_io(io)
        if io.has_timed_out:
            return

        # After a miss, check again: the read may have blocked, and a write may have started meanwhile.
        missing = [index for index, data in enumerate(batch.results) if data is None]
        if not missing:
            self._confirm(batch)
        elif not (self._can_read(batch.extents) and self._read_uncached(batch, missing)):
            self._decline(batch)

    def _decline(self, batch: _Batch) -> None:
        """Have the reads repeated individually, so that none waits for another. A single read cannot be returned."""
        if len(batch.extents) > 1:
            batch.done(NotStarted("the reads must wait for the disk, a write or a pair change"))
        else:
            self._retry(batch)

    def _get_phase(self) -> tuple[int, PairState, ReadMode]:
        """Return what must not change during a read. The read mode alone can change and return within an epoch."""
        replica = self._replica
        return replica.record.committed.epoch, replica.state, replica.current.read

    def _is_disk_readable(self) -> bool:
        return not (self._replica.group.is_partitioned or self._volume.has_lost_writes or self._atomic_writes.is_in_use)

    def _needs_range_lock(self) -> bool:
        """Return True if the local replica can have data that the peer lacks, and that a takeover would discard."""
        return self._replica.is_failover_mirror and self._replica.role is PairRole.P_VOL

    def _read_uncached(self, batch: _Batch, missing: list[int]) -> bool:
        """Start to read the ``missing`` extents from the disk, under the range lock and the disk watchdog.

        ``missing`` has indexes into the batch. Return False if the reads could not be started.
        """
        watchdog = self._replica.watched_disk
        lock = self._replica.range_lock
        extents = [batch.extents[index] for index in missing]

        def finish(result: Sequence[Buffer] | Exception) -> None:
            lock.release(locked)
            self._on_disk_read(batch, missing, result)

        def on_read(result: Sequence[Buffer] | Exception) -> None:
            watchdog.end_io(io)
            if not io.has_timed_out:  # otherwise the watchdog has called finish
                finish(result)

        locked = list(dict.fromkeys(extents)) if self._needs_range_lock() else ()  # a duplicate would conflict
        if not self._volume.has_batch_io or not lock.try_acquire(locked):
            return False

        if not self._volume.submit_reads(extents, on_read):
            lock.release(locked)
            return False
        io = watchdog.begin_io(finish)
        return True

    def _on_disk_read(self, batch: _Batch, missing: list[int], result: Sequence[Buffer] | Exception) -> None:
        if batch.began_in != self._get_phase() or not self._is_disk_readable():
            self._retry(batch)
        elif isinstance(result, NotStarted):
            batch.done(result)
        elif isinstance(result, Exception):
            self._retry(batch)  # the general path repairs unreadable blocks from the peer
        else:
            for index, data in zip(missing, result, strict=True):
                batch.results[index] = data
            self._confirm(batch)

    def _confirm(self, batch: _Batch) -> None:
        """Complete a batch whose data has been read, once it is certain that the peer has not taken over."""
        replica = self._replica
        reads = self._confirmed_reads
        current = replica.current
        if current.can_read_locally or (current.can_read_by_lease and reads.is_covered_by_lease(batch.extents)):
            replica.link.call_soon(partial(self._on_confirmed, batch, True))
        else:
            reads.confirm(batch.extents, partial(self._on_confirmed, batch))

    def _on_confirmed(self, batch: _Batch, is_confirmed: bool) -> None:
        replica = self._replica
        if not is_confirmed:
            self._retry(batch)
        elif replica.current.withheld and any(starmap(replica.current.is_withheld, batch.extents)):
            self._decline(batch)  # the peer has reported a mismatch ahead of its confirmation
        else:
            batch.done(batch.results)  # type: ignore[arg-type]  # a cast would be one more call

    def _retry(self, batch: _Batch) -> None:
        self._tasks.add(create_task(self._read_on_general_path(batch)))

    async def _read_on_general_path(self, batch: _Batch) -> None:
        results = await gather(*[self._read(*extent) for extent in batch.extents], return_exceptions=True)
        error = next((result for result in results if isinstance(result, Exception)), None)
        self._replica.link.call_soon(partial(batch.done, error or cast(list[Buffer], results)))
