"""The text form of sense codes in logs and error messages."""

import pytest

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense_codes import format_sense


@pytest.mark.parametrize(
    ("sense_key", "asc_ascq", "text"),
    [
        (0x2, 0x040B, "NOT READY, standby (2/04/0B)"),
        (0x2, 0x3A02, "NOT READY, medium not present tray open (2/3A/02)"),
        (0x5, 0x2400, "ILLEGAL REQUEST, invalid field in CDB (5/24/00)"),
        (0x5, 0x8001, "ILLEGAL REQUEST, vendor specific (5/80/01)"),
        (0xC, 0x7F01, "unknown sense key, unknown code (C/7F/01)"),
    ],
)
def test_sense_code_is_formatted_by_name_and_number(sense_key: int, asc_ascq: int, text: str) -> None:
    assert format_sense(sense_key, asc_ascq) == text
    assert str(CheckCondition(sense_key, asc_ascq)) == text
