"""PDU codecs against the annotated wire bytes in tests/golden/iscsi_pdus.txt."""

from dataclasses import replace
from typing import Any

import pytest

from storage_model.standards import iscsi_bhs
from storage_model.standards.iscsi_layout import LAYOUTS
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    AsyncMessagePdu,
    DataInPdu,
    DataOutPdu,
    LoginRequestPdu,
    LoginResponsePdu,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    Opcode,
    Pdu,
    R2TPdu,
    RejectPdu,
    RejectReason,
    ScsiCommandPdu,
    ScsiResponsePdu,
    SnackRequestPdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
    decode_pdu,
    lun_from_bytes,
    lun_to_bytes,
)
from storage_model.standards.iscsi_stream import PduStream, encode_pdu
from target.testing.harness.processes import ROOT

GOLDEN = ROOT / "tests" / "golden" / "iscsi_pdus.txt"

# In the blocks "all fields", most bytes hold their own offset in the BHS.
LUN = bytes.fromhex("0005000000000000")
ITT = 0x10111213
TASK: dict[str, Any] = {"lun": LUN, "itt": ITT}
TRANSFER: dict[str, Any] = {**TASK, "ttt": 0x14151617}
REQUEST: dict[str, Any] = {"cmd_sn": 0x18191A1B, "exp_stat_sn": 0x1C1D1E1F}
RESPONSE: dict[str, Any] = {"stat_sn": 0x18191A1B, "exp_cmd_sn": 0x1C1D1E1F, "max_cmd_sn": 0x20212223}
LOGIN: dict[str, Any] = {"transit": True, "csg": 1, "nsg": 3, "version_max": 2, "itt": ITT, "data": b"A=B\0"}
SESSION: dict[str, Any] = {"isid": bytes.fromhex("80090a0b0c0d"), "tsih": 0x0E0F}

ALL_FIELDS: dict[str, Pdu] = {
    "nop-out": NopOutPdu(**TRANSFER, **REQUEST, data=b"ping"),
    "nop-in": NopInPdu(**TRANSFER, **RESPONSE, data=b"ping"),
    "scsi command": ScsiCommandPdu(
        **TASK,
        **REQUEST,
        read=True,
        write=True,
        attribute=2,
        expected_data_transfer_length=0x14151617,
        cdb=bytes.fromhex("53000102030400111200000000000000"),
        ahs=bytes.fromhex("0005020000000200"),
        data=b"data",
    ),
    "scsi response": ScsiResponsePdu(
        **RESPONSE,
        itt=ITT,
        response=1,
        status=0x18,
        snack_tag=0x14151617,
        exp_data_sn=0x24252627,
        bidirectional_residual_count=0x28292A2B,
        residual_count=0x2C2D2E2F,
    ),
    "task management request": TaskManagementRequestPdu(
        **TASK, **REQUEST, function=5, referenced_task_tag=0x14151617, ref_cmd_sn=0x20212223, exp_data_sn=0x24252627
    ),
    "task management response": TaskManagementResponsePdu(**RESPONSE, itt=ITT, response=5),
    "data-out": DataOutPdu(
        **TRANSFER, exp_stat_sn=0x1C1D1E1F, data_sn=0x24252627, buffer_offset=0x28292A2B, data=b"data"
    ),
    "data-in": DataInPdu(
        **TRANSFER,
        **RESPONSE,
        status_present=True,
        status=4,
        data_sn=0x24252627,
        buffer_offset=0x28292A2B,
        residual_count=0x2C2D2E2F,
        data=b"data",
    ),
    "r2t": R2TPdu(
        **TRANSFER, **RESPONSE, r2t_sn=0x24252627, buffer_offset=0x28292A2B, desired_data_transfer_length=0x2C2D2E2F
    ),
    "async message": AsyncMessagePdu(
        **RESPONSE,
        lun=LUN,
        async_event=2,
        async_vcode=0x25,
        parameter1=0x2627,
        parameter2=0x2829,
        parameter3=0x2A2B,
        data=bytes.fromhex("0000a1a2"),
    ),
    "text request": TextRequestPdu(**TRANSFER, **REQUEST, data=b"A=B\0"),
    "text response": TextResponsePdu(**TRANSFER, **RESPONSE, data=b"A=B\0"),
    "login request": LoginRequestPdu(**LOGIN, **SESSION, **REQUEST, version_min=1, cid=0x1415),
    "login response": LoginResponsePdu(**LOGIN, **SESSION, **RESPONSE, version_active=1, status=0x0203),
    "logout request": LogoutRequestPdu(**REQUEST, itt=ITT, reason=1, cid=0x1415),
    "logout response": LogoutResponsePdu(**RESPONSE, itt=ITT, response=2, time2wait=0x2829, time2retain=0x2A2B),
    "snack request": SnackRequestPdu(
        **TRANSFER, snack_type=2, exp_stat_sn=0x1C1D1E1F, beg_run=0x28292A2B, run_length=0x2C2D2E2F
    ),
    "reject": RejectPdu(**RESPONSE, reason=9, data_sn=0x24252627, data=b"\0\x80" + bytes(46)),
}
FLAGS = {  # the mask of each flag in the first two bytes of the BHS (RFC 7143 §11)
    "nop-out": {"immediate": 0x4000},
    "scsi command": {"immediate": 0x4000, "final": 0x80, "read": 0x40, "write": 0x20},
    "scsi response": {
        "bidirectional_overflow": 0x10,
        "bidirectional_underflow": 0x08,
        "overflow": 0x04,
        "underflow": 0x02,
    },
    "task management request": {"immediate": 0x4000},
    "data-out": {"final": 0x80},
    "data-in": {"final": 0x80, "acknowledge": 0x40, "overflow": 0x04, "underflow": 0x02, "status_present": 0x01},
    "text request": {"immediate": 0x4000, "final": 0x80, "cont": 0x40},
    "text response": {"final": 0x80, "cont": 0x40},
    "login request": {"immediate": 0x4000, "transit": 0x80, "cont": 0x40},
    "login response": {"transit": 0x80, "cont": 0x40},
    "logout request": {"immediate": 0x4000},
}

