"""The digests (checksums) by which a verify or a resync compares the replicas: SHA-256, truncated to 128 bits.

A region's digest covers the numbers and the data of those of its blocks that are not all zeros. A hole is therefore
equal to written zeros, and neither has to be hashed. With the SHA extensions of current CPUs, SHA-256 is twice as fast
as BLAKE2b.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import groupby

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import Buffer

BLOCK_BYTES = 4096
"""The smallest unit that is compared, and so the smallest that a resync copies."""
DIGEST_BYTES = 16
SPAN_REGIONS = 64
"""The number of regions (4 MiB) in a *span*. Spans are aligned, and a DIGEST request stays within one span."""
ZEROS = bytes(DIGEST_BYTES)
"""The digest of a region or block that is all zeros."""
UNREADABLE = b"\xff" * DIGEST_BYTES
"""The placeholder for the digest of a region or block with a medium error. It never compares equal."""

_ZERO_BLOCK = bytes(BLOCK_BYTES)


def compute_digests(pieces: Iterable[tuple[int, Buffer]], unit_bytes: int) -> dict[int, bytes]:
    """Return the digests of the regions or blocks (``unit_bytes``) that are not all zeros, by byte offset.

    ``pieces`` are (byte offset, data), ascending and aligned to blocks. Bytes between them count as zeros.
    """
    digests = {}
    for unit, group in groupby(_find_data_blocks(pieces), lambda block: block[0] // unit_bytes):
        blocks = list(group)
        block_numbers = ((offset % unit_bytes) // BLOCK_BYTES for offset, _ in blocks)
        mask = sum(1 << number for number in block_numbers)

        # Hash in one call, because each call releases the GIL and then has to wait for it.
        message = b"".join([mask.to_bytes(2, "big"), *(data for _, data in blocks)])
        digests[unit * unit_bytes] = sha256(message).digest()[:DIGEST_BYTES]
    return digests


def _find_data_blocks(pieces: Iterable[tuple[int, Buffer]]) -> Iterator[tuple[int, memoryview]]:
    for offset, data in pieces:
        view = memoryview(data)
        for at in range(0, len(view), BLOCK_BYTES):
            if not _ZERO_BLOCK.startswith(block := view[at : at + BLOCK_BYTES]):
                yield offset + at, block


def list_units(regions: Iterable[int], unit_bytes: int, size_bytes: int) -> list[int]:
    """Return the byte offsets of the regions or blocks (``unit_bytes``) in ``regions`` of a volume of that size."""
    return [
        offset
        for region in regions
        for offset in range(region * REGION_BYTES, min((region + 1) * REGION_BYTES, size_bytes), unit_bytes)
    ]


def find_differing(units: Sequence[int], local: bytes, peer: bytes) -> list[int]:
    """Return those of ``units`` whose digests differ. ``local`` and ``peer`` have one digest for each unit."""
    return [
        unit
        for unit, own, other in zip(units, _split(local), _split(peer), strict=True)
        if own != other or own == UNREADABLE
    ]


def find_unreadable(units: Sequence[int], local: bytes, peer: bytes) -> list[int]:
    """Return those of ``units`` that either replica cannot read."""
    return [unit for unit, *both in zip(units, _split(local), _split(peer), strict=True) if UNREADABLE in both]


def _split(digests: bytes) -> list[bytes]:
    return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]
