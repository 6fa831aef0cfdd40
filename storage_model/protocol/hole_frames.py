"""Payloads of HOLES and of its answer. Both are lists of big-endian byte offsets, 8 bytes each.

The request has one: the end of the range, which may be too long for the header's length field. The answer has the start
and the end of each hole, and then the offset up to which the volume was examined.
"""

import struct
from collections.abc import Sequence
from itertools import pairwise

from storage_model.errors import RemoteProtocolError
from storage_model.pair.extents import Extents, merge_extents
from storage_model.volume import Buffer


def encode_holes(holes: Extents, end: int) -> bytes:
    """Encode the ``holes`` of a range that ends at ``end``. A request has no holes."""
    offsets = [*(offset for hole in holes for offset in hole), end]
    return struct.pack(f"!{len(offsets)}Q", *offsets)


def decode_holes(payload: Buffer, start: int, limit: int) -> tuple[Extents, int]:
    """Return the holes and the end of a range that must lie from ``start`` to ``limit``. Raises RemoteProtocolError."""
    offsets: Sequence[int] = struct.unpack(f"!{len(payload) // 8}Q", payload) if len(payload) % 16 == 8 else ()
    if not offsets or offsets[-1] <= start or any(low > high for low, high in pairwise([start, *offsets, limit])):
        raise RemoteProtocolError(f"HOLES: the offsets do not ascend from {start} to at most {limit}", 0)
    return merge_extents(zip(offsets[:-1:2], offsets[1::2], strict=True)), offsets[-1]
