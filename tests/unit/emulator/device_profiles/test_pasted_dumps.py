"""The reading of pasted dumps. tests/system/test_dump_programs.py and ``scripts/verify linux`` use real programs."""

from collections.abc import Callable
from itertools import permutations

import pytest

from storage_model.errors import UserError
from storage_model.standards.scsi_pages import vpd_page
from target.emulator.device_profiles.dumps import find_dumps
from target.emulator.device_profiles.replies import read_reply

INQUIRY = bytes.fromhex("00 00 06 12 1f 10 00 02") + b"ACME    Array 9000      0100"
LIMITS = vpd_page(0xB0, bytes.fromhex("01 01 0008 00004000 00000400").ljust(56, b"\0") + b"\0\0\0\1")
SERIAL = vpd_page(0x80, b"SN 12 34 AB 300")
CACHING = bytes.fromhex("08 12 04").ljust(20, b"\0")


def show(row: bytes) -> str:
    return "".join(chr(each) if 32 <= each < 127 else "." for each in row)


def dump(data: bytes, form: Callable[[int, bytes], str], width: int = 16) -> str:
    return "".join(form(at, data[at : at + width]) + "\n" for at in range(0, len(data), width))


def sg(at: int, row: bytes) -> str:
    return f" {at:02x}     {row[:8].hex(' '):23}  {row[8:].hex(' '):23}    {show(row)}"


def plain(_: int, row: bytes) -> str:
    return row.hex(" ")


def swap(row: bytes) -> str:
    return " ".join(row[at : at + 2].ljust(2, b"\0")[::-1].hex() for at in range(0, len(row), 2))


def read(key: str, text: str) -> bytes:
    return read_reply(key, text, "dump").data


FORMS: dict[str, Callable[[int, bytes], str]] = {
    "sg3_utils": sg,
    "plain": plain,
    "collapsed": lambda at, row: " ".join(sg(at, row).split()),
    "collapsed without ASCII": lambda at, row: f"{at:02x} {row.hex(' ')}",
    "no offsets, with ASCII": lambda _, row: f"{row.hex(' '):50}{show(row)}",
    "tabs": lambda at, row: f"{at:04X}\t" + row.hex("\t").upper(),
    "hexdump -C": lambda at, row: f"{at:08x}  {row[:8].hex(' '):23}  {row[8:].hex(' '):23}  |{show(row)}|",
    "xxd": lambda at, row: f"{at:08x}: {row.hex(' ', -2):39}  {show(row)}",
    "od": lambda at, row: f"{at:07o} {row.hex(' ')}",
    "decimal offsets": lambda at, row: f"{at:4d}: {row.hex(' ')}",
    "colons": lambda at, row: f"{at:08x}  {row.hex(':'):47}  '{show(row)}'",
    "dash in the middle": lambda at, row: f"{at:04x} {row[:8].hex(' ')} - {row[8:].hex(' ')}".rstrip(" -"),
    "gap in the middle": lambda at, row: f"{at:04x}    {row[:8].hex(' ')}    {row[8:].hex(' ')}",
    "dashes": lambda _, row: row.hex("-"),
    "bars": lambda at, row: f"{at:04x} | {row.hex(' '):47} | {show(row)}",
    "debugger": lambda at, row: f"0x{0x7FFE1234 + at:x}:\t" + "\t".join(f"0x{each:02x}" for each in row),
    "C": lambda at, row: "".join(f"0x{each:02X}, " for each in row) + f"/* from byte {at} */",
    "decimal": lambda _, row: " ".join(map(str, row)),
    "string": lambda _, row: row.hex(),
    "Python": lambda _, row: repr(row) if b"\0" in row else row.hex(" "),
}
SURROUNDINGS = {
    "none": "{}",
    "mail": "> > {}\r",
    "dmesg": "[  12.345678] usb 1-2: data: {}",
    "syslog": "Jan 12 10:11:12 host daemon[4711]: {}",
    "timestamp": "2026-01-12 10:11:12,345 DEBUG {}",
}


@pytest.mark.parametrize("surrounding", SURROUNDINGS.values(), ids=SURROUNDINGS)
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_each_form_gives_the_original_bytes(form: Callable[[int, bytes], str], surrounding: str) -> None:
    for key, data in (("inquiry", INQUIRY), ("vpd", LIMITS), ("vpd", SERIAL)):
        lines = [surrounding.format(each) for each in dump(data, form).splitlines()]
        text = "\n".join(("I see 2 bad disks since 10:30.", "```", "$ show 0 /dev/sg3", *lines, "```", "Any idea?"))
        reply = read_reply(key, text, "dump")
        assert (reply.data, reply.repairs) == (data, ())


@pytest.mark.parametrize(("key", "data"), [("inquiry", INQUIRY), ("vpd", SERIAL), ("vpd", LIMITS)])
def test_byte_order_of_words_follows_from_the_contents(key: str, data: bytes) -> None:
    assert read(key, dump(data, lambda at, row: f"{at:07x} {swap(row)}") + f"{len(data):07x}") == data
    assert read(key, dump(data + b"\0", lambda at, row: f"{at:07o} {row[: len(row) & ~1].hex(' ', 2)}")) == data


