"""The interfaces between ``ArraySnapshots``, the snapshots of one volume, and their storage. [C]"""

from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, Extent, MediumFailure, Writes
from target.volume import Volume
from target.volumes.durability.unflushed_writes import Range

type Invalidate = Callable[[Collection[int], str], Awaitable[None]]
"""A function that records, with a reason, that a volume's snapshots with these numbers are lost.

It raises ``VolumeError`` if that record is not durable.
"""


type ReadFromPeer = Callable[[int, int], Awaitable[Buffer | None]]
"""A function that returns a range (offset, length) of the volume from its peer, or None unless that is equal."""


async def assume_alive() -> None:
    """Check a volume that has no handle which could die."""


async def read_from_nowhere(offset_bytes: int, length_bytes: int) -> None:
    """The ``ReadFromPeer`` of a local volume."""


class RegionLost(MediumFailure):
    """One region of a snapshot cannot be read, because the volume has or had a bad block there."""


class SnapshotLost(MediumFailure):
    """The snapshot that is being read is invalid or has been deleted, or has released that region."""


class SnapshotCatalog(Protocol):
    """The durable list of all snapshots of an array."""

    def load_snapshots(self) -> list[SnapshotRecord]: ...

    async def save_snapshots(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        """Apply both lists in one transaction. A record's key is its volume and number. Raises ``VolumeError``."""
        ...


class SideFileStore(Protocol):
    """The storage for the side files of one volume, by snapshot number. The coroutines raise ``VolumeError``.

    The overlay of a snapshot's writable export has the negated number.
    """

    async def list_numbers(self) -> Collection[int]: ...

    async def create(self, number: int, size_bytes: int) -> Volume:
        """Create a sparse file that reads as zeros, with 512-byte blocks. Its existence is durable on return."""
        ...

    async def open(self, number: int) -> Volume: ...

    async def delete(self, number: int) -> None:
        """Durably delete a file, which may be open or absent, and what :meth:`discard` has left of it."""
        ...

    async def discard(self, number: int) -> None:
        """Like :meth:`delete`, for a snapshot that the catalog still lists as valid.

        After a crash, the store knows that this file was given up, and is not merely unavailable.
        """
        ...

    async def check_space(self, length_bytes: int, *, is_low_priority: bool = False) -> None:
        """Raise ``SpaceExhausted`` if storing this much would use the space that is reserved for other data.

        Data of low priority, such as an overlay or a copy ahead, leaves twice that reserve, so that it cannot make the
        copy for a write fail.
        """
        ...


class ExportOverlay(Protocol):
    """A snapshot with the writes to its export. The methods are those of ``Volume``."""

    @property
    def used_bytes(self) -> int: ...

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer: ...
    async def block_status(self, offset_bytes: int, length_bytes: int, limit: int) -> Sequence[Extent]: ...
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None: ...
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None: ...
    async def flush(self) -> None: ...
    def unacknowledged(self, extents: Sequence[tuple[int, int]]) -> AbstractContextManager[None]: ...


class ExportOverlays(Protocol):
    """The overlays of one volume, by snapshot number. ``target.snapshots.overlay.Overlays`` implements this."""

    def get(self, number: int) -> ExportOverlay | None: ...
    async def create(self, record: SnapshotRecord) -> None: ...
    async def delete(self, number: int) -> None: ...


class VolumeSnapshots(Protocol):
    """The snapshots of one volume, as ``ArraySnapshots`` controls them. The coroutines raise ``VolumeError``.

    ``target.snapshots.chain.SnapshotChain`` implements this by copy-before-write.
    """

    on_changed: Callable[[], None]
    """Called when :attr:`is_empty` may have changed."""
    read_from_peer: ReadFromPeer
    """The source for the bad blocks of the volume, which its pair sets."""
    is_pinned: bool
    """True while a takeover needs the resync image, which is then not dropped to make space for other writes."""

    @property
    def overlays(self) -> ExportOverlays:
        """The overlays of the writable exports. They are opened, closed and invalidated with their snapshots."""
        ...

    @property
    def is_empty(self) -> bool:
        """True if writes need no check."""
        ...

    def is_preserved(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if the range may be overwritten now."""
        ...

    async def preserve(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Save the data that the snapshots need of ranges, given as (offset, length), so that they may be written."""
        ...

    def expect_writes(self, regions: DirtyBitmap) -> None:
        """Note that a resync will overwrite some or all of ``regions`` in ascending order. This is only a hint."""
        ...

    def note_write(self, offset_bytes: int, length_bytes: int, *, is_unmap: bool = False) -> None:
        """Note that a range is about to change, and start to copy ahead if the writer is sequential.

        A second call for the same write has no effect.
        """
        ...

    def note_preserved_writes(self, writes: Writes) -> None:
        """Like :meth:`note_write`, but faster, for ``writes`` whose ranges are preserved."""
        ...

    def release(self, number: int, regions: DirtyBitmap) -> None:
        """Stop preserving ``regions`` for a TRANSFER snapshot. Reading them from it may then raise ``SnapshotLost``."""
        ...

    async def open(self, records: Sequence[SnapshotRecord], invalidate: Invalidate) -> None:
        """Load the existing snapshots, oldest first, before the volume is written. Invalidate the damaged ones.

        One that cannot be read is not damaged: this raises ``VolumeError`` then, and deletes nothing.
        """
        ...

    async def prepare(self, record: SnapshotRecord, *, is_replacement: bool = False) -> None:
        """Do the slow part of creating a snapshot, while writes continue. :meth:`remove` undoes it.

        ``is_replacement`` is True if the retention deletes another one next. Its bitmap may then borrow the reserve.
        """
        ...

    def activate(self, number: int) -> Coroutine[None, None, None] | None:
        """Make the present contents the prepared snapshot. No write is in flight.

        Storage that cannot do this at once returns a coroutine, which must limit its own duration, because the writes
        to this volume stay paused until it ends.
        """
        ...

    async def measure_merge(self, number: int) -> int:
        """Return the free space in bytes that :meth:`merge` needs while it runs."""
        ...

    async def merge(self, number: int) -> None:
        """Make all other snapshots independent of this one."""
        ...

    async def remove(self, number: int) -> None:
        """Free the storage of a snapshot, if it has any. It was merged, is invalid, or was never activated."""
        ...

    async def invalidate(self, number: int, reason: str) -> None:
        """Discard a snapshot at once, together with those that depend on it."""
        ...

    async def list_unrecorded(self) -> list[str]:
        """Return the names of the snapshots of the volume that other arrays have taken."""
        ...

    async def erase_unrecorded(self) -> None:
        """Delete the snapshots of the volume that are not in this array's catalog, for a SANITIZE."""
        ...

    async def read(self, number: int, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read from a snapshot. Raises ``SnapshotLost`` or ``RegionLost``."""
        ...

    async def block_status(self, number: int, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        """Return extents of a snapshot, as ``Volume.block_status`` does. Zeros may be reported as mapped."""
        ...

    async def list_changes(self, number: int) -> list[tuple[int, int]]:
        """Return the offset and length in bytes of ascending ranges, outside which the volume equals the snapshot.

        If the volume has grown since, the added part is a range of its own.
        """
        ...

    async def check_restore(self, number: int) -> None:
        """Check that the snapshot is undamaged, and that this kind of volume can be restored."""
        ...

    async def restore(
        self, number: int, on_progress: Callable[[int], None], marker_offset_bytes: int | None = None
    ) -> None:
        """Durably roll the volume back, while nothing else writes to it. Repeating this is harmless.

        ``on_progress`` receives the number of bytes of each step. The block at ``marker_offset_bytes`` is written last.
        Lost regions become zeros.
        """
        ...

    def get_used_bytes(self, number: int) -> int: ...

    async def close(self) -> None: ...


class SampleGuard(Protocol):
    """The content samples of a store, each of which must be dropped before its block changes."""

    def is_free(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if a range can be changed without :meth:`release`."""
        ...

    def are_free(self, writes: Writes) -> bool:
        """Return True if each write :meth:`is_free`."""
        ...

    async def release(self, ranges: Sequence[Range]) -> None:
        """Durably drop the samples in ``ranges``. Raises VolumeError."""
        ...
