"""The layouts of SANITIZE and FORMAT UNIT, against bytes that sg3_utils 1.46 sends, and the tables of SBC-3 5.3."""

import pytest

from storage_model.errors import CheckCondition
from storage_model.standards import scsi_sanitize as sanitize
from storage_model.standards.scsi_sanitize import Format, Overwrite, parse_format, parse_overwrite


def test_cdb_flags_are_what_sg3_utils_sends() -> None:
    """Byte 1 from ``sg_sanitize`` with ``--early`` or ``--ause``, and from ``sg_format`` (SBC-3 5.3.1)."""
    assert (sanitize.SANITIZE_IMMED, sanitize.SANITIZE_AUSE) == (0x80, 0x20)
    assert (sanitize.FORMAT_LONGLIST, sanitize.FORMAT_FMTDATA, sanitize.FORMAT_CMPLST) == (0x20, 0x10, 0x08)
    assert sanitize.FORMAT_DEFECT_LIST == 0x07


def test_overwrite_parameter_list_is_what_sg_sanitize_sends() -> None:
    """_OVERWRITE: ``sg_sanitize --overwrite --count=5 --invert --ipl=3``."""
    overwrite = Overwrite(bytes.fromhex("a1a2a3"), passes=5, invert=True)
    data = bytes.fromhex("85 00 0003 a1a2a3")
    assert overwrite.encode() == data
    assert parse_overwrite(data, 512) == overwrite


@pytest.mark.parametrize(
    ("data", "is_long", "expected"),
    [
        ("00 02 0000", False, Format(immediate=True)),  # sg_format --early
        ("00 a0 0000", False, Format()),  # sg_format --wait --dcrt
        ("00 88 0000  00 01 0003 a1a2a3", False, Format(pattern=b"\xa1\xa2\xa3")),  # FOV and IP; a repeated pattern
        ("00 8a 00 00 00000000  00 01 0003 a1a2a3", True, Format(immediate=True, pattern=b"\xa1\xa2\xa3")),
    ],
)
def test_format_parameter_list_follows_the_standard(data: str, is_long: bool, expected: Format) -> None:
    """_SHORT_HEADER, _LONG_HEADER and _INITIALIZATION_PATTERN."""
    assert parse_format(bytes.fromhex(data), 512, long_list=is_long) == expected


@pytest.mark.parametrize(
    ("data", "is_long", "byte"),
    [
        ("01 00 0000", False, 0),  # PROTECTION FIELD USAGE
        ("00 00 0008", False, 2),  # DEFECT LIST LENGTH
        ("00 8a 0000  20 00 0000", False, 4),  # SI, from sg_format --security
        ("01 00 00 00 00000000", True, 0),  # PROTECTION FIELD USAGE
        ("00 00 00 03 00000000", True, 3),  # PROTECTION INTERVAL EXPONENT
        ("00 00 00 00 00000008", True, 4),  # DEFECT LIST LENGTH
    ],
)
def test_unsupported_format_field_is_found_at_its_offset(data: str, is_long: bool, byte: int) -> None:
    with pytest.raises(CheckCondition) as caught:
        parse_format(bytes.fromhex(data), 512, long_list=is_long)
    assert caught.value.field_pointer == byte
