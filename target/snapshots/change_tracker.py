"""Changed block tracking: the regions of a volume that may differ from one of its recovery points, the *base*.

The invariant is local: outside the tracked regions, the store equals the base. Every write passes the snapshot filter,
so a resync, a failover or a split brain cannot break it. Whatever changes the store in another way must end the
tracker. A backup then compares the whole volume by checksum, and logs the ``FullComparison`` that has caused it.

While the volume is served, the state is only in memory, so it costs hosts no I/O and cannot be stale after a crash.
A clean close saves it (``target.store_identity.closed_volumes``). The secondary site *inherits* its base from the
transfers of the primary site (``target.backup.data_path.peer_tracking``). The invariant then rests on equal replicas,
which silent damage can break. An inherited base therefore serves only one transfer, and the next one compares the whole
volume.
"""

from enum import Enum

from storage_model.formats import Stored, Unsigned
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.volume import Writes

_MAX_RECENT_REGIONS = 4096


class FullComparison(Enum):
    """The reason why a transfer compares all regions of a volume. The value is the text for the log."""

    UNTRACKED = "this site has not tracked its changes"
    STORE_CHANGED = "its store may have changed while it was not served"
    RESTORED = "it was restored"
    DATA_LOST = "its store has lost data"
    REPLICAS_DIFFER = "its replicas may have differed"
    NEW_PRIMARY = "this site has become the primary"
    BASE_MISSING = "the vault lacks the point since which changes were tracked"
    WEEKLY = "the last full comparison is a week old"


class TrackedPoint(Stored, frozen=True):
    """The volume with the shared name ``volume`` in the recovery point ``id``."""

    id: str
    volume: str
    size_bytes: Unsigned
    compared_at: float
    """The Unix time of the last full comparison that has led to this point."""
    is_inherited: bool = False
    """True if that comparison has read the peer's replica, and not the local one."""


class SavedTracker(Stored, frozen=True):
    """A ``ChangeTracker`` of a closed volume. The bitmap is compressed."""

    base: TrackedPoint
    changed: bytes


class ChangeTracker:
    """The regions that may differ from ``base``. As long as that is None, ``cause`` is the reason."""

    def __init__(self, cause: FullComparison = FullComparison.UNTRACKED) -> None:
        self.base: TrackedPoint | None = None
        self.cause = cause
        self._own_transfer = ""
        self._peer_transfer = ""  # at most one of the two has the checkpoint
        self._before_checkpoint = DirtyBitmap(0)
        self._after_checkpoint = DirtyBitmap(0)
        self._recent: set[int] = set()  # not in _after_checkpoint yet, because a set is several times as fast

    def record(self, offset_bytes: int, length_bytes: int) -> None:
        """Note a change before it starts."""
        self._after_checkpoint.set_each(DirtyBitmap.regions(offset_bytes, length_bytes))

    def record_writes(self, writes: Writes) -> None:
        """Like :meth:`record`, for a batch on the fast path."""
        recent = self._recent
        for offset, data in writes:
            if offset % REGION_BYTES + len(data) <= REGION_BYTES:
                recent.add(offset // REGION_BYTES)
            else:
                self.record(offset, len(data))
        if len(recent) > _MAX_RECENT_REGIONS:
            self._move_recent()

    def _move_recent(self) -> None:
        self._after_checkpoint.set_each(self._recent)
        self._recent.clear()

    def _drop_base(self, cause: FullComparison) -> None:
        self.base = None
        self.cause = cause
        self._own_transfer = ""

    def _set_checkpoint(self, *, own_transfer: str = "", peer_transfer: str = "") -> None:
        self._move_recent()
        self._before_checkpoint.union(self._after_checkpoint)
        self._after_checkpoint.clear_all()
        self._own_transfer = own_transfer
        self._peer_transfer = peer_transfer

    # The transfers of this site

    def checkpoint(self, transfer: str, size_bytes: int) -> DirtyBitmap:
        """Return the changes in the first ``size_bytes``. Call this at the snapshot point of ``transfer``."""
        self._set_checkpoint(own_transfer=transfer)
        changes = _merge(size_bytes, self._before_checkpoint)
        if self.base is not None:  # a store can grow by a range that has data
            changes.set_range(changes.regions(self.base.size_bytes, size_bytes - self.base.size_bytes))
        return changes

    def on_committed(self, point: TrackedPoint) -> None:
        """Make ``point`` the base, unless its transfer no longer has the checkpoint, or had an inherited base."""
        if point.id != self._own_transfer:
            return
        self._before_checkpoint.clear_all()
        if point.is_inherited:
            self._drop_base(FullComparison.NEW_PRIMARY)
        else:
            self.base = point

    @property
    def is_comparison_pending(self) -> bool:
        """True if the latest point of this site rests on an inherited base, so a full comparison must follow soon."""
        return self.base is None and self.cause is FullComparison.NEW_PRIMARY

    # The transfers of the peer

    def follow(self, transfer: str) -> None:
        """Set the checkpoint of the peer's ``transfer``, which has not taken its snapshot yet."""
        self._set_checkpoint(peer_transfer=transfer)

    def inherit(self, point: TrackedPoint, in_flight: DirtyBitmap) -> None:
        """Make the peer's ``point`` the base, unless its transfer no longer has the checkpoint.

        The replicas were equal at the snapshot point, except for ``in_flight``.
        """
        if point.id != self._peer_transfer:
            return
        self.base = point
        self._before_checkpoint = in_flight.copy()
        self._peer_transfer = ""

    def distrust_peer(self) -> None:
        """Drop whatever relies on equal replicas. A base that this site has compared itself stays valid."""
        self._peer_transfer = ""
        if self.base is not None and self.base.is_inherited:
            self._drop_base(FullComparison.REPLICAS_DIFFER)

    # A clean restart

    def save(self) -> SavedTracker | None:
        """Return the state to store after the last write, or None if there is no base."""
        if self.base is None:
            return None
        self._move_recent()
        size_bytes = self.base.size_bytes  # any range beyond it counts as changed
        changed = _merge(size_bytes, self._before_checkpoint, self._after_checkpoint)
        return SavedTracker(self.base, changed.compress())

    @classmethod
    def load(cls, saved: SavedTracker) -> ChangeTracker:
        """Continue after :meth:`save`, on a store that has not changed since. Raises ValueError."""
        tracker = cls()
        tracker.base = saved.base
        tracker._before_checkpoint = DirtyBitmap.decompress(saved.changed, saved.base.size_bytes)
        return tracker


def _merge(size_bytes: int, *bitmaps: DirtyBitmap) -> DirtyBitmap:
    """Return the regions in the first ``size_bytes`` that any of ``bitmaps`` has."""
    merged = DirtyBitmap(size_bytes)
    for each in bitmaps:
        each.copy().move_range(range(merged.region_count), merged)
    return merged
