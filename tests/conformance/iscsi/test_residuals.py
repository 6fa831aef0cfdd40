"""Residual counts: the CDB's transfer length versus the Expected Data Transfer Length (RFC 7143 §11.4.5)."""

import pytest

from storage_model.standards.iscsi_pdu import DataInPdu, ScsiResponsePdu, sense_from_segment
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.task import TaskOutcome
from tests.support.iscsi_driver import Driver

CASES = [(512, 512, False, False, 0), (1024, 512, False, True, 512), (512, 1024, True, False, 512)]


@pytest.mark.parametrize(("expected", "transfer", "overflow", "underflow", "count"), CASES)
def test_read_reports_overflow_or_underflow(
    expected: int, transfer: int, overflow: bool, underflow: bool, count: int
) -> None:
    driver = Driver(lambda task: TaskOutcome(data_in=bytes(transfer), transfer_length_bytes=transfer))
    driver.login()
    (data_in,) = driver.send(driver.read(1, expected))
    assert isinstance(data_in, DataInPdu) and len(data_in.data) == min(expected, transfer)
    assert (data_in.overflow, data_in.underflow, data_in.residual_count) == (overflow, underflow, count)


@pytest.mark.parametrize(("expected", "transfer", "overflow", "underflow", "count"), CASES)
def test_write_reports_overflow_or_underflow(
    expected: int, transfer: int, overflow: bool, underflow: bool, count: int
) -> None:
    driver = Driver(lambda task: TaskOutcome(transfer_length_bytes=transfer))
    driver.login()
    (response,) = driver.send(driver.write(1, expected, bytes(expected)))
    assert isinstance(response, ScsiResponsePdu)
    assert (response.overflow, response.underflow, response.residual_count) == (overflow, underflow, count)


def test_neither_read_nor_write_flag_gets_no_data_and_an_overflow() -> None:
    driver = Driver(lambda task: TaskOutcome(data_in=bytes(512), transfer_length_bytes=512))
    driver.login()
    (response,) = driver.send(driver.command(1))
    assert isinstance(response, ScsiResponsePdu) and (response.overflow, response.residual_count) == (True, 512)


def test_reservation_conflict_leaves_everything_untransferred() -> None:
    driver = Driver(lambda task: TaskOutcome(ScsiStatus.RESERVATION_CONFLICT))
    driver.login()
    (response,) = driver.send(driver.read(1, 512))
    assert isinstance(response, ScsiResponsePdu) and response.status == ScsiStatus.RESERVATION_CONFLICT
    assert (response.underflow, response.residual_count, response.data) == (True, 512, b"")


@pytest.mark.parametrize("flags", [{}, {"read": True}], ids=["neither", "R"])
def test_write_without_w_bit_fails(flags: dict[str, bool]) -> None:
    """§11.3.1: no data was received or written, so the status must not be GOOD."""
    driver = Driver(lambda task: TaskOutcome(transfer_length_bytes=512))
    driver.login()
    (response,) = driver.send(driver.command(1, expected_data_transfer_length=512, cdb=b"\x2a" + bytes(15), **flags))
    assert isinstance(response, ScsiResponsePdu)
    sense = decode_sense(sense_from_segment(response.data))
    assert (response.status, sense.sense_key, sense.asc_ascq) == (ScsiStatus.CHECK_CONDITION, 0x5, 0x0E03)
    assert (response.underflow, response.residual_count) == (True, 512)


@pytest.mark.parametrize("flags", [{}, {"write": True}, {"read": True, "write": True}], ids=["neither", "W", "R and W"])
def test_read_without_r_bit_or_with_w_bit_transfers_no_data(flags: dict[str, bool]) -> None:
    """§11.3.4: with the W bit the length refers to Data-Out, so no Data-In is expected.

    libiscsi's Read10Invalid requires GOOD. The residual count shows that no data was transferred.
    """
    driver = Driver(lambda task: TaskOutcome(data_in=bytes(512), transfer_length_bytes=512))
    driver.login()
    data = bytes(512) if "write" in flags else b""
    (response,) = driver.send(driver.command(1, expected_data_transfer_length=512, data=data, **flags))
    assert isinstance(response, ScsiResponsePdu) and response.status == ScsiStatus.GOOD
    assert (response.underflow, response.residual_count) == (True, 512)


def test_write_with_both_r_and_w_bits_succeeds() -> None:
    driver = Driver(lambda task: TaskOutcome(transfer_length_bytes=len(task.data_out)))
    driver.login()
    (response,) = driver.send(driver.write(1, 512, b"d" * 512, read=True))
    assert isinstance(response, ScsiResponsePdu)
    assert (response.status, response.overflow, response.underflow) == (ScsiStatus.GOOD, False, False)
    assert driver.tasks[0].data_out == b"d" * 512