EXPECTED: dict[str, Pdu] = {
    "login request": LoginRequestPdu(
        transit=True,
        csg=1,
        nsg=3,
        isid=bytes.fromhex("8039c0c00000"),
        itt=0x637E4A0A,
        cmd_sn=0x7FF9036B,
        exp_stat_sn=1,
        data=b"SessionType=Normal\0A=Yes\0\0",
    ),
    "test unit ready": ScsiCommandPdu(itt=0x637E4A0B, cmd_sn=0x7FF9036B, exp_stat_sn=1),
    "read command": ScsiCommandPdu(
        read=True,
        itt=0x637E4A16,
        expected_data_transfer_length=512,
        cmd_sn=0x7FF90376,
        exp_stat_sn=12,
        cdb=bytes.fromhex("28000000000000000100000000000000"),
    ),
    "write command": ScsiCommandPdu(
        write=True,
        itt=0x637E4A17,
        expected_data_transfer_length=512,
        cmd_sn=0x7FF90377,
        exp_stat_sn=13,
        cdb=bytes.fromhex("2a080000000000000100000000000000"),
        data=b"\1\1\1\1",
    ),
    "logout request": LogoutRequestPdu(itt=0x637E4A19, cmd_sn=0x7FF90379, exp_stat_sn=15),
    "scsi response": ScsiResponsePdu(
        itt=0x637E4A0B,
        status=2,
        stat_sn=1,
        exp_cmd_sn=0x7FF9036C,
        max_cmd_sn=0x7FF903EB,
        data=bytes.fromhex("0012700006000000000a00000000290000000000"),
    ),
    "data-in with status": DataInPdu(
        underflow=True,
        status_present=True,
        itt=0x637E4A15,
        stat_sn=11,
        exp_cmd_sn=0x7FF90376,
        max_cmd_sn=0x7FF903F5,
        residual_count=56,
        data=bytes.fromhex("00b2000400e40200"),
    ),
    "r2t": R2TPdu(lun_to_bytes(1), 7, 3, 0x10, 0x20, 0x30, 1, 0x10000, 0x40000),
    "data-out": DataOutPdu(True, lun_to_bytes(1), 7, 3, 0x11, 2, 0x10000, b"abc"),
    "reject": RejectPdu(RejectReason.PROTOCOL_ERROR, stat_sn=5, exp_cmd_sn=6, max_cmd_sn=7),
    **{f"all fields: {name}": pdu for name, pdu in ALL_FIELDS.items()},
}


