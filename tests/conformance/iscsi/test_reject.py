"""Reject PDUs carry the correct reason and the header of the offending PDU (RFC 7143 §11.17)."""

import pytest

from storage_model.standards.iscsi_pdu import (
    DataOutPdu,
    RejectPdu,
    RejectReason,
    SnackRequestPdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_stream import EncodablePdu, RawPdu
from tests.support.iscsi_driver import Driver, logged_in


def rejected(driver: Driver, pdu: EncodablePdu) -> int:
    (reject,) = driver.send(pdu)
    assert isinstance(reject, RejectPdu)
    assert bytes(reject.data) == pdu.encode_bhs() and reject.itt == 0xFFFFFFFF
    return reject.reason


@pytest.mark.parametrize("opcode", [0x1C, 0x1F, 0x20, 0x3E])
def test_unknown_request_opcode_is_rejected(opcode: int) -> None:
    assert rejected(logged_in(), RawPdu(bytes((opcode,)) + bytes(47))) == RejectReason.COMMAND_NOT_SUPPORTED


def test_login_in_full_feature_phase_is_rejected() -> None:
    driver = logged_in()
    assert rejected(driver, driver.login_request()) == RejectReason.PROTOCOL_ERROR


def test_snack_is_rejected_at_error_recovery_level_0() -> None:
    assert rejected(logged_in(), SnackRequestPdu(itt=1)) == RejectReason.SNACK_REJECT


def test_task_tag_in_use_is_rejected() -> None:
    driver = logged_in()
    driver.send(driver.read(1, 4))
    assert rejected(driver, driver.read(1, 4)) == RejectReason.TASK_IN_PROGRESS


def test_read_with_reserved_task_tag_or_data_is_rejected() -> None:
    driver = logged_in()
    assert rejected(driver, driver.read(0xFFFFFFFF, 4)) == RejectReason.INVALID_PDU_FIELD
    assert rejected(driver, driver.read(1, 4, data=b"x")) == RejectReason.INVALID_PDU_FIELD


def test_data_out_for_a_read_is_rejected_and_for_an_unknown_task_ignored() -> None:
    driver = logged_in()
    driver.send(driver.read(1, 4))
    assert rejected(driver, DataOutPdu(itt=1, data=b"x")) == RejectReason.PROTOCOL_ERROR
    assert driver.send(DataOutPdu(itt=2, data=b"x")) == []  # ignored, because its task may have been aborted


@pytest.mark.parametrize("step", [0, 1], ids=["gap is plugged", "gap is ignored"])
def test_rejected_text_request_does_not_use_up_its_cmd_sn(step: int) -> None:
    """§7.3."""
    driver = logged_in()
    first = driver.cmd_sn
    (reject,) = driver.send(TextRequestPdu(immediate=False, itt=1, cmd_sn=first, data=b"no pair\0"))
    assert isinstance(reject, RejectPdu) and reject.exp_cmd_sn == first
    for cmd_sn in (first + step, first + step + 1):
        request = TextRequestPdu(immediate=False, itt=1, cmd_sn=cmd_sn, data=b"SendTargets=\0")
        (response,) = driver.send(request)
        assert isinstance(response, TextResponsePdu) and response.exp_cmd_sn == cmd_sn + 1
        assert driver.send(request) == []  # a duplicate
