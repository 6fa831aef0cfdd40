"""The flags and the payload of DIGEST.

The payload is a big-endian mask of 8 bytes. Its bit ``n`` selects the ``n``-th region of the span that starts at the
frame's ``offset_bytes``. The answer has the digests (``storage_model.pair.digests``) in ascending order.
"""

from collections.abc import Sequence
from enum import IntFlag

from storage_model.errors import RemoteProtocolError
from storage_model.pair.digests import BLOCK_BYTES, SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.protocol.link_frames import Frame

_MASK_BYTES = SPAN_REGIONS // 8


class DigestFlag(IntFlag):
    """Flags of DIGEST."""

    NONE = 0
    BLOCKS = 1
    """Return a digest for each 4 KiB block, not for each region."""
    RESYNC = 2
    """Equal data will not be copied. The answer is REFUSED if that is unsafe, and a medium error does not fail it."""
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
    first, mask = frame.offset_bytes // REGION_BYTES, int.from_bytes(frame.payload, "big")
    regions = [first + number for number in range(SPAN_REGIONS) if mask >> number & 1]
    if not regions or regions[-1] * REGION_BYTES >= size_bytes:
        raise RemoteProtocolError(f"DIGEST at offset {frame.offset_bytes} is empty or beyond the end of the volume", 0)
    return regions
