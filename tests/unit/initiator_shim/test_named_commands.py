"""Commands by name: their CDBs, the fields that follow from the others, and the errors for values that do not fit."""

from typing import Any

import pytest

from initiator_shim.named_commands import STANDARD_COMMANDS, build_command, list_fields
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.requests import COMMANDS, identify_command
from target.scsi.commands.table import ROWS_BY_KEY

pytestmark = pytest.mark.sample("one case")

LBA_4 = 0x01020304
LBA_5 = 0x0102030405
NEXUS = ITNexus("iqn.2026-11.org.example:b", bytes.fromhex("800000000001"), 3)

# sg3-utils 1.46 has sent these CDBs.
SG3_UTILS: list[tuple[str, dict[str, Any], str]] = [
    (
        "COMPARE AND WRITE",
        {"lba": LBA_5, "blocks": 2, "fua": 1, "wrprotect": 2, "group": 5},
        "89 48 0000000102030405 000000 02 05 00",
    ),
    ("GET LBA STATUS", {"lba": LBA_5, "read": 0x608}, "9e 12 0000000102030405 00000608 00 00"),
    ("ORWRITE(16)", {"lba": LBA_5, "blocks": 2, "dpo": 1, "group": 5}, "8b 10 0000000102030405 00000002 05 00"),
    ("PRE-FETCH(10)", {"lba": LBA_4, "blocks": 0x506, "immed": 1}, "34 02 01020304 00 0506 00"),
    ("PRE-FETCH(16)", {"lba": LBA_5, "blocks": 0x607, "group": 3}, "90 00 0000000102030405 00000607 03 00"),
    ("READ DEFECT DATA(10)", {"req_glist": 1, "defect_list_format": 4, "read": 4}, "37 00 0c 00000000 0004 00"),
    ("READ DEFECT DATA(10)", {"req_plist": 1, "defect_list_format": 4, "read": 4}, "37 00 14 00000000 0004 00"),
    (
        "RECEIVE COPY RESULTS/COPY STATUS",
        {"list_identifier": 7, "read": 0x809},
        "84 00 07 00000000000000 00000809 0000",
    ),
    (
        "REPORT SUPPORTED OPERATION CODES",
        {
            "rctd": 1,
            "reporting_options": 2,
            "requested_operation_code": 0x9E,
            "requested_service_action": 0x12,
            "read": 0x2000,
        },
        "a3 0c 82 9e 0012 00002000 0000",
    ),
    ("REPORT TARGET PORT GROUPS", {"parameter_data_format": 1, "read": 0x400}, "a3 2a 00000000 00000400 0000"),
    ("REQUEST SENSE", {"desc": 1, "read": 0x40}, "03 01 0000 40 00"),
    ("SEEK(10)", {"lba": LBA_4}, "2b 00 01020304 00000000"),
    ("SEND DIAGNOSTIC", {"selftest": 1, "devoffl": 1}, "1d 06 00 0000 00"),
    ("SET TARGET PORT GROUPS", {"write": bytes(8)}, "a4 0a 00000000 00000008 0000"),
    ("START STOP UNIT", {"start": 1, "immed": 1}, "1b 01 00 00 01 00"),
    ("START STOP UNIT", {"loej": 1, "no_flush": 1}, "1b 00 00 00 06 00"),
    ("START STOP UNIT", {"power_condition": 3, "power_condition_modifier": 1}, "1b 00 00 01 30 00"),
    ("SYNCHRONIZE CACHE(10)", {"lba": LBA_4, "blocks": 0x506, "immed": 1, "group": 7}, "35 02 01020304 07 0506 00"),
    ("SYNCHRONIZE CACHE(16)", {"lba": LBA_5, "blocks": 0x60708}, "91 00 0000000102030405 00060708 00 00"),
    ("UNMAP", {"lba": LBA_5, "blocks": 0x607, "anchor": 1, "group": 5}, "42 01 00000000 05 0018 00"),
    ("VERIFY(10)", {"lba": LBA_4, "blocks": 3, "dpo": 1, "vrprotect": 2}, "2f 50 01020304 00 0003 00"),
    ("VERIFY(16)", {"lba": LBA_5, "blocks": 3, "bytchk": 3}, "8f 06 0000000102030405 00000003 00 00"),
    (
        "WRITE AND VERIFY(10)",
        {"lba": LBA_4, "blocks": 2, "bytchk": 1, "wrprotect": 2, "group": 5},
        "2e 42 01020304 05 0002 00",
    ),
    ("WRITE AND VERIFY(16)", {"lba": LBA_5, "blocks": 2, "dpo": 1}, "8e 10 0000000102030405 00000002 00 00"),
    (
        "WRITE ATOMIC(16)",
        {"lba": LBA_5, "blocks": 2, "fua": 1, "atomic_boundary": 0xA0B},
        "9c 08 0000000102030405 0a0b 0002 00 00",
    ),
    (
        "WRITE BUFFER",
        {"mode": 2, "buffer_id": 3, "buffer_offset": 0x40506, "write": bytes(512)},
        "3b 02 03 040506 000200 00",
    ),
]

