"""Sense data in both formats (SPC-4 4.5), with progress indications and EXTENDED COPY segment errors."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense import (
    AscAscq,
    CopyAborted,
    SegmentError,
    SenseData,
    SenseKey,
    decode_sense,
    encode_sense,
    to_sense_data,
)

ILLEGAL = st.builds(
    SenseData,
    st.just(int(SenseKey.ILLEGAL_REQUEST)),
    st.integers(0, 0xFFFF),
    st.none() | st.integers(0, 0xFFFFFFFF),
    st.integers(0, 0xFFFF),
    st.booleans(),
)
OTHERS = st.builds(
    SenseData,
    # COPY ABORTED always has a segment: see test_scsi_sense_specific.py.
    st.integers(0, 0xF).filter(lambda key: key not in (SenseKey.ILLEGAL_REQUEST, SenseKey.COPY_ABORTED)),
    st.integers(0, 0xFFFF),
    st.none() | st.integers(0, 0xFFFFFFFF),
)
SANITIZING = AscAscq.LOGICAL_UNIT_NOT_READY_SANITIZE_IN_PROGRESS
FORWARDED = encode_sense(SenseData(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED))


@given(ILLEGAL | OTHERS, st.booleans())
def test_decode_is_the_inverse_of_encode(sense, descriptor_format):
    assert decode_sense(encode_sense(sense, descriptor_format=descriptor_format)) == sense


def test_fixed_format_bytes():
    """SPC-4 table 53."""
    sense = SenseData(0x5, 0x2400, field_pointer=2)
    assert encode_sense(sense).hex() == "700005000000000a00000000240000c00002"
    assert encode_sense(SenseData(0xE, 0x1D00, 0x1234)).hex() == "f0000e000012340a000000001d0000000000"


def test_descriptor_format_bytes():
    """SPC-4 table 27, 31, 35."""
    sense = SenseData(0x5, 0x2600, 7, field_pointer=9, in_parameter_list=True)
    assert encode_sense(sense, descriptor_format=True).hex() == (
        "7205260000000014000a800000000000000000070206000080000900"
    )


def test_information_beyond_four_bytes_needs_descriptor_format():
    sense = SenseData(0x3, 0x1100, 1 << 40)
    assert decode_sense(encode_sense(sense)).information is None
    assert decode_sense(encode_sense(sense, descriptor_format=True)).information == 1 << 40


@given(st.binary(max_size=64))
def test_any_bytes_decode_or_are_refused(data):
    try:
        decode_sense(data)
    except ValueError:
        assert len(data) < 8 or data[0] & 0x7F not in range(0x70, 0x74)


def test_sense_is_formatted_in_hex_and_empty_data_is_rejected():
    assert str(SenseData(0x5, 0x2400)) == "5h 24h/00h"
    with pytest.raises(ValueError, match="not sense data"):
        decode_sense(b"")


def test_progress_in_fixed_format() -> None:
    """SPC-4 4.5.2.4.4: SKSV, then the progress indication."""
    data = encode_sense(to_sense_data(CheckCondition(SenseKey.NOT_READY, SANITIZING, progress=0x1234)))
    assert data[2] == 0x02 and data[12:14] == b"\x04\x1b"
    assert data[15:18] == b"\x80\x12\x34"


def test_progress_in_descriptor_format() -> None:
    data = encode_sense(SenseData(SenseKey.NOT_READY, SANITIZING, progress=0x1234), descriptor_format=True)
    assert data[8:] == b"\x02\x06\x00\x00\x80\x12\x34\x00"


@pytest.mark.parametrize("descriptor_format", [False, True])
@pytest.mark.parametrize(
    "sense",
    [
        SenseData(SenseKey.NOT_READY, SANITIZING, progress=0),
        SenseData(SenseKey.NOT_READY, SANITIZING, progress=0xFFFF),
        SenseData(SenseKey.COPY_ABORTED, AscAscq.UNREACHABLE_COPY_TARGET, segment=SegmentError(3)),
        SenseData(
            SenseKey.COPY_ABORTED,
            AscAscq.THIRD_PARTY_DEVICE_FAILURE,
            information=9,
            segment=SegmentError(0xFFFF, True, 0x18),
        ),
        SenseData(
            SenseKey.COPY_ABORTED,
            AscAscq.THIRD_PARTY_DEVICE_FAILURE,
            segment=SegmentError(1, False, 0x02, FORWARDED + b"\0\0"),
        ),
    ],
)
def test_progress_and_segment_errors_round_trip(sense: SenseData, descriptor_format: bool) -> None:
    assert decode_sense(encode_sense(sense, descriptor_format=descriptor_format)) == sense


def test_fixed_format_points_to_the_forwarded_sense_data() -> None:
    """SPC-4 6.4.3.3: byte 8 points to the source's status and sense data, byte 9 to the destination's."""
    at_source = CopyAborted(AscAscq.THIRD_PARTY_DEVICE_FAILURE, SegmentError(2, False, 0x02, FORWARDED))
    data = encode_sense(to_sense_data(at_source))
    assert data[8:12] == b"\x12\x00\x00\x02" and data[18] == 0x02 and data[19:] == FORWARDED
    assert data[7] == len(data) - 8
    at_destination = CopyAborted(AscAscq.THIRD_PARTY_DEVICE_FAILURE, SegmentError(2, True, 0x18))
    assert encode_sense(to_sense_data(at_destination))[8:12] == b"\x00\x12\x00\x02"
