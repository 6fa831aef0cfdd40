"""The ``Volume`` interface between the SCSI layer and storage, its optional extensions and its errors.

Every block store (memory, a file, a replica of a pair) is a ``Volume``, so filters can be stacked and the SCSI commands
are unaware of replication. Offsets and lengths are in bytes and are multiples of ``block_length``. The caller checks
them against ``size_bytes``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias, runtime_checkable

Buffer: TypeAlias = bytes | bytearray | memoryview
Writes: TypeAlias = Sequence[tuple[int, Buffer]]
"""A batch of writes: the byte offset and the data of each."""

UNMAP_PIECE_BYTES = 16 << 20
"""Maximum length of one piece of a split unmap, and of all pieces that a logical unit has in flight.

A disk must copy this much to a snapshot within a pair's timeouts.
"""
Pieces: TypeAlias = Sequence[tuple[int, int]]
"""Pieces of a split unmap, in ascending order: the first byte and the end (exclusive) of each."""


@dataclass(frozen=True, slots=True)
class FileRange:
    """A byte range of an open file. The receiver reads it or sends it without copying."""

    descriptor: int
    offset_bytes: int
    length_bytes: int

    def __len__(self) -> int:
        return self.length_bytes

    def subrange(self, start: int, end: int) -> "FileRange":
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

    def __init__(self, *args: object, missing_bytes: int = 1) -> None:
        super().__init__(*args)
        self.missing_bytes = missing_bytes
        """The least space that must be freed."""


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


class Volume(Protocol):
    """Random access to blocks. A completed write is visible to reads, and durable after a flush or with ``fua``."""

    @property
    def size_bytes(self) -> int: ...

    @property
    def block_length(self) -> int: ...

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer: ...

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None: ...

    async def flush(self) -> None: ...

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Deallocate the range. It reads as zeros afterwards."""
        ...

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        """Return adjacent extents from ``offset_bytes`` on: at least one, but possibly not the whole range."""
        ...

    async def close(self) -> None: ...


@runtime_checkable
class DirectVolume(Protocol):
    """A volume that can often read or write synchronously without blocking, so that a command needs no coroutine.

    If the disk blocks a call nevertheless, other event-loop callbacks run before it returns, as during an ``await``.
    A read then reports a miss.
    """

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Read synchronously. Return None if the read would block."""
        ...

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """Return the file range that holds the data, or None if the volume is not a file or a read would block.

        Use the range immediately. A zero-copy send transmits the file contents as of the time of transmission, which
        may include later writes.
        """
        ...

    def write_now(self, writes: Writes) -> bool:
        """Apply ``writes`` synchronously and in order, without FUA.

        Return False if a write would block or has failed. Any part of the data may then have been written, and the
        caller must repeat all writes with ``Volume.write``, which reports the error.
        """
        ...


@runtime_checkable
class VectoredVolume(DirectVolume, Protocol):
    """A ``DirectVolume`` with synchronous scatter reads, which serve commands for adjacent blocks in one operation."""

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        """Read consecutive bytes from ``offset_bytes`` into the buffers, in order.

        Returns False if the read would block or has failed. The buffer contents are then undefined.
        """
        ...


@runtime_checkable
class CachedVolume(Protocol):
    """A volume with a volatile write cache, which can lose unflushed writes when the backing store fails."""

    @property
    def has_lost_writes(self) -> bool:
        """True after cached writes may have been lost, until the data has been rewritten and flushed.

        While this is True, every ``flush`` and every write with ``fua`` raises ``MediumFailure``.
        """
        ...

    def clear_lost_writes(self) -> bool:
        """Reset :attr:`has_lost_writes`, so that flushes and FUA writes can succeed again.

        Return True if writes were lost, even if no flush has reported that yet. The caller must then either rewrite all
        data that may have been lost, including all unflushed writes, or no longer need that data.
        """
        ...


@runtime_checkable
class BatchVolume(Protocol):
    """A volume that completes batches of operations by callback, which is much cheaper than a coroutine for each.

    The methods never block. They return False, without side effects, if the caller must use the methods of ``Volume``
    instead. Otherwise ``done`` is called exactly once, from a later event-loop callback. An exception applies to the
    whole batch, of which any part may have been executed.
    """

    def submit_reads(
        self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]
    ) -> bool:
        """Start reads, given as (offset, length). ``done`` receives the data of each, or an exception."""
        ...

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Exception | None], None], *, fua: bool = False
    ) -> bool:
        """Start writes, given as (offset, data). The data must not change until ``done`` is called."""
        ...

    def submit_flush(self, done: Callable[[Exception | None], None]) -> bool:
        """Start a flush, which covers the writes that have completed before this call."""
        ...


@runtime_checkable
class ScannableVolume(Protocol):
    """A volume behind the page cache that reads many scattered blocks in one operation."""

    async def read_allocated(
        self, extents: Sequence[tuple[int, int]], *, is_uncached: bool
    ) -> Sequence[tuple[int, Buffer]]:
        """Return the offset and data of the allocated parts of the ascending ``extents`` (start, end), in whole pages.

        With ``is_uncached``, first drop the clean cached pages. After a failed writeback, they have data that the disk
        lacks and that no flush would write.
        """
        ...


@runtime_checkable
class AtomicVolume(Protocol):
    """A volume that supports all-or-nothing writes, even across a crash (SBC-4 4.29)."""

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Write ``data`` atomically and durably. After an error, crash or power loss, all or none of it is stored.

        The caller must exclude all other access to the range during the call.
        """
        ...

    async def erase_atomic_journal(self) -> None:
        """Overwrite the copies of data that atomic writes have left in the journal, for SANITIZE (SBC-3 4.11)."""
        ...


@runtime_checkable
class ZeroingVolume(Protocol):
    """A volume that can write zeros without being given them as data."""

    async def write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        """Write at most ``UNMAP_PIECE_BYTES`` of zeros. They take space, but ``block_status`` may report a hole."""
        ...


@runtime_checkable
class SlowStore(Protocol):
    """A backing store that may have to read or write a whole range in order to unmap it."""

    is_unmap_proportional: bool
    """True if the time of an unmap may grow with its length, as that of a write does."""


@runtime_checkable
class SlowUnmapVolume(Protocol):
    """A volume on which a long unmap can take many seconds, because of a snapshot or of a :class:`SlowStore`."""

    def is_unmap_slow(self, *, is_first_piece: bool) -> bool:
        """Return True if the next piece of a range may be slow, so that ``UNMAP_PIECE_BYTES`` limits it."""
        ...

    async def skip_holes(self, pieces: Pieces) -> Pieces:
        """Return some of the ``pieces`` that an unmap would not change. They count as unmapped by this call."""
        ...


@runtime_checkable
class EncryptingVolume(Protocol):
    """A volume that encrypts its data at rest."""

    async def replace_key(self) -> None:
        """Replace the encryption key durably, which makes all previously written data unrecoverable.

        The caller must exclude all other access to the volume during the call.
        """
        ...