# These follow the tables of the commands in SPC-4 and SBC-3.
STANDARDS: list[tuple[str, dict[str, Any], str]] = [
    ("EXTENDED COPY(LID1)", {"write": bytes(0x6C)}, "83 00 0000000000000000 0000006c 0000"),
    ("FORMAT UNIT", {"fmtpinfo": 2, "cmplst": 1, "defect_list_format": 5}, "04 8d 00000000"),
    ("FORMAT UNIT", {"longlist": 1, "write": bytes(8)}, "04 30 00000000"),
    ("INQUIRY", {"page_code": 0x83, "read": 0x102}, "12 01 83 0102 00"),
    ("LOG SELECT", {"pcr": 1, "pc": 1, "page_code": 3}, "4c 02 43 00 000000 0000 00"),
    (
        "LOG SENSE",
        {"sp": 1, "pc": 2, "page_code": 0xD, "sub_page_code": 1, "parameter_pointer": 0x304, "read": 0x506},
        "4d 01 8d 01 00 0304 0506 00",
    ),
    ("READ(6)", {"lba": 0x10203, "blocks": 256}, "08 010203 00 00"),
    ("READ(10)", {"lba": LBA_4, "blocks": 0x506, "fua": True}, "28 08 01020304 00 0506 00"),
    (
        "READ BUFFER(10)",
        {"mode": 2, "buffer_id": 3, "buffer_offset": 0x40506, "read": 0x70809},
        "3c 02 03 040506 070809 00",
    ),
    (
        "READ DEFECT DATA(12)",
        {"req_glist": 1, "address_descriptor_index": LBA_4, "read": 8},
        "b7 08 01020304 00000008 0000",
    ),
    ("REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS", {"repd": 1, "read": 16}, "a3 0d 80 000000 00000010 0000"),
    ("SANITIZE/OVERWRITE", {"immed": 1, "write": bytes(5)}, "48 81 0000000000 0005 00"),
    ("SANITIZE/BLOCK ERASE", {"ause": 1}, "48 22 0000000000 0000 00"),
    ("SEND DIAGNOSTIC", {"self_test_code": 2, "pf": 1, "unitoffl": 1, "write": bytes(0x104)}, "1d 51 00 0104 00"),
]


@pytest.mark.parametrize(("name", "arguments", "cdb"), SG3_UTILS + STANDARDS)
def test_cdb_has_the_bytes_of_an_independent_source(name: str, arguments: dict[str, Any], cdb: str) -> None:
    assert build_command(name, **arguments).cdb == bytes.fromhex(cdb)


def test_parameter_lists_have_the_bytes_of_sg3_utils() -> None:
    unmap = build_command("UNMAP", lba=LBA_5, blocks=0x607)
    assert unmap.data_out == bytes.fromhex("0016 0010 00000000 0000000102030405 00000607 00000000")

    keys: dict[str, Any] = {"reservation_key": 0x11, "service_action_reservation_key": 0x22}
    move = build_command("PERSISTENT RESERVE OUT/REGISTER AND MOVE", **keys, to=NEXUS, unreg=True)
    assert move.cdb == bytes.fromhex("5f 07 00 0000 00000048 00")
    header = bytes.fromhex("0000000000000011 0000000000000022 00 02 0003 00000030 45 00 002c")
    assert move.data_out == header + b"iqn.2026-11.org.example:b,i,0x800000000001\0\0"


def build(name: str, **fields: Any) -> bytes:
    """Return the CDB of any command with ``fields``, and with the least that the command needs besides."""
    needed: dict[str, Any] = {"read": 0}
    if "blocks" in list_fields(STANDARD_COMMANDS[name]):
        needed["blocks"] = 1
    if name.endswith("MOVE"):
        needed["to"] = NEXUS
    return build_command(name, **needed | fields).cdb


def test_each_standard_command_of_the_array_has_a_name() -> None:
    standard = [each for each in COMMANDS.values() if not each.name.startswith("PAIR")]
    assert [identify_command(build(str(each))) for each in standard] == standard


