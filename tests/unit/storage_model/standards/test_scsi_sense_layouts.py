"""The layouts of sense data, against bytes that sg_decode_sense of sg3_utils 1.46 decodes to the same values.

Two fields have another source. COMMAND-SPECIFIC INFORMATION in fixed format, which that program does not show, follows
SPC-4 6.4.3.3. SENSE DATA SOURCE follows FreeBSD's ``scsi_all.h`` and older releases of sg3_utils, in which 1 is the
copy source and 2 the destination; release 1.46 shows both as destinations.
"""

import pytest

from storage_model.standards.scsi_sense import SegmentError, SenseData, decode_sense, encode_sense

WRITE_PROTECTED = bytes.fromhex("72 07 2700 000000 00")
CASES = {  # the sense data, its fixed format, and its descriptor format
    "information": (
        SenseData(0x3, 0x1100, information=0x01020304),
        "f0 00 03 01020304 0a 00000000 1100 00 00 0000",
        "72 03 1100 000000 0c  00 0a 80 00 0000000001020304",
    ),
    "field of the CDB": (
        SenseData(0x5, 0x2400, field_pointer=0x0102, bit_pointer=5),
        "70 00 05 00000000 0a 00000000 2400 00 cd 0102",
        "72 05 2400 000000 08  02 06 0000 cd 0102 00",
    ),
    "field of the parameter list": (
        SenseData(0x5, 0x2600, field_pointer=0x0102, in_parameter_list=True),
        "70 00 05 00000000 0a 00000000 2600 00 80 0102",
        "72 05 2600 000000 08  02 06 0000 80 0102 00",
    ),
    "progress": (
        SenseData(0x2, 0x041B, progress=0x4000),
        "70 00 02 00000000 0a 00000000 041b 00 80 4000",
        "72 02 041b 000000 08  02 06 0000 80 4000 00",
    ),
    "copy source": (
        SenseData(0xA, 0x0D01, segment=SegmentError(0x0506, at_destination=False, status=0x18)),
        "70 00 0a 00000000 0b 12000506 0d01 00 00 0000  18",
        "72 0a 0d01 000000 10  01 0a 0000 0000000000000506  0c 02 01 18",
    ),
    "copy destination": (
        SenseData(0xA, 0x0D01, segment=SegmentError(0x0506, at_destination=True, status=0x02, sense=WRITE_PROTECTED)),
        "70 00 0a 00000000 13 00120506 0d01 00 00 0000  02" + WRITE_PROTECTED.hex(),
        "72 0a 0d01 000000 18  01 0a 0000 0000000000000506  0c 0a 02 02" + WRITE_PROTECTED.hex(),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_fixed_format_is_where_sg_decode_sense_reads_it(name: str) -> None:
    """_FIXED."""
    sense, data, _ = CASES[name]
    assert encode_sense(sense) == bytes.fromhex(data)
    assert decode_sense(bytes.fromhex(data)) == sense


@pytest.mark.parametrize("name", CASES)
def test_descriptor_format_is_where_sg_decode_sense_reads_it(name: str) -> None:
    """_DESCRIPTOR_HEADER, and the four types of descriptor.

    These are _DESCRIPTOR_INFORMATION, _DESCRIPTOR_SENSE_KEY_SPECIFIC, _DESCRIPTOR_COMMAND_SPECIFIC and
    _DESCRIPTOR_FORWARDED.
    """
    sense, _, data = CASES[name]
    assert encode_sense(sense, descriptor_format=True) == bytes.fromhex(data)
    assert decode_sense(bytes.fromhex(data)) == sense


def test_segment_pointer_is_where_sg_decode_sense_reads_it() -> None:
    """The SD bit makes the pointer relative to the segment descriptor."""
    sense = SenseData(0xA, 0x0D01, field_pointer=0x0708, segment=SegmentError(0x0506))
    assert encode_sense(sense) == bytes.fromhex("70 00 0a 00000000 0a 00000506 0d01 00 a0 0708")
