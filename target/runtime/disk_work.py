"""The kinds of disk I/O that have different timeouts."""

from enum import Enum, auto


class DiskWork(Enum):
    """The work for which a request waits."""

    READ = auto()
    CHANGE = auto()
    """A write or an unmap, which may contain a flush."""
    FLUSH = auto()