@pytest.mark.parametrize("heading", ["Output of the INQUIRY command:\n", "LUN 1: ", "0x12:\n", "******\n", "page 80: "])
def test_heading_is_neither_data_nor_an_offset(heading: str) -> None:
    assert read("inquiry", heading + dump(INQUIRY, plain).replace("1f", "**1f**")) == INQUIRY


def test_star_repeats_the_line_before() -> None:
    first, second, _, last = dump(LIMITS, lambda at, row: f"{at:07o} {row.hex(' ')}").splitlines()
    assert read("vpd", f"{first}\n{second}\n*\n{last}\n0000100") == LIMITS


def test_single_line_is_read_with_or_without_an_offset() -> None:
    page = vpd_page(0xB2, b"\0\xe0\2\0")
    assert read("vpd", f"00 {page.hex(' ')}") == read("vpd", page.hex(" ")) == page


def test_each_key_takes_its_reply_from_a_verbose_log() -> None:
    log_page = bytes.fromhex("00 00 00 03 00 0d 80")
    text = "\n".join(
        (
            "    inquiry cdb: [12 00 00 00 24 00]",
            dump(INQUIRY, plain),
            " [log sense: 4d 00 40 00 00 00 00 00 07 00 ]\n  Incoming data, len=7:",
            dump(log_page, sg),
            "CDB:\n       0  1  2  3  4  5\n  0x00 12 01 B0 00 10 00\nData:\n         0  1  2  3  4  5  6  7",
            dump(LIMITS[:16], sg),
            "# sg_vpd -H -p bl /dev/sg3",
            dump(LIMITS, sg),
            dump(SERIAL, sg),
            "Mode Sense: 17 00 90 00 " + CACHING.hex(" "),
        )
    )
    assert read("inquiry", text) == INQUIRY
    assert read("vpd", text) == LIMITS + SERIAL
    assert read("mode", text) == bytes.fromhex("00 00 00 90 00 00 00 00") + CACHING


@pytest.mark.parametrize("gap", ["", "\n"], ids=["adjacent", "blank line"])
@pytest.mark.parametrize("announced", [36, 96])
@pytest.mark.parametrize(
    ("form", "width"), [(FORMS["string"], 30), (plain, 16), (lambda _, row: swap(row), 16)], ids=["xxd", "od", "words"]
)
def test_adjacent_dumps_without_offsets_are_separated(
    form: Callable[[int, bytes], str], width: int, announced: int, gap: str
) -> None:
    replies = {
        "inquiry": INQUIRY[:4] + bytes((announced - 5,)) + INQUIRY[5:],
        "vpd": LIMITS,
        "capacity": bytes.fromhex("00000000 0001ffff 00001000 0000c000").ljust(32, b"\0"),
        "mode": bytes.fromhex("001a0010 00000000") + CACHING,
    }
    for order in permutations(replies):
        text = gap.join(dump(replies[key], form, width) for key in order)
        for key, data in replies.items():
            assert read(key, text) == read(key, data.hex()), (key, order)


def test_inquiry_that_is_cut_at_a_full_row_ends_before_a_vpd_page() -> None:
    text = dump(INQUIRY[:32], plain) + dump(SERIAL, plain)
    assert (read("inquiry", text), read("vpd", text)) == (INQUIRY[:32] + b"    ", SERIAL)


def test_next_entry_of_a_usbmon_trace_is_not_data() -> None:
    start = bytes.fromhex("00800001 1f000000") + INQUIRY[8:32]  # in the other byte order, it would be a tape
    text = f"c1d2e300 1000000100 C Bi:1:004:1 0 36 = {start.hex(' ', 4)}\n"
    text += "c1d2e380 1000000200 S Bi:1:004:1 -115 13 <"
    assert read("inquiry", text) == start + b"    "


@pytest.mark.parametrize("prefix", ["81[{}]: ", "c1d2e300 100 C Bi:1:004:1 0 {} = "])
def test_each_packet_of_a_trace_is_a_dump(prefix: str) -> None:
    capacity = bytes.fromhex("0001ffff 00000200")
    status = b"USBS" + bytes(9)
    text = "\n".join(prefix.format(len(each)) + each.hex(" ") for each in (status, capacity, status, INQUIRY, status))
    assert (read("capacity", text), read("inquiry", text)) == (capacity, INQUIRY)


@pytest.mark.parametrize("typo", "#O,;|-")
@pytest.mark.parametrize("form", ["sg3_utils", "plain", "hexdump -C", "xxd", "od", "colons", "C", "string"])
def test_mistyped_digit_is_refused(form: str, typo: str) -> None:
    text = dump(LIMITS, FORMS[form])
    for line_start in (0, text.index("\n"), text.rindex("\n", 0, -1)):
        at = text.index("0", line_start + 20)
        with pytest.raises(UserError):
            read("vpd", text[:at] + typo + text[at + 1 :])


