"""The reading of dumps. tests/system/test_dump_programs.py and ``scripts/verify linux`` use the real programs."""

import pytest

from storage_model.errors import UserError
from target.emulator.device_profiles.dumps import read_dump

pytestmark = pytest.mark.sample("one case")

INQUIRY = bytes.fromhex("00 00 06 12 1f 10 00 02") + b"ACME #1 Array 9000      0100"
SG_INQ = """\
 00     00 00 06 12 1f 10 00 02  41 43 4d 45 20 23 31 20    ........ACME #1
 10     41 72 72 61 79 20 39 30  30 30 20 20 20 20 20 20    Array 9000
 20     30 31 30 30                                         0100
"""
ZEROS = "00000000  00 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00  |................|\n"


@pytest.mark.parametrize(
    "text",
    [
        SG_INQ,
        SG_INQ.upper().replace("\n", "\r\n"),
        f"# from the report\n  ACME      Array 9000        0100\n  Peripheral device type: disk\n{SG_INQ}",
        INQUIRY.hex(),
        INQUIRY.hex(" ", 4),
        f"{INQUIRY[:17].hex(' ')}  # a comment\n\n{INQUIRY[17:].hex(' ')}",
    ],
    ids=["rows", "capitals and CRLF", "heading", "one string", "groups", "comment"],
)
def test_dump_gives_the_original_bytes(text: str) -> None:
    assert read_dump(text, "dump") == INQUIRY


def test_ata_identify_words_between_pages_are_omitted() -> None:
    words = " 0c5a 3fff c837 0010 0000 0000 003f 0000\r\n" * 32
    assert read_dump(f"00 80 00 01 33\n\n{words}\n00 b1 00 00", "dump") == bytes.fromhex("00 80 00 01 33 00 b1 00 00")
    assert read_dump(words, "dump") == bytes.fromhex(words)


def test_later_lines_of_a_captured_profile_are_not_taken_for_rows_with_offsets() -> None:
    """The last line of a mode page of 25 bytes can look like a row at offset 0, and the caching page starts with 08."""
    text = f"00 33 00 10 00 00 00 00\n01 17{14 * ' 00'}\n00{8 * ' 00'}\n08 12{14 * ' 00'}\n00 00 00 00"
    assert read_dump(text, "dump") == bytes.fromhex(text)


@pytest.mark.parametrize("offset", ["{:02x}", "{:04d}", "{:06x}", "{:08o}"])
@pytest.mark.parametrize("row_bytes", [8, 16, 32])
@pytest.mark.parametrize("group_bytes", [1, 4])
def test_offsets_of_another_form_do_not_become_data(offset: str, row_bytes: int, group_bytes: int) -> None:
    rows = [f"{offset.format(at)} {INQUIRY[at : at + row_bytes].hex(' ', group_bytes)}" for at in (0, row_bytes)]
    with pytest.raises(UserError, match=r"line 1: .* seems to start with an offset"):
        read_dump("\n".join(rows), "dump")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"$ sg_inq -H /dev/sg3\n{SG_INQ}", "line 1: .* is not a row"),
        (SG_INQ.replace("39 30", "39 3O"), "line 2: .* is not a row"),
        (SG_INQ.replace(" 20     30 31 30 30" + 41 * " ", "20 30 31 30 30 "), "line 3: .* is not a row"),
        (f"{INQUIRY.hex(' ')}\n 00     00 80 00 01 31", "line 1: .* is not a row"),
        (SG_INQ.replace("79 20 39", "79 39"), "line 3: .* does not have the offset 1f"),
        (SG_INQ.partition("\n")[2], "line 1: .* does not have the offset 00"),
        (f"{ZEROS}00000011", "line 2: .* does not have the offset 10"),
        (f"{ZEROS}*\n00000038", "line 3: .* does not have the offset 30"),
        (f"{ZEROS}*\nfffffff0", "line 3: .* does not have the offset 10"),
        (f"{ZEROS}*", "line 2: .* lacks the offset after it"),
        (f"*\n{ZEROS}", "line 1: .* is not a row"),
        ("00 80 00 04\n*\n00 01", "line 2: .* is not hexadecimal"),
        ("00 80 00 04\n31 XX XX 34", "line 2: .* is not hexadecimal"),
        (" Vendor identification: ACME", "line 1: 'Vendor identification: ACME' is not hexadecimal"),
    ],
)
def test_error_names_the_line_and_what_to_paste(text: str, message: str) -> None:
    with pytest.raises(UserError, match=f"dump: {message}.*; paste only the output of sg3_utils"):
        read_dump(text, "dump")