@pytest.mark.parametrize("name", STANDARD_COMMANDS)
def test_each_bit_that_the_array_evaluates_has_a_field(name: str) -> None:
    """The array's usage masks are written by hand, and owe nothing to the layouts."""
    command = STANDARD_COMMANDS[name]
    settable = 0
    for field in set(list_fields(command)) - {"to", "spec_i_pt", "unreg", "all_tg_pt"}:
        with pytest.raises(UserError, match=f": {field}="):  # noqa: PT012 - at the first bit that does not fit
            for bit in range(65):
                settable |= int.from_bytes(build(name, **{field: 1 << bit}))
    assert command.code is not None
    usage = int.from_bytes(ROWS_BY_KEY[command.code, command.service_action].usage)
    assert f"{usage & ~(settable | int.from_bytes(build(name))):x}" == "0"


@pytest.mark.parametrize(
    ("name", "arguments", "cdb", "data_in_length"),
    [
        ("read_10", {}, "28 00 00000000 00 0001 00", 4096),
        ("READ(10)", {"read": 8192}, "28 00 00000000 00 0002 00", 8192),
        ("READ(10)", {"blocks": 2, "read": 100}, "28 00 00000000 00 0002 00", 100),
        ("WRITE(10)", {"write": bytes(8192)}, "2a 00 00000000 00 0002 00", 0),
        ("WRITE(10)", {"blocks": 0}, "2a 00 00000000 00 0000 00", 0),
        ("VERIFY(10)", {}, "2f 00 00000000 00 0001 00", 0),
        ("VERIFY(10)", {"write": bytes(8192)}, "2f 02 00000000 00 0002 00", 0),
        ("SYNCHRONIZE CACHE(10)", {}, "35 00 00000000 00 0000 00", 0),
        ("COMPARE AND WRITE", {"write": bytes(8192)}, "89 00 0000000000000000 000000 01 0000", 0),
        ("READ CAPACITY(10)", {}, "25 00 00000000 0000 00 00", 8),
        ("INQUIRY", {}, "12 00 00 ffff 00", 65535),
        ("INQUIRY", {"page_code": 0}, "12 01 00 ffff 00", 65535),
        ("INQUIRY", {"page_code": 1, "evpd": False, "alloc_len": 36}, "12 00 01 0024 00", 36),
        ("MODE SENSE(6)", {}, "1a 00 00 00 ff 00", 255),
    ],
)
def test_lengths_follow_from_each_other(name: str, arguments: dict[str, Any], cdb: str, data_in_length: int) -> None:
    request = build_command(name, lambda: 4096, **arguments)
    assert (request.cdb, request.data_in_length) == (bytes.fromhex(cdb), data_in_length)


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("READ(10)", {"lba": 1 << 32}, "READ(10): lba=4294967296 must be a number from 0 to 4294967295"),
        ("READ(10)", {"lba": -1}, "lba=-1 must be"),
        ("READ(10)", {"lba": "5"}, "lba='5' must be"),
        ("READ(10)", {"fua": 2}, "fua=2 must be a number from 0 to 1"),
        ("READ(6)", {"blocks": 0}, "blocks=0 must be a number from 1 to 256"),
        ("READ(16)", {"blocks": 1 << 31}, "read=1099511627776 must be"),
        ("READ(10)", {"length": 1}, "has no field length; use one of rdprotect, dpo, fua, rarc, lba, group, blocks"),
        ("READ(10)", {"write": bytes(512)}, "omit write="),
        ("RESERVE(6)", {"lba": 0}, "has no field lba"),
        ("REQUEST SENSE", {"read": 256}, "alloc_len=256 must be"),
        ("WRITE(10)", {}, "the data is missing"),
        ("WRITE(10)", {"write": b"x"}, "has 1 bytes, but must be a multiple of 512"),
        ("UNMAP", {"lba": 0, "write": bytes(24)}, "either the fields or write="),
        ("PERSISTENT RESERVE OUT/CLEAR", {"reservation_key": 1 << 64}, "reservation_key=18446744073709551616 must be"),
        ("PERSISTENT RESERVE OUT/CLEAR", {"to": NEXUS}, "fields of REGISTER AND MOVE"),
        ("PERSISTENT RESERVE OUT/REGISTER AND MOVE", {}, "give to="),
        ("PERSISTENT RESERVE OUT/REGISTER AND MOVE", {"to": "node2"}, "to='node2' is not an I_T nexus"),
        ("RESERVE", {}, "one of RESERVE(6), RESERVE(10), PERSISTENT RESERVE OUT/RESERVE"),
        ("TEST UNIT REDY", {}, "did you mean TEST UNIT READY?"),
    ],
)
def test_error_names_the_field_or_the_command(name: str, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError) as error:
        build_command(name, **arguments)
    assert message in str(error.value)
