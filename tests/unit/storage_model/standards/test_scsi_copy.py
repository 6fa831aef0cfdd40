"""The parameter list of EXTENDED COPY: round trips, and the sense codes for malformed lists."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_copy import CopyRequest, Cscd, ListIdUsage, Segment, copy_status, parse_copy_request
from storage_model.standards.scsi_pages import Designator, DesignatorType
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from tests.support.scsi_codecs import encode_copy_request

cscds = st.builds(
    Cscd,
    st.builds(Designator, st.sampled_from([*DesignatorType]), st.binary(max_size=20)),
    st.integers(0, (1 << 24) - 1),
    st.booleans(),
    st.integers(0, 0x1F),
)
segments = st.builds(
    Segment,
    *[st.integers(0, 0xFFFF)] * 3,
    *[st.integers(0, (1 << 64) - 1)] * 2,
    st.booleans(),
)
requests = st.builds(
    CopyRequest,
    st.lists(cscds, max_size=4).map(tuple),
    st.lists(segments, max_size=4).map(tuple),
    st.integers(0, 255),
    st.sampled_from([ListIdUsage.HOLD, ListIdUsage.DISCARD]),
)
REFUSALS = {
    AscAscq.PARAMETER_LIST_LENGTH_ERROR,
    AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
    AscAscq.TOO_MANY_TARGET_DESCRIPTORS,
    AscAscq.TOO_MANY_SEGMENT_DESCRIPTORS,
    AscAscq.UNSUPPORTED_TARGET_DESCRIPTOR_TYPE_CODE,
    AscAscq.UNSUPPORTED_SEGMENT_DESCRIPTOR_TYPE_CODE,
    AscAscq.INLINE_DATA_LENGTH_EXCEEDED,
}


def assert_parsed_or_rejected(data: bytes) -> None:
    try:
        parse_copy_request(data)
    except CheckCondition as refused:
        error = refused
    else:
        return
    assert error.sense_key == SenseKey.ILLEGAL_REQUEST
    assert error.asc_ascq in REFUSALS
    assert error.field_pointer is None or error.field_pointer < len(data)


@given(requests)
def test_request_round_trips(request: CopyRequest) -> None:
    assert parse_copy_request(encode_copy_request(request)) == request


@given(requests, st.data())
def test_truncated_request_is_a_parameter_list_length_error(request: CopyRequest, data: st.DataObject) -> None:
    whole = encode_copy_request(request)
    with pytest.raises(CheckCondition) as caught:
        parse_copy_request(whole[: data.draw(st.integers(0, len(whole) - 1))])
    assert caught.value.asc_ascq == AscAscq.PARAMETER_LIST_LENGTH_ERROR


@given(st.binary(max_size=4096))
@example(b"")
def test_random_bytes_are_parsed_or_rejected(data: bytes) -> None:
    assert_parsed_or_rejected(data)


@given(requests, st.data())
def test_corrupted_request_is_parsed_or_rejected(request: CopyRequest, data: st.DataObject) -> None:
    whole = bytearray(encode_copy_request(request))
    for _ in range(data.draw(st.integers(1, 4))):
        whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 255))
    assert_parsed_or_rejected(bytes(whole))


@pytest.mark.parametrize(
    ("transferred", "units", "count"),
    [(0, 0, 0), (0xFFFFFFFF, 0, 0xFFFFFFFF), (1 << 32, 1, 1 << 22), (1 << 42, 2, 1 << 22), (1 << 52, 3, 1 << 22)],
)
def test_transfer_count_is_scaled_to_fit_32_bits(transferred: int, units: int, count: int) -> None:
    data = copy_status(1, 1, transferred)  # type: ignore[arg-type]
    assert (data[7], int.from_bytes(data[8:], "big")) == (units, count)
