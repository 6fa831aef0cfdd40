"""The device server's side of the fast path: batches of commands that bypass per-command dispatch. [C]"""

from collections.abc import Callable, Sequence
from functools import partial

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, MediumFailure, NotStarted, SpaceExhausted, VectoredVolume
from target.scsi.check_condition import end_task
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskBatch, TaskOutcome

_MEDIUM_ERRORS = MediumFailure, SpaceExhausted


class FastPathUnit:
    """A logical unit for which the admission checks of one nexus have passed.

    Any other activity may invalidate those checks, so the transport fetches a new instance for each receive.
    ``is_writable`` covers WRITE and SYNCHRONIZE CACHE. ``admits_writes`` returns whether that is still so.

    The ``submit`` methods start commands that cannot complete at once, and keep them in the task set until they end.
    They return False if the commands must take the general path.
    """

    __slots__ = (
        "_admits_writes",
        "_lu",
        "block_count",
        "block_length",
        "io_stats",
        "is_writable",
        "is_write_through",
        "volume",
    )

    def __init__(
        self, lu: LogicalUnit, volume: VectoredVolume, admits_writes: Callable[[], bool], *, is_writable: bool
    ) -> None:
        self._lu = lu
        self._admits_writes = admits_writes
        self.volume = volume
        self.block_length = lu.block_length
        self.block_count = lu.block_count
        self.is_writable = is_writable
        self.is_write_through = lu.is_write_through
        self.io_stats = lu.io_stats

    @property
    def can_read_now(self) -> bool:
        """False if it is certain that ``volume.readv_now`` would fail."""
        return self._lu.pair is None or not self._lu.pair.confirms_reads

    def submit_reads(self, batch: TaskBatch, extents: Sequence[tuple[int, int]]) -> bool:
        """Start the READs of ``batch``. ``extents`` has the byte offset and length of each."""
        lu = self._lu
        if lu.batch_volume is None or not lu.batch_volume.submit_reads(extents, _make_callback(lu, batch)):
            return False
        lu.tasks.add_batch(batch)
        if lu.io_stats is not None:
            lu.io_stats.begin(batch, len(batch), sum([length for _, length in extents]), writes=False)
        return True

    def submit_writes(self, batch: TaskBatch, writes: Sequence[tuple[int, Buffer]], *, fua: bool = False) -> bool:
        """Start the WRITEs of ``batch``. ``writes`` has byte offsets and data; adjacent commands may be merged."""
        lu = self._lu
        if not lu.submit_writes(writes, _make_callback(lu, batch, admits_writes=self._admits_writes), fua=fua):
            return False
        lu.tasks.add_batch(batch)
        if lu.io_stats is not None:
            lu.io_stats.begin(batch, len(batch), sum([len(data) for _, data in writes]), writes=True)
        return True

    def submit_flush(self, batch: TaskBatch) -> bool:
        """Start one flush for the SYNCHRONIZE CACHE commands of ``batch``."""
        lu = self._lu
        if lu.batch_volume is None or not lu.batch_volume.submit_flush(_make_callback(lu, batch, is_flush=True)):
            return False
        lu.tasks.add_batch(batch)
        return True


def _make_callback(
    lu: LogicalUnit, batch: TaskBatch, *, is_flush: bool = False, admits_writes: Callable[[], bool] | None = None
) -> Callable[[Sequence[Buffer] | Exception | None], None]:
    """Return a ``done`` callback for ``BatchVolume`` that completes ``batch``, which must be in the task set."""
    return partial(
        _on_batch_done, lu, batch, None if lu.pair is None else lu.pair.peer_heartbeat, is_flush, admits_writes
    )


def _on_batch_done(
    lu: LogicalUnit,
    batch: TaskBatch,
    heartbeat: int | None,
    is_flush: bool,
    admits_writes: Callable[[], bool] | None,
    result: Sequence[Buffer] | Exception | None,
) -> None:
    """Complete a batch. ``heartbeat`` was the peer's latest when it began, and dates commands that are retried."""
    if isinstance(result, _MEDIUM_ERRORS) and len(batch) > 1 and admits_writes and not admits_writes():
        # The writes may have been applied, but a RESERVATION CONFLICT for their retry would deny that.
        result = CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
    if isinstance(result, Exception) and _must_retry(result, len(batch), is_flush=is_flush):
        if lu.io_stats is not None:
            lu.io_stats.discard(batch)  # each retry is counted
        tasks = lu.tasks.split_batch(batch)
        for task in tasks:
            task.peer_heartbeat = heartbeat
        lu.tasks.mark_for_retry(tasks)
        batch.retry_individually()
        return
    if lu.io_stats is not None:
        lu.io_stats.end(batch)
    if isinstance(result, Exception):
        batch.complete_each([end_task(lu, task, result) for task in lu.tasks.split_batch(batch)])
    elif lu.tasks.remove_batch(batch):
        batch.complete_all(result)
    else:
        for task in batch.tasks:
            lu.tasks.remove(task)
        batch.complete_each([None] * len(batch) if result is None else [TaskOutcome(data_in=data) for data in result])


def _must_retry(error: Exception, command_count: int, *, is_flush: bool) -> bool:
    """Return True if the commands of a batch that failed with ``error`` must be executed again individually.

    A medium error belongs to one of the commands, and only a retry shows which. A failed flush concerns all of them.
    """
    is_ambiguous = command_count > 1 and not is_flush and isinstance(error, _MEDIUM_ERRORS)
    return is_ambiguous or isinstance(error, NotStarted)
