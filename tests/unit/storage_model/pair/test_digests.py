"""The digests of regions and blocks depend only on the data, not on how it is allocated or read."""

import pytest

from storage_model.pair.digests import BLOCK_BYTES, compute_digests, list_units
from storage_model.pair.dirty_bitmap import REGION_BYTES

DATA = b"d" * BLOCK_BYTES


@pytest.mark.parametrize("unit_bytes", [BLOCK_BYTES, REGION_BYTES])
def test_holes_and_written_zeros_have_the_same_digests(unit_bytes: int) -> None:
    dense = compute_digests([(0, DATA + bytes(BLOCK_BYTES) + DATA + bytes(2 * REGION_BYTES))], unit_bytes)
    assert dense == compute_digests([(0, DATA), (2 * BLOCK_BYTES, DATA)], unit_bytes)
    assert list(dense) == ([0] if unit_bytes == REGION_BYTES else [0, 2 * BLOCK_BYTES])


def test_digest_of_a_region_depends_on_the_position_and_every_byte_of_a_block() -> None:
    pieces = [*((at, DATA) for at in range(0, REGION_BYTES, BLOCK_BYTES)), (0, DATA[:-1] + b"e")]
    assert len({compute_digests([piece], REGION_BYTES)[0] for piece in pieces}) == len(pieces)


def test_short_last_block_has_a_digest() -> None:
    assert list_units([1], BLOCK_BYTES, REGION_BYTES + 512) == [REGION_BYTES]
    assert list(compute_digests([(REGION_BYTES, DATA[:512])], BLOCK_BYTES)) == [REGION_BYTES]