def blocks() -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    name = ""
    for line in GOLDEN.read_text().splitlines():
        if line.startswith("["):
            name = line.strip("[]")
            found[name] = b""
        elif line and not line.startswith("#"):
            found[name] += bytes.fromhex(line.split("  ")[0])
    return found


def test_every_golden_block_has_an_expected_pdu() -> None:
    assert blocks().keys() == EXPECTED.keys()


def test_every_opcode_has_a_block_with_all_fields() -> None:
    assert {pdu.opcode for pdu in ALL_FIELDS.values()} == set(Opcode)


def assert_matches(pdu: Any, wire: bytes) -> None:
    """Check the decoder, the encoder and the declared layout of ``pdu`` against its bytes."""
    (raw,) = PduStream(1 << 20).receive_data(wire)
    assert decode_pdu(raw) == pdu
    assert (raw.itt, raw.immediate) == (pdu.itt, getattr(pdu, "immediate", False))
    assert b"".join(bytes(part) for part in encode_pdu(pdu)) == wire

    values = {name: getattr(pdu, name) for name in pdu.__struct_fields__}
    lengths = {"total_ahs_length": len(raw.ahs) // 4, "data_segment_length": len(raw.data)}
    assert LAYOUTS[pdu.opcode].build(values | lengths) == raw.bhs


@pytest.mark.parametrize("name", EXPECTED)
def test_pdu_matches_its_golden_bytes(name: str) -> None:
    assert_matches(EXPECTED[name], blocks()[name])


@pytest.mark.parametrize(("name", "flag"), [(name, flag) for name in FLAGS for flag in FLAGS[name]])
def test_inverted_flag_changes_only_its_own_bit(name: str, flag: str) -> None:
    pdu: Any = ALL_FIELDS[name]
    wire = blocks()[f"all fields: {name}"]

    inverted = replace(pdu, **{flag: not getattr(pdu, flag)})
    first_bytes = int.from_bytes(wire[:2]) ^ FLAGS[name][flag]
    assert_matches(inverted, first_bytes.to_bytes(2) + wire[2:])


def test_data_segment_length_has_three_bytes() -> None:
    """RFC 7143 §11.2.1.6."""
    data = bytes(0x010204)
    wire = bytes.fromhex("20 80 0000 00 010204") + blocks()["all fields: nop-in"][8:48] + data
    assert_matches(NopInPdu(**TRANSFER, **RESPONSE, data=data), wire)


@pytest.mark.parametrize(("lun", "field"), [(5, "0005000000000000"), (291, "4123000000000000")])
def test_lun_is_where_sg_luns_reads_it(lun: int, field: str) -> None:
    assert lun_to_bytes(lun) == bytes.fromhex(field)
    assert lun_from_bytes(bytes.fromhex(field)) == lun


def test_flag_constants_follow_the_standard() -> None:
    """The data path uses these instead of the PDU classes (RFC 7143 §11.3.1, §11.7.1)."""
    assert (iscsi_bhs.FINAL, iscsi_bhs.READ, iscsi_bhs.WRITE, iscsi_bhs.ATTRIBUTE) == (0x80, 0x40, 0x20, 0x07)
    assert (iscsi_bhs.OVERFLOW, iscsi_bhs.UNDERFLOW, iscsi_bhs.STATUS_PRESENT) == (0x04, 0x02, 0x01)


def test_short_layouts_for_good_status_follow_the_standard() -> None:
    """RFC 7143 §11.4 and §11.7."""
    numbers = RESPONSE.values()
    from_byte_24 = "18191a1b 1c1d1e1f 20212223 00000000 00000000 00000000"

    response = iscsi_bhs.GOOD_RESPONSE_BHS.pack(iscsi_bhs.GOOD_RESPONSE, ITT, *numbers)
    assert response == bytes.fromhex("21 80 00 00 00 000000 0000000000000000 10111213 00000000" + from_byte_24)

    data_in = iscsi_bhs.GOOD_DATA_IN_BHS.pack(iscsi_bhs.GOOD_DATA_IN, 0x050607, LUN, ITT, RESERVED_TAG, *numbers)
    assert data_in == bytes.fromhex("25 81 00 00 00 050607 0005000000000000 10111213 ffffffff" + from_byte_24)
