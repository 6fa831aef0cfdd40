"""A logical unit that has nothing to say to a nexus but data: what lets a transport read and write by itself. [C]"""

from collections.abc import Callable
from typing import NamedTuple

from storage_model.volume import Buffer, VectoredVolume
from target.scsi.unit.io_statistics import IoStatistics
from target.scsi.unit.task import TaskBatch


class FastPathUnit(NamedTuple):
    """It holds until anything else is done; so whoever has one asks again before the next run of commands."""

    volume: VectoredVolume
    block_length: int
    block_count: int
    is_readable: bool
    """False: each read waits for the word of another array."""
    is_writable: bool
    mirror_batch: Callable[[int, Buffer, TaskBatch, bool], bool] | None
    """There is a copy elsewhere, for which writes wait: begins those of a run, from which byte on, and whether more
    follow at once. False: nothing was begun."""
    io_stats: IoStatistics | None = None
    """Counts what is done, if anybody wants to know."""
