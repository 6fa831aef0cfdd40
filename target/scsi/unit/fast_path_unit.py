"""The LU state that a transport needs to execute READ and WRITE without the device server. [C]"""

from collections.abc import Callable
from dataclasses import dataclass

from storage_model.volume import Buffer, VectoredVolume
from target.scsi.unit.io_statistics import IoStatistics
from target.scsi.unit.task import TaskBatch


@dataclass(slots=True)
class FastPathUnit:
    """A snapshot of a logical unit for which the admission checks of one nexus have passed.

    Any other activity may invalidate the snapshot, so the transport fetches a new one for each batch of commands.
    """

    volume: VectoredVolume
    block_length: int
    block_count: int
    is_readable: bool
    """Whether the fast path may serve reads. False if the peer array must confirm that each read is current."""
    is_writable: bool
    mirror_batch: Callable[[int, Buffer, TaskBatch, bool], bool] | None
    """A function that starts a batch of replicated writes, or None if writes are not replicated.

    The arguments are the byte offset, the data, the batch, and whether more writes follow immediately. Returns False if
    the writes were not started.
    """
    io_stats: IoStatistics | None = None
    """The I/O counters to update, or None if statistics are off."""