def test_stars_of_a_text_stand_for_a_limited_number_of_bytes() -> None:
    dumps = find_dumps("00000000 00 80 00 04 31 32 33 34\n*\n00010000\n" * 20)
    assert 0x10000 < sum(len(each.readings[0].data) for each in dumps) < 0x30000


def test_page_of_sg_modes_that_resembles_a_header_is_a_page() -> None:
    page = bytes.fromhex("03 16").ljust(24, b"\0")
    assert read("mode", f">> Format, page_control: current\n{dump(page, sg)}")[8:] == page


def test_pages_of_sg_modes_are_selected_by_page_control() -> None:
    mask = bytes.fromhex("08 12 05").ljust(20, b"\0")
    text = "  Mode data length=28, medium type=0x00, WP=1, DpoFua=0, longlba=0\n"
    for control, page in (("current", CACHING), ("changeable", mask)):
        text += f">> Caching, page_control: {control}\n{dump(page, sg)}"
    assert read("mode", text) == bytes.fromhex("00 00 00 80 00 00 00 00") + CACHING
    assert read("changeable", text)[8:] == mask


@pytest.mark.parametrize(
    ("key", "text", "data", "repair"),
    [
        ("vpd", LIMITS[:16].hex(" "), LIMITS[:16] + bytes(48), "filled in the last 48 of the 64 bytes of page B0h"),
        ("vpd", f"{LIMITS[:16].hex(' ')}\n{SERIAL.hex(' ')}", LIMITS[:16] + bytes(48) + SERIAL, "last 48 of the 64"),
        ("vpd", SERIAL.hex(" ") + " de ad", SERIAL, "ignored 2 bytes after the 19 that page 80h announces"),
        ("vpd", "00 80 00 04 31 XX ?? 34", vpd_page(0x80, b"1004"), "masked bytes"),
        ("inquiry", INQUIRY[:32].hex(" "), INQUIRY[:32] + b"    ", "with spaces"),
        ("mode", CACHING.hex(" "), bytes.fromhex("00000010 00000000") + CACHING, "filled in the mode header"),
        ("mode", "43 00 80 00", bytes.fromhex("00000080 00000000"), "omitted the mode pages in the last 64"),
    ],
)
def test_repair_is_reported(key: str, text: str, data: bytes, repair: str) -> None:
    reply = read_reply(key, text, "dump")
    assert reply.data == data
    assert repair in "; ".join(reply.repairs)


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("vpd", dump(LIMITS, sg).replace(" 20     ", " 30     ", 1), "line 3: the offset 30 does not follow"),
        ("vpd", dump(LIMITS, sg).replace("00 b0 00 3c 01", "00 b0 00 3c"), "line 2: the offset 10 does not follow"),
        ("vpd", dump(LIMITS, plain).replace("40 00 00", "4O 00 00"), "line 1: .* is not hexadecimal"),
        ("vpd", dump(LIMITS, plain).replace("\n00", "\nO0", 1), "line 2: .* is not hexadecimal"),
        ("vpd", "00 80 00 04 31 #2 33 34", "line 1: .* is not hexadecimal"),
        ("vpd", "0000 00 80 00 08 31 32 33 34 / 35 36 37 38", "line 1: the bytes from '35' on are not understood"),
        ("vpd", f"{LIMITS[:16].hex(' ')}\n*\n00 01", "line 2: without offsets"),
        ("vpd", dump(SERIAL, sg) + dump(SERIAL[:-1] + b"1", sg), "page 80h occurs twice .* lines 1-2, lines 3-4"),
        ("vpd", dump(INQUIRY, sg), "has no VPD page .* use it for the key inquiry"),
        ("vpd", dump(b"\0\x80\2\2" + INQUIRY[4:], sg), "has no VPD page"),
        ("vpd", "01 b5 00 04 00 00 00 00", "has no VPD page of a disk"),
        ("inquiry", dump(vpd_page(0x80, b"A" * 32), sg), "has no standard INQUIRY data"),
        ("inquiry", " Vendor identification: ACME\n Product revision level: 0100", "has no hexadecimal dump"),
        ("mode", f">> Caching, page_control: default\n{dump(CACHING, sg)}", "no MODE SENSE data with current values"),
        ("inquiry", dump(INQUIRY, plain) + dump(INQUIRY[:-1] + b"1", plain), "INQUIRY data occurs twice"),
        ("vpd", "0000000  \\0 200  \\0 016   S   N   1   2\n0000010   3   4   5   6", "as characters, as od -c"),
        ("mode", "20 0 0 0", "line 1 can be hexadecimal bytes or decimal bytes"),
    ],
)
def test_ambiguous_or_damaged_dump_is_refused(key: str, text: str, message: str) -> None:
    with pytest.raises(UserError, match=message) as caught:
        read(key, text)
    assert "sg_" not in caught.value.fix
