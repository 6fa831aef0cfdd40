"""The exceptions that ``Device`` raises for pyscsi commands."""

import pickle

import pytest

from initiator_shim.device import CheckCondition, ReservationConflict, ScsiStatusError
from storage_model.standards.scsi_sense import SenseData, encode_sense


@pytest.mark.parametrize("response_code", [0x70, 0x71, 0x72, 0x73])
@pytest.mark.parametrize("code", [0x0000, 0x1100, 0x117F, 0x1180, 0x7F00, 0xFFFF])
def test_check_condition_prints_any_sense_code_in_any_format(response_code: int, code: int) -> None:
    for key in range(16):
        sense = encode_sense(SenseData(key, code), descriptor_format=response_code >= 0x72)
        error = CheckCondition(bytes([response_code]) + sense[1:])
        numbers = f"({key:X}/{code >> 8:02X}/{code & 0xFF:02X})"
        assert str(error).endswith((numbers, f"(0x{code:04X})"))
        assert numbers in repr(error)


@pytest.mark.parametrize("sense", [b"", b"\x70", b"\x72" + bytes(3), b"\x7f" + bytes(17)])
def test_check_condition_without_valid_sense_data_prints_no_sense(sense: bytes) -> None:
    error = CheckCondition(sense)
    assert "NO SENSE" in str(error) and "NO SENSE" in repr(error)
    assert error.sense == sense


def test_check_condition_accepts_more_forwarded_sense_data_than_the_fixed_format_holds() -> None:
    sense = bytes.fromhex("71 00 0a 00000000 f4 01000000").ljust(252, b"\0")
    assert "COPY ABORTED" in str(CheckCondition(sense))


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ReservationConflict(), "RESERVATION CONFLICT"),
        (ScsiStatusError(0x08), "BUSY"),
        (ScsiStatusError(0x7E), "status 7Eh"),
        (CheckCondition(encode_sense(SenseData(0xB, 0))), "(B/00/00)"),
    ],
)
def test_error_can_be_returned_from_a_child_process(error: Exception, text: str) -> None:
    received = pickle.loads(pickle.dumps(error))  # noqa: S301 (the test's own data)
    assert type(received) is type(error) and str(received).endswith(text)
