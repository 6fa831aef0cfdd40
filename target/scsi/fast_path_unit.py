"""The device server's side of the fast path: batches of commands that bypass per-command dispatch. [C]"""

from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, MediumFailure, NotStarted, SpaceExhausted
from target.runtime.host_load import HostLoad
from target.runtime.io_counters import IoCounters
from target.scsi.check_condition import end_task
from target.scsi.unit.activity import ArrayActivity
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskBatch, TaskOutcome, Timing
from target.volume import Volume

_MEDIUM_ERRORS = MediumFailure, SpaceExhausted
_LENGTH = _DATA = itemgetter(1)  # of an extent, and of a write


class FastPathUnit:
    """A logical unit for which the admission checks of one nexus have passed.

    Any other activity may invalidate those checks, so the transport fetches a new instance for each receive.
    ``is_writable`` covers WRITE and SYNCHRONIZE CACHE. ``admits_writes`` returns whether that is still so.
    ``can_read_now`` and ``can_write_now`` are False if ``volume.readv_now`` and ``write_now`` are certain to fail.
    ``counters`` are those of the nexus's host.

    The ``submit`` methods start commands that cannot complete at once, and keep them in the task set until they end.
    They return False if the commands must take the general path.
    """

    __slots__ = (
        "_admits_writes",
        "_lu",
        "_nexus",
        "_peer_heartbeat",
        "activity",
        "admitted_writers",
        "block_count",
        "block_length",
        "can_read_now",
        "can_write_now",
        "counters",
        "host_load",
        "host_name",
        "is_writable",
        "max_transfer_bytes",
        "unit_activity",
        "volume",
    )

    def __init__(
        self,
        lu: LogicalUnit,
        nexus: ITNexus,
        volume: Volume,
        admits_writes: Callable[[], bool],
        activity: ArrayActivity,
        host_load: HostLoad,
        counters: IoCounters,
        *,
        is_writable: bool,
    ) -> None:
        self._lu = lu
        self._nexus = nexus
        self._admits_writes = admits_writes
        # The peer's heartbeat at the batch's arrival. If a retry is forwarded, the peer derives its age from this.
        self._peer_heartbeat = None if lu.pair is None else lu.pair.peer_heartbeat

        self.volume = volume
        self.block_length = lu.block_length
        self.block_count = lu.block_count
        self.max_transfer_bytes = lu.max_transfer_bytes
        self.is_writable = is_writable

        # The transport counts each run in these itself, because a method would add a call to every read and write.
        self.host_load = host_load
        self.activity = activity
        self.unit_activity = lu.activity
        self.admitted_writers = lu.host_results.admitted
        self.host_name = nexus.initiator_name
        self.counters = counters

        self.can_read_now, self.can_write_now = (True, True) if lu.pair is None else lu.pair.local_access

    def submit_reads(self, batch: TaskBatch, extents: Sequence[tuple[int, int]]) -> bool:
        """Start the READs of ``batch``. ``extents`` has the byte offset and length of each."""
        lu = self._lu
        timing = self.counters.reads, sum(map(_LENGTH, extents)), self.counters.clock()
        done = partial(self._on_batch_done, batch, timing)
        if lu.batch_volume is None or not lu.batch_volume.submit_reads(extents, done):
            return False
        lu.tasks.add_batch(batch)
        timing[0].waiting[batch] = timing[2]
        return True

    def submit_writes(self, batch: TaskBatch, writes: Sequence[tuple[int, Buffer]], *, fua: bool = False) -> bool:
        """Start the WRITEs of ``batch``. ``writes`` has byte offsets and data; adjacent commands may be merged."""
        lu = self._lu
        timing = self.counters.writes, sum(map(len, map(_DATA, writes))), self.counters.clock()
        if not lu.submit_writes(writes, partial(self._on_batch_done, batch, timing, is_write=True), fua=fua):
            return False
        lu.tasks.add_batch(batch)
        timing[0].waiting[batch] = timing[2]
        return True

    def submit_flush(self, batch: TaskBatch) -> bool:
        """Start one flush for the SYNCHRONIZE CACHE commands of ``batch``."""
        lu = self._lu
        if lu.batch_volume is None:
            return False

        timing = self.counters.flushes, 0, self.counters.clock()
        done = partial(self._on_batch_done, batch, timing, is_flush=True)
        if not lu.batch_volume.submit_flush(done):
            return False
        lu.tasks.add_batch(batch)
        timing[0].waiting[batch] = timing[2]
        return True

    def _on_batch_done(
        self,
        batch: TaskBatch,
        timing: Timing,
        result: Sequence[Buffer] | Exception | None,
        *,
        is_write: bool = False,
        is_flush: bool = False,
    ) -> None:
        """Complete a batch, which must be in the task set.

        ``result`` is the data of each read, None for successful writes and flushes, or the error of the whole batch.
        """
        lu = self._lu
        counters, length_bytes, since = timing
        del counters.waiting[batch]
        if isinstance(result, _MEDIUM_ERRORS) and batch.command_count > 1 and is_write and not self._admits_writes():
            # The host has lost write access, so a retry could end in RESERVATION CONFLICT. That status promises that
            # nothing was written, but some of these writes may have been applied.
            result = CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)

        # Retry the commands one by one if the batch never started, or to find out which command caused the error.
        if isinstance(result, Exception) and _must_retry(result, batch.command_count, is_flush=is_flush):
            tasks = lu.tasks.split_batch(batch)
            for task in tasks:
                task.peer_heartbeat = self._peer_heartbeat  # their age still counts from their arrival
            lu.tasks.mark_for_retry(tasks)
            batch.retry_individually()  # each retry is counted
            return

        counters.add(batch.command_count, length_bytes, since)
        if isinstance(result, Exception):
            batch.complete_each([end_task(lu, task, result) for task in lu.tasks.split_batch(batch)])
        elif lu.tasks.remove_batch(batch):
            batch.complete_all(result)
        else:  # the batch was split meanwhile, for example by an abort
            for task in batch.tasks:
                lu.tasks.remove(task)
            batch.complete_each(
                [None] * batch.command_count if result is None else [TaskOutcome(data_in=data) for data in result]
            )


def _must_retry(error: Exception, command_count: int, *, is_flush: bool) -> bool:
    """Return True if the commands of a batch that failed with ``error`` must be executed again individually.

    A medium error belongs to one of the commands, and only a retry shows which. A failed flush concerns all of them.
    """
    is_ambiguous = command_count > 1 and not is_flush and isinstance(error, _MEDIUM_ERRORS)
    return is_ambiguous or isinstance(error, NotStarted)
