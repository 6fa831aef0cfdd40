"""Payloads of the frames that a copy or a verify uses: COPY_REPORT, DIGEST and HOLES."""

import struct
from collections.abc import Sequence
from enum import IntEnum, IntFlag
from itertools import pairwise

from msgspec.structs import force_setattr

from storage_model.errors import RemoteProtocolError
from storage_model.formats import Uint32, Unsigned, required
from storage_model.pair.digests import BLOCK_BYTES, SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents, check_extents, merge_extents
from storage_model.protocol.link_frames import Frame, Payload
from storage_model.volume import Buffer

_MASK_BYTES = SPAN_REGIONS // 8


class CopyReport(Payload, frozen=True):
    """The sender's knowledge of the differences between the replicas."""

    label = "the peer's copy report"

    regions_left: Uint32
    """The number of regions that are out of sync. Only the P-VOL's array tracks them."""
    unreadable: Extents = required(())
    """The blocks that the running copy has skipped, because its source cannot read them."""
    mismatches: Extents = required(())
    """The regions in which a verify has found different data."""
    bytes_per_second: Unsigned = 0
    """The speed of the running copy."""
    has_busy_hosts: bool = False
    """True if the S-VOL's array needs the running copy to yield to its hosts."""
    regions_done: Uint32 | None = None
    """The number of regions that the running copy has brought in sync, without skipped holes."""
    changed_stores: tuple[str, ...] = ()
    """As in ``PairRecord``."""

    def validate(self) -> None:
        force_setattr(self, "unreadable", check_extents(self.unreadable))
        force_setattr(self, "mismatches", check_extents(self.mismatches))


class StoreReport(IntEnum):
    """The offset field of the answer to DIGEST: whether the sender's store may have had a foreign write."""

    UNKNOWN = 0
    """The sender has the previous release."""
    UNCHANGED = 1
    CHANGED = 2


class DigestFlag(IntFlag):
    """Flags of DIGEST.

    The payload is a big-endian mask of 8 bytes. Its bit ``n`` selects the ``n``-th region of the span that starts at
    the frame's ``offset_bytes``. The answer has the digests (``storage_model.pair.digests``) in ascending order.
    """

    NONE = 0
    BLOCKS = 1
    """Return a digest for each 4 KiB block, not for each region."""
    RESYNC = 2
    """Equal data will not be copied. The answer is REFUSED if that is unsafe."""
    UNCACHED = 4
    """If the receiver is the target of the resync, it must read from its disk and not from its page cache."""

    @property
    def unit_bytes(self) -> int:
        """The number of bytes that one digest covers."""
        return BLOCK_BYTES if DigestFlag.BLOCKS in self else REGION_BYTES


def encode_regions(regions: Sequence[int]) -> tuple[int, bytes]:
    """Return the byte offset and the payload of a request for ``regions``, which must be in one span."""
    first = regions[0] - regions[0] % SPAN_REGIONS
    return first * REGION_BYTES, sum(1 << region - first for region in regions).to_bytes(_MASK_BYTES, "big")


def decode_regions(frame: Frame, size_bytes: int) -> list[int]:
    """Return the regions that a request selects in a volume of ``size_bytes``. Raises RemoteProtocolError."""
    if len(frame.payload) != _MASK_BYTES or frame.offset_bytes % (SPAN_REGIONS * REGION_BYTES):
        raise RemoteProtocolError(f"DIGEST at offset {frame.offset_bytes} does not select regions of a span", 0)
    first = frame.offset_bytes // REGION_BYTES
    mask = int.from_bytes(frame.payload, "big")
    regions = [first + number for number in range(SPAN_REGIONS) if mask >> number & 1]
    if not regions or regions[-1] * REGION_BYTES >= size_bytes:
        raise RemoteProtocolError(f"DIGEST at offset {frame.offset_bytes} is empty or beyond the end of the volume", 0)
    return regions


def encode_holes(holes: Extents, end: int) -> bytes:
    """Encode the ``holes`` of a range that ends at ``end``. A request has no holes."""
    offsets = [*(offset for hole in holes for offset in hole), end]
    return struct.pack(f"!{len(offsets)}Q", *offsets)


def decode_holes(payload: Buffer, start: int, limit: int) -> tuple[Extents, int]:
    """Return the holes and the end of a range that must lie from ``start`` to ``limit``. Raises RemoteProtocolError.

    The payload is a list of 8-byte offsets. The request has one: the end of the range, which may be too long for the
    header's length field. The answer has the start and the end of each hole, and then the offset up to which the volume
    was examined.
    """
    has_odd_count = len(payload) % 16 == 8
    offsets: Sequence[int] = struct.unpack(f"!{len(payload) // 8}Q", payload) if has_odd_count else ()
    if not offsets or offsets[-1] <= start or any(low > high for low, high in pairwise([start, *offsets, limit])):
        raise RemoteProtocolError(f"HOLES: the offsets do not ascend from {start} to at most {limit}", 0)
    return merge_extents(zip(offsets[:-1:2], offsets[1::2], strict=True)), offsets[-1]
