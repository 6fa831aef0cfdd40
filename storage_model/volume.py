"""The Volume port: what the SCSI side needs of storage, and the errors storage may answer with.

Everything that holds blocks (memory, a file, a replicated half of a pair) is a Volume, so that filters stack: the
SCSI block commands do not know whether a write crosses a link. Offsets and lengths are in bytes and always a multiple
of ``block_length``; the caller has checked them against ``size_bytes``.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias, TypeVar, runtime_checkable

Buffer: TypeAlias = bytes | bytearray | memoryview
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FileRange:
    """Data that lies in a file: whoever wants it reads it from there, or has the kernel send it from there."""

    descriptor: int
    offset_bytes: int
    length_bytes: int

    def __len__(self) -> int:
        return self.length_bytes

    def subrange(self, start: int, end: int) -> "FileRange":
        """The bytes from ``start`` to before ``end`` of it."""
        return FileRange(self.descriptor, self.offset_bytes + start, end - start)


class VolumeError(Exception):
    """Base of what a Volume raises; the device server turns each into its sense code."""


class MediumFailure(VolumeError):
    """The medium failed: MEDIUM ERROR. ``offset_bytes`` is where, when it is known: it becomes the LBA in the sense."""

    def __init__(self, *args: object, offset_bytes: int | None = None) -> None:
        super().__init__(*args)
        self.offset_bytes = offset_bytes


class SpaceExhausted(VolumeError):
    """The backing store is full: DATA PROTECT, SPACE ALLOCATION FAILED WRITE PROTECT (27h/07h)."""


class ReplicationRefused(VolumeError):
    """A write that the fence level does not allow to go unmirrored: DATA PROTECT / WRITE PROTECTED (27h/00h)."""


class InTransition(VolumeError):
    """The write may be possible again in a moment, as the link comes back: NOT READY (04h/0Ah), which hosts retry."""


class InStandby(VolumeError):
    """Another array serves the volume now: NOT READY (04h/0Bh), at which multipath software turns to that one."""


class NotStarted(VolumeError):
    """Nothing was done, and this way it cannot be: the command has to be carried out by itself."""


class NotReady(VolumeError):
    """The data exists but cannot be had now (a region lives only at an unreachable peer): NOT READY (04h/00h)."""


@dataclass(frozen=True, slots=True)
class Extent:
    """A run of bytes that is either allocated (``mapped``) or a hole that reads as zeros."""

    offset_bytes: int
    length_bytes: int
    is_mapped: bool


class Volume(Protocol):
    """Random access to blocks. A write is visible to the next read when it returns; durable after flush or ``fua``."""

    @property
    def size_bytes(self) -> int: ...

    @property
    def block_length(self) -> int: ...

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer: ...

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None: ...

    async def flush(self) -> None: ...

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range a hole; it reads as zeros afterwards."""
        ...

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]: ...

    async def close(self) -> None: ...


@runtime_checkable
class DirectVolume(Protocol):
    """A volume that can often read or write without waiting: then a command needs no coroutine at all."""

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Read like ``read``, but at once; None: it would have to wait."""
        ...

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """Where the data can be read without waiting, to be used at once; None: it would have to wait, or is no file.

        Who sends it from there sends what the file has when it leaves, which may be later than now.
        """
        ...

    def can_write_now(self, offset_bytes: int, data: Buffer) -> bool:
        """False: it would have to wait."""
        ...

    def write_now(self, offset_bytes: int, data: Buffer) -> None:
        """Write like ``write`` without ``fua``, right after :meth:`can_write_now` has said that it can."""
        ...


@runtime_checkable
class VectoredVolume(Protocol):
    """A volume that takes many commands for neighbouring blocks as one operation."""

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        """Read from there on, into one place after the other. False: it would have to wait, or something is wrong.

        The places have anything in them then.
        """
        ...

    def writev_now(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        """Write the parts, one behind the other. False: as with :meth:`readv_now`; some may have been written."""
        ...


@runtime_checkable
class CachedVolume(Protocol):
    """A volume whose medium can fail to keep what was written and not flushed."""

    @property
    def has_lost_writes(self) -> bool:
        """True after such a failure, until all that may be lost has been written anew and flushed.

        Meanwhile ``flush`` and a write with ``fua`` raise MediumFailure, whoever asks.
        """
        ...

    def clear_lost_writes(self) -> None:
        """The caller knows what may be lost until now, also what nobody has flushed since, and has it written anew; or
        nobody wants it any more."""
        ...


@runtime_checkable
class MirroredVolume(Protocol):
    """A volume of which there is a copy elsewhere, which is often all that a write has to wait for."""

    @property
    def is_mirroring(self) -> bool | None:
        """True: writes go to the copy, too; False: there is none; None: what a write has to do is a longer story."""
        ...

    @property
    def can_read_locally(self) -> bool:
        """False while each read has to be confirmed elsewhere."""
        ...

    def submit_read(self, offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]) -> Awaitable[T] | None:
        """Read like ``read``. None: nothing was begun.

        The caller awaits what is returned, at once and to its end. It gives what ``result`` makes of the data, or
        raises CheckCondition or VolumeError.
        """
        ...

    def submit_write(
        self, offset_bytes: int, data: Buffer, result: T, commands: int = 1, *, more: bool = False
    ) -> Awaitable[T] | None:
        """Write like ``write`` without ``fua``: every read finds the data from now on. None: nothing was begun.

        ``data`` may be those of several ``commands``. ``more``: other writes follow at once.

        The caller awaits what is returned, at once and to its end. It gives ``result``, so that a command needs no
        coroutine of its own, or raises CheckCondition or VolumeError.
        """
        ...


@runtime_checkable
class CallbackVolume(Protocol):
    """A volume of which each read and write waits for one answer of a server, and needs no coroutine for that.

    ``done`` is called once, by a later callback of the event loop. False: nothing was begun.
    """

    def begin_read(self, offset_bytes: int, length_bytes: int, done: Callable[[Buffer | Exception], None]) -> bool:
        """Read like ``read``."""
        ...

    def begin_write(self, offset_bytes: int, data: Buffer, done: Callable[[Exception | None], None]) -> bool:
        """Write like ``write`` with ``fua``."""
        ...


@runtime_checkable
class AtomicVolume(Protocol):
    """A volume that can also write all or nothing (SBC-4 4.29): whatever ends it, no mixture is ever found there."""

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        """Durable on return. After an error, or the loss of power or of the process, all of ``data`` is there or none.

        The caller keeps every other access to the range out meanwhile.
        """
        ...

    async def erase_atomic_journal(self) -> None:
        """Overwrite what past atomic writes left outside the blocks of the volume (SBC-3 4.11: SANITIZE)."""
        ...


@runtime_checkable
class EncryptingVolume(Protocol):
    """A volume whose medium holds its data encrypted."""

    async def replace_key(self) -> None:
        """Another key for all that is written from now on; what was written before cannot be read by anybody again.

        Durable on return. The caller keeps every other access out meanwhile.
        """
        ...
