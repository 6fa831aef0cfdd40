"""The values and errors of block I/O, which volumes (``target.volume``) and the wire formats share."""

from collections.abc import Sequence
from dataclasses import dataclass

type Buffer = bytes | bytearray | memoryview
type Writes = Sequence[tuple[int, Buffer]]
"""A batch of writes: the byte offset and the data of each."""

UNMAP_PIECE_BYTES = 16 << 20
"""Maximum length of one piece of a split unmap, and of all pieces that a logical unit has in flight.

A disk must copy this much to a snapshot within a pair's timeouts.
"""
ZERO_CHUNK_BYTES = 1 << 20
"""The most zeros that are written as data in one operation."""
MAX_STATUS_EXTENTS = 4096
"""The default limit of a query of allocation. The caller continues a truncated result from its end."""
type Pieces = Sequence[tuple[int, int]]
"""Pieces of a split unmap, in ascending order: the first byte and the end (exclusive) of each."""


@dataclass(frozen=True, slots=True)
class FileRange:
    """A byte range of an open file. The receiver reads it or sends it without copying."""

    descriptor: int
    offset_bytes: int
    length_bytes: int

    def __len__(self) -> int:
        return self.length_bytes

    def subrange(self, start: int, end: int) -> FileRange:
        """Return the part from ``start`` to ``end`` (exclusive), both relative to the start of this range."""
        return FileRange(self.descriptor, self.offset_bytes + start, end - start)


class VolumeError(Exception):
    """Base class of volume errors. The device server maps each subclass to a sense code."""


class MediumFailure(VolumeError):
    """An I/O error of the backing store, reported as MEDIUM ERROR. ``offset_bytes``, if known, gives the failed LBA."""

    def __init__(self, *args: object, offset_bytes: int | None = None) -> None:
        super().__init__(*args)
        self.offset_bytes = offset_bytes


class SpaceExhausted(VolumeError):
    """The backing store is full. Reported as DATA PROTECT, space allocation failed write protect (7/27/07)."""


class ReplicationRefused(VolumeError):
    """The fence level forbids a write that cannot be replicated.

    Reported as DATA PROTECT, write protected (7/27/00).
    """


class InTransition(VolumeError):
    """A temporary failure, such as a link flap. Reported as NOT READY, ALUA transition (2/04/0A), which hosts retry."""


class HoldTimedOut(InTransition):
    """A tiebreak is still undecided, so the peer may be serving the volume. Reported as NOT READY (2/04/0C)."""


class InStandby(VolumeError):
    """Another array serves the volume. Reported as NOT READY, standby (2/04/0B), so that multipath changes paths."""


class OutcomeUnknown(VolumeError):
    """A command that must not be repeated may or may not have taken effect. The host's connection is dropped."""


class NotStarted(VolumeError):
    """A batch was not executed. Each of its commands must be retried individually."""


class NotReady(VolumeError):
    """The data is temporarily unavailable, for example because only an unreachable peer has the region.

    Reported as NOT READY, cause not reportable (2/04/00).
    """


@dataclass(frozen=True, slots=True)
class Extent:
    """A byte range that is either allocated (``is_mapped``) or a hole that reads as zeros."""

    offset_bytes: int
    length_bytes: int
    is_mapped: bool
