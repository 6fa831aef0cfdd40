"""The persisted record of a SANITIZE or FORMAT UNIT: encoding, progress and overwrite patterns."""

import json
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation

operations = st.builds(
    MediumOperation,
    st.sampled_from(EraseMethod),
    st.integers(1, 1 << 60),
    st.binary(max_size=4096),
    st.integers(1, 31),
    st.booleans(),
    st.booleans(),
    st.integers(0, 1 << 60),
    st.booleans(),
)


@given(operations)
def test_operation_round_trips(operation: MediumOperation) -> None:
    assert MediumOperation.decode(operation.encode()) == operation


@pytest.mark.parametrize(
    "text",
    ["", "null", "[]", "{}", "7", json.dumps({"method": "WISH"}), '{"method": "format", "size_bytes": null}', "{" * 9],
)
def test_malformed_record_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a medium operation"):
        MediumOperation.decode(text)


@given(operations, st.integers(0, 1 << 66))
def test_progress_has_16_bits(operation: MediumOperation, done: int) -> None:
    assert 0 <= operation.progress(done) <= 0xFFFF


@given(st.binary(min_size=1, max_size=512), st.integers(1, 31))
def test_consecutive_passes_are_inverted_and_the_last_is_not(pattern: bytes, passes: int) -> None:
    operation = MediumOperation(EraseMethod.OVERWRITE, 4096, pattern, passes, invert=True)
    blocks = [operation.pattern_block(number, 512) for number in range(passes)]
    assert blocks[-1][: len(pattern)] == pattern and len(blocks[-1]) == 512
    for one, next_one in pairwise(blocks):
        assert all(a ^ b == 0xFF for a, b in zip(one, next_one, strict=True))
