"""The one flush of a long write that is replicated in pieces, so that it yields to other volumes. [C]

With FUA, each piece would wait for a flush of both disks. The pieces are cached instead, and both replicas are flushed
before the command gets GOOD. The command holds an exclusive lock of the logical unit on its range, so each write of
the P-VOL in that range is one of its pieces.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class LongWrite:
    """The byte range of one command, and whether any of it has been written."""

    start: int
    end: int
    has_pieces: bool = False


class CachedPieces:
    """The long writes of this array's hosts to one replica."""

    def __init__(self) -> None:
        self.in_flight: list[LongWrite] = []

    @contextmanager
    def caching(self, offset_bytes: int, length_bytes: int) -> Iterator[LongWrite]:
        """Let the writes to a byte range omit FUA during the block. The caller flushes them."""
        write = LongWrite(offset_bytes, offset_bytes + length_bytes)
        self.in_flight.append(write)
        try:
            yield write
        finally:
            self.in_flight.remove(write)

    def add_piece(self, offset_bytes: int) -> bool:
        """Return True if the write at ``offset_bytes`` is a piece, and then oblige its long write to flush."""
        for write in self.in_flight:
            if write.start <= offset_bytes < write.end:
                write.has_pieces = True
                return True
        return False
