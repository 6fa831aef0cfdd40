"""Changed block tracking at the secondary site, so that the first transfer after a failover is incremental. [C]

1. Before the snapshot of a transfer, the primary site has the peer set a checkpoint in its trackers, and waits for the
   reply. The peer then knows every change of its replicas from the snapshot point on.
2. At the snapshot point, the primary site checks that each pair is in sync, and lists its writes in flight. Outside
   those, the peer's replica equals the snapshot. No host waits for this step.
3. After the commit, the peer makes the new point its base, and keeps the writes in flight marked.

Nothing depends on the state of the pair after step 2. If a step fails, the peer keeps its older base and all changes
since. That base stays valid, because the vault reports the regions in which later points differ from it.
"""

from collections.abc import Sequence
from typing import Protocol

from storage_model.formats import Message, Request, Unsigned
from storage_model.pair.dirty_bitmap import DirtyBitmap
from target.snapshots.change_tracker import ChangeTracker, TrackedPoint

MAX_BITMAP_BYTES = 4 << 20
"""The limit for the compressed bitmaps of one request. A volume that exceeds its share waits for the next transfer.

Base64 adds a third, which leaves the request far below the largest frame of the link (``MAX_PAYLOAD_LENGTH``).
"""


class FollowRequest(Request, frozen=True):
    """The start of ``transfer``, which backs up ``pairs``."""

    transfer: str
    pairs: tuple[str, ...]


class Inheritance(Message, frozen=True):
    """One volume of a new recovery point. The bitmap is compressed, and as for ``ChangeTracker.inherit``."""

    pair: str
    size_bytes: Unsigned
    compared_at: float
    in_flight: bytes

    def apply(self, transfer: str, tracker: ChangeTracker) -> None:
        """Make the point of ``transfer`` the base of the peer's ``tracker``. Raises ValueError."""
        point = TrackedPoint(transfer, self.pair, self.size_bytes, self.compared_at, is_inherited=True)
        in_flight = DirtyBitmap.decompress(self.in_flight, self.size_bytes)
        tracker.inherit(point, in_flight)


class InheritRequest(Request, frozen=True):
    """The commit of ``transfer``, with the ``volumes`` whose replicas were in sync at its snapshot point."""

    transfer: str
    volumes: tuple[Inheritance, ...]


class PeerTrackers(Protocol):
    """The trackers of the secondary site, as the primary site reaches them. Pairs have the names of their volumes."""

    def list_in_flight(self, pair: str) -> Sequence[tuple[int, int]] | None:
        """Return the offset and length of the byte ranges outside which the replicas are equal now.

        Return None if the volume is not replicated, or if that is not certain.
        """
        ...

    async def follow(self, request: FollowRequest) -> None:
        """Return when the peer has set its checkpoints. Raises UserError."""
        ...

    async def inherit(self, request: InheritRequest) -> None:
        """Return when the peer has its new bases. Raises UserError."""
        ...
